//! Converts JSON requests to gRPC calls, and the responses back.

use std::{
    convert::Infallible,
    pin::Pin,
    task::{Context, Poll},
};

use axum::{
    body::Body,
    extract::Request,
    http::{
        HeaderMap, Method, Uri, Version, header::CONTENT_TYPE, request::Parts, uri::PathAndQuery,
    },
    response::Response,
};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use prost::Message;
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::timeout;
use tonic::{
    Status, Streaming, client::Grpc, codec::Codec as _, codegen::Service, metadata::MetadataMap,
};
use tonic_prost::ProstCodec;

use super::{
    Deadline, Gateway, Route, failure, json, json_line, large_json,
    objects::{Objects, until_unreadable},
    stream_of,
};
use crate::{
    api::{self, admission::Admission, etcd, reads::AnswerMemory},
    net::body_guard::holding,
};

/// Request message that can be parsed from JSON.
pub(super) trait Question: Message + DeserializeOwned + Default + 'static {}
impl<Q: Message + DeserializeOwned + Default + 'static> Question for Q {}

/// Response message that can be written as JSON.
pub(super) trait Answer: Message + Serialize + Default + 'static {}
impl<A: Message + Serialize + Default + 'static> Answer for A {}

/// Future of a response.
pub(super) type ResponseFuture = Pin<Box<dyn Future<Output = Response> + Send>>;

/// Header that becomes metadata of the call, and its name there. No call reads other metadata.
const HAS_LEADER: (&str, &str) = ("grpc-metadata-hasleader", "hasleader");

/// The gRPC server of this process, in the form that a tonic client calls.
#[derive(Clone)]
struct Server(etcd::Calls);

impl Service<Request<tonic::body::Body>> for Server {
    type Response = axum::http::Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<tonic::body::Body>) -> Self::Future {
        let calls = self.0.clone();
        let mut request = request.map(Body::new);
        // gRPC requires HTTP/2.
        *request.version_mut() = Version::HTTP_2;
        Box::pin(async move {
            Ok(match etcd::Method::of(&request) {
                Some(method) => calls.answer(method, request).await,
                None => etcd::refusal(Status::internal("this is not a call")),
            })
        })
    }
}

fn client(gateway: &Gateway) -> Grpc<Server> {
    // Responses come from this process, which has already limited their size.
    Grpc::new(Server(gateway.calls.clone())).max_decoding_message_size(usize::MAX)
}

/// Returns a gRPC request with the metadata from the head of the JSON request.
fn wrap<T>(head: Parts, message: T) -> tonic::Request<T> {
    let mut headers = HeaderMap::new();
    if let Some(value) = head.headers.get(HAS_LEADER.0) {
        headers.insert(HAS_LEADER.1, value.clone());
    }
    let mut extensions = tonic::Extensions::new();
    extensions.insert(Admission::of(&head.extensions).clone());
    tonic::Request::from_parts(MetadataMap::from_headers(headers), extensions, message)
}

/// Answers a call with one request and one response.
pub(super) fn unary<Q: Question, A: Answer>(
    gateway: Gateway,
    route: &'static Route,
    request: Request,
) -> ResponseFuture {
    Box::pin(async move {
        match ask_once::<Q, A>(gateway, route, request).await {
            Ok(response) => response,
            Err(response) => response,
        }
    })
}

async fn ask_once<Q: Question, A: Answer>(
    gateway: Gateway,
    route: &'static Route,
    request: Request,
) -> Result<Response, Response> {
    let (head, question) = question::<Q>(&gateway, request).await?;
    let response = call_once(&gateway, route, wrap(head, question)).await;
    json_of::<A>(response).await.map(json).map_err(|status| failure::whole(&status))
}

