//! Converts JSON requests to gRPC calls, and the responses back.

use std::{convert::Infallible, pin::Pin};

use axum::{
    body::Body,
    extract::Request,
    http::{Method, Uri, Version, header::CONTENT_TYPE, request::Parts},
    response::Response,
};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use prost::Message;
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::timeout;
use tonic::Status;

use super::{
    Deadline, Gateway, Route, failure, json, json_line, large_json,
    messages::{self, EncodedMessage},
    objects::{Objects, until_unreadable},
    stream_of,
};
use crate::{
    api::{self, admission::Admission, budget::Client, etcd, reads::AnswerMemory},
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

/// Returns a request as a message of a gRPC body.
fn framed(question: impl Question) -> Bytes {
    // The size of the JSON is limited, and its message is smaller.
    let mut message = etcd::message_head(question.encoded_len() as u32).to_vec();
    question.encode_raw(&mut message);
    message.into()
}

/// Makes the gRPC call for a JSON request with this head. Fails if the call is refused at once.
async fn call(
    gateway: &Gateway,
    route: &'static Route,
    head: Parts,
    questions: Body,
) -> Result<Response, Status> {
    let mut request = Request::new(questions);
    *request.method_mut() = Method::POST;
    *request.uri_mut() = Uri::from_static(route.method);
    *request.version_mut() = Version::HTTP_2;
    request.headers_mut().insert(CONTENT_TYPE, etcd::GRPC);
    if let Some(value) = head.headers.get(HAS_LEADER.0) {
        request.headers_mut().insert(HAS_LEADER.1, value.clone());
    }
    request.extensions_mut().insert(Admission::of(&head.extensions).clone());
    drop(head);
    let response = gateway.calls.answer(etcd::Method::at(route.method), request).await;
    Status::from_header_map(response.headers()).map_or(Ok(response), Err)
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
    let client = Admission::of(&head.extensions).client().clone();
    let failed = |status| failure::whole(&status);
    let response = call(&gateway, route, head, framed(question).into()).await.map_err(failed)?;
    json_of::<A>(&client, response).await.map(json).map_err(failed)
}

/// Converts the response to a call with one message to JSON.
async fn json_of<A: Answer>(client: &Client, response: Response) -> Result<Body, Status> {
    let (mut head, body) = response.into_parts();
    if let Some(&kind) = head.extensions.get::<etcd::LargeAnswer>() {
        return Ok(large_json::convert(kind, body));
    }
    let answers: Vec<_> = messages::split(body).try_collect().await?;
    let [answer] = <[_; 1]>::try_from(answers).map_err(|_| failure::malformed())?;
    // The body of the gRPC call has ended, but the memory stays reserved until the JSON body has
    // been sent.
    let memory = head.extensions.remove::<AnswerMemory>();
    let message_bytes = answer.len();
    let line = json_line::encode(client, || answer.decode::<A>(), message_bytes).await?;
    Ok(holding(Body::from(line), memory))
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
        let client = Admission::of(&head.extensions).client().clone();
        let deadline = head.extensions.get().copied().unwrap_or_default();
        match call(&gateway, route, head, framed(question).into()).await {
            Ok(response) => {
                lines::<A>(gateway, client, messages::split(response.into_body()), deadline)
            }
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
    let client = Admission::of(&head.extensions).client().clone();
    let mut objects = Objects::<Q>::new(body, &client, gateway.body_idle_timeout);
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
    let questions = Body::from_stream(questions.map(framed).map(Ok::<_, Infallible>));
    let deadline = head.extensions.get().copied().unwrap_or_default();
    match call(&gateway, route, head, questions).await {
        Ok(response) => {
            let answers = Box::pin(messages::split(response.into_body()));
            lines::<A>(gateway, client, until_unreadable(answers, unreadable), deadline)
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

/// Returns responses as lines of JSON, each in a piece of its own. Sends nothing while there are none:
/// etcd's clients take an empty line for the end of a watch, and dead connections are detected without it.
fn lines<A: Answer>(
    gateway: Gateway,
    client: Client,
    answers: impl Stream<Item = Result<EncodedMessage, Status>> + Send + 'static,
    deadline: Deadline,
) -> Response {
    let start = Some((Box::pin(answers), gateway.lines, client));
    let lines = stream::unfold(start, move |state| async move {
        let (mut answers, lines, client) = state?;
        let next = deadline.limit(answers.next()).await;
        let line = match next.unwrap_or_else(|late| Some(Err(late)))? {
            Ok(answer) => lines.encode::<A>(&client, answer).await,
            Err(status) => Err(status),
        };
        Some(match line {
            Ok(line) => (line, Some((answers, lines, client))),
            Err(status) => (failure::last(&status).into(), None),
        })
    });
    stream_of(Body::from_stream(lines.map(Ok::<_, Infallible>)))
}
