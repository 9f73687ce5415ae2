//! Client of metastore's own API, over HTTP/1.1 or HTTP/2.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use http::{HeaderName, Method, Request, StatusCode};

use crate::{
    answer::{Answer, REVISION, TAG, number},
    endpoint::Endpoint,
    failure::Trouble,
    http1,
    http2::{self, Connection},
    login::{INVALID_TOKEN, Pass},
};

/// Client of metastore's HTTP API.
#[derive(Debug)]
pub enum Client {
    /// HTTP/1.1 client with a connection of its own.
    Alone(http1::Client),
    /// HTTP/2 client on a shared connection.
    Sharing(http2::Client),
}

impl Client {
    /// Creates an HTTP/1.1 client of a member, with a connection of its own.
    pub fn alone(endpoint: Endpoint) -> Self {
        Self::Alone(http1::Client::new(endpoint))
    }

    /// Creates an HTTP/2 client on a shared connection.
    pub fn sharing(connection: &Arc<Connection>) -> Self {
        Self::Sharing(http2::Client::new(connection, Pass::http()))
    }

    /// Sends a request and returns the response. Logs in again if the member no longer knows the
    /// client's token.
    ///
    /// # Errors
    /// When the connection broke.
    pub async fn ask(
        &mut self,
        method: Method,
        path: &str,
        condition: Option<(HeaderName, String)>,
        content: Bytes,
    ) -> Result<Answer, Trouble> {
        let has_login = self.pass().header().is_some();
        let again = has_login.then(|| (method.clone(), condition.clone(), content.clone()));
        let answer = self.send(method, path, condition, content).await?;
        match again {
            Some((method, condition, content)) if self.is_stale_after(&answer) => {
                // Boxed: this is rare, but would double the future of every request.
                Box::pin(self.send(method, path, condition, content)).await
            }
            _ => Ok(answer),
        }
    }

    fn pass(&mut self) -> &mut Pass {
        match self {
            Self::Alone(client) => &mut client.pass,
            Self::Sharing(client) => &mut client.pass,
        }
    }

    fn is_stale_after(&mut self, answer: &Answer) -> bool {
        match answer.status {
            StatusCode::UNAUTHORIZED => self.pass().is_stale_after(INVALID_TOKEN),
            status if status.is_client_error() => {
                self.pass().is_stale_after(&String::from_utf8_lossy(&answer.content))
            }
            _ => false,
        }
    }

    async fn send(
        &mut self,
        method: Method,
        path: &str,
        condition: Option<(HeaderName, String)>,
        content: Bytes,
    ) -> Result<Answer, Trouble> {
        match self {
            Self::Alone(client) => client.ask(method, path, condition, content).await,
            Self::Sharing(client) => {
                let answered = ask(client, method, path, condition, content).await;
                client.forget_if_broken(&answered);
                answered
            }
        }
    }
}

async fn ask(
    client: &mut http2::Client,
    method: Method,
    path: &str,
    condition: Option<(HeaderName, String)>,
    content: Bytes,
) -> Result<Answer, Trouble> {
    let mut request = Request::builder().method(method);
    if let Some((name, value)) = condition {
        request = request.header(name, value);
    }
    let (answer, mut stream) = client.open(request, path, content.is_empty()).await?;
    if !content.is_empty() {
        stream.send_data(content, true).map_err(Trouble::broken)?;
    }
    let (head, mut body) = answer.await.map_err(Trouble::broken)?.into_parts();
    let mut content = BytesMut::new();
    while let Some(piece) = body.data().await {
        let piece = piece.map_err(Trouble::broken)?;
        // Fails only if the stream has ended, which then needs no more window.
        let _ = body.flow_control().release_capacity(piece.len());
        content.extend_from_slice(&piece);
    }
    let field = |name| head.headers.get(name).and_then(|value| value.to_str().ok());
    let (revision, tag) = (number(field(REVISION)), number(field(TAG)));
    Ok(Answer { status: head.status, revision, tag, content: content.freeze() })
}