/// Makes a call without tonic's client, which would collect a response of any size in memory.
async fn call_once<Q: Question>(
    gateway: &Gateway,
    route: &'static Route,
    request: tonic::Request<Q>,
) -> Response {
    let (metadata, extensions, question) = request.into_parts();
    // The size of the JSON body is limited, and its message is smaller.
    let mut message = etcd::message_head(question.encoded_len() as u32).to_vec();
    question.encode_raw(&mut message);
    drop(question);
    let mut request = Request::new(Body::from(message));
    *request.method_mut() = Method::POST;
    *request.uri_mut() = Uri::from_static(route.method);
    *request.version_mut() = Version::HTTP_2;
    *request.headers_mut() = metadata.into_headers();
    request.headers_mut().insert(CONTENT_TYPE, etcd::GRPC);
    *request.extensions_mut() = extensions;
    gateway.calls.answer(etcd::Method::at(route.method), request).await
}

/// Converts the response to a call with one message to JSON.
async fn json_of<A: Answer>(response: Response) -> Result<Body, Status> {
    let (mut head, body) = response.into_parts();
    if let Some(refusal) = Status::from_header_map(&head.headers) {
        return Err(refusal);
    }
    if let Some(&kind) = head.extensions.get::<etcd::LargeAnswer>() {
        return Ok(large_json::convert(kind, body));
    }
    let decoder = ProstCodec::<A, A>::default().decoder();
    let mut answers = Streaming::new_response(decoder, body, head.status, None, Some(usize::MAX));
    let answer = answers.message().await?;
    let answer = answer.ok_or_else(|| Status::internal("Missing response message."))?;
    answers.trailers().await?;
    drop(answers);
    // The body of the gRPC call has ended, but the memory stays reserved until the JSON body has
    // been sent.
    let memory = head.extensions.remove::<AnswerMemory>();
    let message_bytes = answer.encoded_len();
    Ok(holding(Body::from(json_line::encode(answer, message_bytes).await?), memory))
}

/// Answers a call with one request and a stream of responses.
pub(super) fn server_stream<Q: Question, A: Answer>(
    gateway: Gateway,
    route: &'static Route,
    request: Request,
) -> ResponseFuture {
    Box::pin(async move {
        let (head, question) = match question::<Q>(&gateway, request).await {
            Ok(asked) => asked,
            Err(response) => return response,
        };
        let path = PathAndQuery::from_static(route.method);
        let codec = ProstCodec::<Q, A>::default();
        let deadline = head.extensions.get().copied().unwrap_or_default();
        match client(&gateway).server_streaming(wrap(head, question), path, codec).await {
            Ok(answers) => stream_of(Body::from_stream(lines(answers.into_inner(), deadline))),
            Err(status) => failure::whole(&status),
        }
    })
}

/// Answers a call with a stream of requests and a stream of responses. The call ends when the
/// requests end.
pub(super) fn exchange<Q: Question, A: Answer>(
    gateway: Gateway,
    route: &'static Route,
    request: Request,
) -> ResponseFuture {
    Box::pin(converse::<Q, A>(gateway, route, request, false))
}

/// Answers a call as [`exchange`] does, but ends it only when the client disconnects: a client that
/// sends all its requests at once still expects events.
pub(super) fn subscription<Q: Question, A: Answer>(
    gateway: Gateway,
    route: &'static Route,
    request: Request,
) -> ResponseFuture {
    Box::pin(converse::<Q, A>(gateway, route, request, true))
}

