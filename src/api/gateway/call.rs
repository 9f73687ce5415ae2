//! Converts JSON requests to gRPC calls, and the responses back.

use std::{
    convert::Infallible,
    pin::Pin,
    task::{Context, Poll},
};

use axum::{
    body::Body,
    extract::Request,
    http::{HeaderMap, Version, request::Parts, uri::PathAndQuery},
    response::Response,
};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use prost::Message;
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::timeout;
use tonic::{Status, Streaming, client::Grpc, codegen::Service, metadata::MetadataMap};
use tonic_prost::ProstCodec;

use super::{Deadline, Gateway, Route, failure, json, objects::Objects, stream_of};
use crate::{
    api::{self, etcd, reads::AnswerMemory},
    net::{body_guard::holding, identity::Origin},
};

/// Request message that can be parsed from JSON.
pub(super) trait Question: Message + DeserializeOwned + Default + 'static {}
impl<Q: Message + DeserializeOwned + Default + 'static> Question for Q {}

/// Response message that can be written as JSON.
pub(super) trait Answer: Message + Serialize + Default + 'static {}
impl<A: Message + Serialize + Default + 'static> Answer for A {}

/// Future of a response.
pub(super) type ResponseFuture = Pin<Box<dyn Future<Output = Response> + Send>>;

/// Size in bytes from which a response is encoded as JSON on a blocking thread.
const LARGE_BYTES: usize = 1 << 20;

/// Headers that become metadata of the call, with the names there. No call reads other metadata.
const METADATA: [(&str, &str); 4] = [
    ("grpc-metadata-hasleader", "hasleader"),
    ("grpc-metadata-token", "token"),
    ("grpc-metadata-authorization", "authorization"),
    ("authorization", "authorization"),
];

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
    for (header, name) in METADATA {
        if let Some(value) = head.headers.get(header) {
            headers.insert(name, value.clone());
        }
    }
    let mut extensions = tonic::Extensions::new();
    if let Some(origin) = head.extensions.get::<Origin>() {
        extensions.insert(*origin);
    }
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
    let path = PathAndQuery::from_static(route.method);
    let codec = ProstCodec::<Q, A>::default();
    let asked = client(&gateway).unary(wrap(head, question), path, codec).await;
    let mut answer = asked.map_err(|status| failure::whole(&status))?;
    // The body of the gRPC call has ended, but the memory stays reserved until the JSON body has
    // been sent.
    let memory = answer.extensions_mut().remove::<AnswerMemory>();
    let body = write(answer.into_inner()).await.map_err(|status| failure::whole(&status))?;
    Ok(json(holding(Body::from(body), memory)))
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
    let mut objects = Objects::<Q>::new(body);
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
    let questions = objects.into_stream(Some(first), stays_open);
    let path = PathAndQuery::from_static(route.method);
    let codec = ProstCodec::<Q, A>::default();
    let deadline = head.extensions.get().copied().unwrap_or_default();
    match client(&gateway).streaming(wrap(head, questions), path, codec).await {
        Ok(answers) => stream_of(Body::from_stream(lines(answers.into_inner(), deadline))),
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

/// Encodes a response as a line of JSON.
async fn write<A: Answer>(answer: A) -> Result<Vec<u8>, Status> {
    if answer.encoded_len() < LARGE_BYTES {
        return line(&answer);
    }
    let writing = tokio::task::spawn_blocking(move || line(&answer));
    writing.await.unwrap_or_else(|_| Err(etcd::status::Error::Stopped.into()))
}

fn line(value: &impl Serialize) -> Result<Vec<u8>, Status> {
    let mut line = serde_json::to_vec(value)
        .map_err(|error| Status::internal(format!("cannot encode the response: {error}")))?;
    line.push(b'\n');
    Ok(line)
}

/// Response in a stream.
#[derive(Serialize)]
struct Line<A> {
    result: A,
}

/// Returns responses as lines of JSON. Sends nothing while there are none: etcd's clients take an
/// empty line for the end of a watch, and dead connections are detected without it.
fn lines<A: Answer>(
    answers: Streaming<A>,
    deadline: Deadline,
) -> impl Stream<Item = Result<Bytes, Infallible>> {
    stream::unfold(Some(answers), move |answers| async move {
        let mut answers = answers?;
        let failed = |status: &Status| Some((Ok(failure::last(status).into()), None));
        match deadline.limit(answers.next()).await.unwrap_or_else(|late| Some(Err(late)))? {
            Ok(result) => match line(&Line { result }) {
                Ok(line) => Some((Ok(line.into()), Some(answers))),
                Err(status) => failed(&status),
            },
            Err(status) => failed(&status),
        }
    })
}
