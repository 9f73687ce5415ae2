//! Server reflection, for clients without the service definitions such as grpcurl. Covers the
//! current protocol, and v1alpha, which such clients try next.

use tonic_reflection::pb::{v1, v1alpha};

use super::{Server, port::requests};

#[tokio::test(flavor = "multi_thread")]
async fn reflection_lists_the_services() {
    use v1::{
        server_reflection_client::ServerReflectionClient,
        server_reflection_request::MessageRequest, server_reflection_response::MessageResponse,
    };

    let server = Server::start(&[]).await;
    let mut reflection = ServerReflectionClient::new(server.channel().await);
    let request = v1::ServerReflectionRequest {
        host: String::new(),
        message_request: Some(MessageRequest::ListServices(String::new())),
    };
    let (_sender, stream) = requests(vec![request]);
    let answers = reflection.server_reflection_info(stream).await.expect("a stream");
    let answer = answers.into_inner().message().await.expect("an answer").expect("an answer");
    let Some(MessageResponse::ListServicesResponse(listed)) = answer.message_response else {
        panic!("{answer:?}");
    };
    let names: Vec<&str> = listed.service.iter().map(|service| service.name.as_str()).collect();
    for name in ["etcdserverpb.KV", "etcdserverpb.Watch", "v3lockpb.Lock", "grpc.health.v1.Health"]
    {
        assert!(names.contains(&name), "{name} is not among {names:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn reflection_describes_a_service() {
    use v1alpha::{
        server_reflection_client::ServerReflectionClient,
        server_reflection_request::MessageRequest, server_reflection_response::MessageResponse,
    };

    let server = Server::start(&[]).await;
    let mut reflection = ServerReflectionClient::new(server.channel().await);
    let symbol = "etcdserverpb.KV".to_owned();
    let request = v1alpha::ServerReflectionRequest {
        host: String::new(),
        message_request: Some(MessageRequest::FileContainingSymbol(symbol)),
    };
    let (_sender, stream) = requests(vec![request]);
    let answers = reflection.server_reflection_info(stream).await.expect("a stream");
    let answer = answers.into_inner().message().await.expect("an answer").expect("an answer");
    let Some(MessageResponse::FileDescriptorResponse(files)) = answer.message_response else {
        panic!("{answer:?}");
    };
    let names = |part: &[u8]| {
        files
            .file_descriptor_proto
            .iter()
            .any(|file| file.windows(part.len()).any(|bytes| bytes == part))
    };
    assert!(names(b"RangeRequest") && names(b"Compact"));
}