async fn converse<Q: Question, A: Answer>(
    gateway: Gateway,
    route: &'static Route,
    request: Request,
    stays_open: bool,
) -> Response {
    let (head, body) = request.into_parts();
    let client_of_request = Admission::of(&head.extensions).client();
    let mut objects = Objects::<Q>::new(body, client_of_request, gateway.body_idle_timeout);
    // The first request is read before the call begins, so that an invalid one gets its own HTTP
    // status.
    let first = match timeout(gateway.body_idle_timeout, objects.next()).await {
        Ok(Ok(Some(first))) => first,
        Ok(Ok(None)) => return failure::whole(&Status::invalid_argument("the body is empty")),
        Ok(Err(status)) => return failure::whole(&status),
        Err(_) => {
            return failure::whole(&Status::deadline_exceeded("timed out while reading the body"));
        }
    };
    let (questions, unreadable) = objects.into_stream(first, stays_open);
    let path = PathAndQuery::from_static(route.method);
    let codec = ProstCodec::<Q, A>::default();
    let deadline = head.extensions.get().copied().unwrap_or_default();
    match client(&gateway).streaming(wrap(head, questions), path, codec).await {
        Ok(answers) => {
            let answers = Box::pin(until_unreadable(answers.into_inner(), unreadable));
            stream_of(Body::from_stream(lines(answers, deadline)))
        }
        Err(status) => failure::whole(&status),
    }
}

/// Reads the single request in a body. An empty body stands for a message without any fields.
async fn question<Q: Question>(
    gateway: &Gateway,
    request: Request,
) -> Result<(Parts, Q), Response> {
    let (head, body) = request.into_parts();
    let body = gateway.bodies.read(&head, body, gateway.max_body_bytes).await;
    let body = body.map_err(failure::unread)?;
    let invalid = |why: String| failure::whole(&Status::invalid_argument(why));
    let text = api::json::text(&body.bytes).map_err(|why| invalid(why.to_owned()))?;
    if text.trim_ascii().is_empty() {
        return Ok((head, Q::default()));
    }
    let question = api::json::message(text).map_err(|error| invalid(error.to_string()))?;
    Ok((head, question))
}

/// Response in a stream.
#[derive(Serialize)]
struct Line<A> {
    result: A,
}

/// Returns responses as lines of JSON. Sends nothing while there are none: etcd's clients take an
/// empty line for the end of a watch, and dead connections are detected without it.
fn lines<A: Answer>(
    answers: impl Stream<Item = Result<A, Status>> + Unpin,
    deadline: Deadline,
) -> impl Stream<Item = Result<Bytes, Infallible>> {
    stream::unfold(Some(answers), move |answers| async move {
        let mut answers = answers?;
        let failed = |status: &Status| Some((Ok(failure::last(status).into()), None));
        let next = deadline.limit(answers.next()).await;
        let result = match next.unwrap_or_else(|late| Some(Err(late)))? {
            Ok(result) => result,
            Err(status) => return failed(&status),
        };
        let message_bytes = result.encoded_len();
        match json_line::encode(Line { result }, message_bytes).await {
            Ok(line) => Some((Ok(line.into()), Some(answers))),
            Err(status) => failed(&status),
        }
    })
}

#[cfg(test)]
mod tests {
    use std::{pin::pin, sync::mpsc};

    use futures_util::poll;
    use tokio::{runtime, task::spawn_blocking};

    use super::{json_line::LARGE_BYTES, *};
    use crate::proto::etcdserverpb::SnapshotResponse;

    #[test]
    fn only_a_large_response_of_a_stream_waits_for_a_blocking_thread() {
        let runtime = runtime::Builder::new_current_thread().max_blocking_threads(1).build();
        runtime.expect("a runtime").block_on(async {
            let (release, released) = mpsc::channel::<()>();
            let _only_thread = spawn_blocking(move || released.recv());
            let answers = [3, 3 * LARGE_BYTES].map(|bytes| SnapshotResponse {
                blob: vec![0; bytes].into(),
                ..SnapshotResponse::default()
            });
            let mut lines = pin!(lines(stream::iter(answers).map(Ok), Deadline::default()));
            let Poll::Ready(Some(Ok(small))) = poll!(lines.next()) else { panic!("no line") };
            assert_eq!(small, "{\"result\":{\"blob\":\"AAAA\"}}\n");
            assert!(poll!(lines.next()).is_pending());
            drop(release);
            let Ok(large) = lines.next().await.expect("a line");
            assert_eq!(large.len(), small.len() - 4 + 4 * LARGE_BYTES);
        });
    }
}
