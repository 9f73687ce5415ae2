//! HTTP client of one member.

use std::{
    io::{Error, Result},
    net::SocketAddr,
    time::Duration,
};

use reqwest::{Body, Client, Method, RequestBuilder, header::HeaderMap, redirect::Policy};
use serde_json::Value;

use crate::during;

/// HTTP response.
#[derive(Debug)]
pub struct Reply {
    /// Status code.
    pub status: u16,
    /// Headers.
    pub headers: HeaderMap,
    /// The whole body.
    pub body: Vec<u8>,
}

impl Reply {
    /// Returns the body as text, for messages.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// Returns the body as JSON.
    ///
    /// # Panics
    /// When the body is not JSON.
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body)
            .unwrap_or_else(|error| panic!("no JSON ({error}): {}", self.text()))
    }

    /// Returns a header that is a number, with or without quotes.
    pub fn number(&self, name: &str) -> Option<u64> {
        self.headers.get(name)?.to_str().ok()?.trim_matches('"').parse().ok()
    }
}

/// State in which all replicas must agree.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct State {
    /// Index of the last applied entry.
    pub applied_index: u64,
    /// Revision of the store.
    pub revision: u64,
    /// Hash of the whole state.
    pub hash: String,
}

/// Client URL of a member, and a connection pool. Clones share the pool.
#[derive(Debug, Clone)]
pub struct Endpoint {
    /// The member's ID.
    pub id: u64,
    address: SocketAddr,
    url: String,
    timeout: Duration,
    tls: Option<rustls::ClientConfig>,
    client: Client,
    /// Name and password that every request has.
    login: Option<(String, String)>,
}

impl Endpoint {
    /// Creates an endpoint with its own connection pool. Requests fail after `timeout`.
    ///
    /// # Errors
    /// When the client cannot be built.
    pub fn new(id: u64, address: SocketAddr, timeout: Duration) -> Result<Self> {
        Self::with_tls(id, address, timeout, None)
    }

    /// Like [`new`](Self::new), and speaks https if there are TLS settings.
    ///
    /// # Errors
    /// When the client cannot be built.
    pub fn with_tls(
        id: u64,
        address: SocketAddr,
        timeout: Duration,
        tls: Option<rustls::ClientConfig>,
    ) -> Result<Self> {
        let builder = Client::builder()
            .no_proxy()
            .redirect(Policy::none())
            .connect_timeout(timeout)
            .timeout(timeout);
        let (scheme, builder) = match tls.clone() {
            Some(tls) => ("https", builder.tls_backend_preconfigured(tls)),
            // Without a list of its own, every client would load the system's certificates.
            None => ("http", builder.tls_certs_only([])),
        };
        let client = builder.build().map_err(during("make an HTTP client"))?;
        Ok(Self {
            id,
            address,
            url: format!("{scheme}://{address}"),
            timeout,
            tls,
            client,
            login: None,
        })
    }

    /// Returns the same endpoint with an empty connection pool.
    pub(crate) fn reconnected(&self) -> Result<Self> {
        let endpoint = Self::with_tls(self.id, self.address, self.timeout, self.tls.clone())?;
        Ok(Self { login: self.login.clone(), ..endpoint })
    }

    /// Returns the same endpoint for a user.
    #[must_use]
    pub fn with_login(self, (name, password): (&str, &str)) -> Self {
        Self { login: Some((name.to_owned(), password.to_owned())), ..self }
    }

    /// Returns the address of the client port.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the member's client URL, without a trailing slash.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Builds a request, to which the caller may add headers.
    pub fn build(&self, method: Method, path: &str) -> RequestBuilder {
        let request = self.client.request(method, format!("{}{path}", self.url()));
        match &self.login {
            Some((name, password)) => request.basic_auth(name, Some(password)),
            None => request,
        }
    }

    /// Sends a request, without retries.
    ///
    /// # Errors
    /// When no complete response arrived.
    pub async fn send(
        &self,
        request: RequestBuilder,
    ) -> std::result::Result<Reply, reqwest::Error> {
        let response = request.send().await?;
        let status = response.status().as_u16();
        let headers = response.headers().clone();
        Ok(Reply { status, headers, body: response.bytes().await?.to_vec() })
    }

    /// Sends a request with a body, without retries.
    ///
    /// # Errors
    /// When no complete response arrived.
    pub async fn request(
        &self,
        method: Method,
        path: &str,
        body: impl Into<Body>,
    ) -> std::result::Result<Reply, reqwest::Error> {
        self.send(self.build(method, path).body(body)).await
    }

    /// Returns whether the member reports that it is ready.
    pub async fn is_ready(&self) -> bool {
        let reply = self.request(Method::GET, "/-/readyz", "").await;
        reply.is_ok_and(|reply| reply.status == 200)
    }

    async fn json(&self, path: &str) -> Option<Value> {
        let reply = self.request(Method::GET, path, "").await.ok()?;
        if reply.status != 200 {
            return None;
        }
        serde_json::from_slice(&reply.body).ok()
    }

    /// Returns `/-/status`, or `None` without a response.
    pub async fn status(&self) -> Option<Value> {
        self.json("/-/status").await
    }

    /// Returns the state in which all replicas must agree, or `None` without a response.
    pub async fn state(&self) -> Option<State> {
        let state = self.json("/-/hash").await?;
        Some(State {
            applied_index: state["applied_index"].as_u64()?,
            revision: state["revision"].as_u64()?,
            hash: state.get("hash")?.to_string(),
        })
    }

    /// Defragments the member's storage, which removes compacted data.
    ///
    /// # Errors
    /// When the response is not 200.
    pub async fn defragment(&self) -> Result<()> {
        let path = "/v3/maintenance/defragment";
        let reply = self.request(Method::POST, path, "{}").await.map_err(during(path))?;
        match reply.status {
            200 => Ok(()),
            status => Err(Error::other(format!("{path}: {status} {}", reply.text()))),
        }
    }
}
