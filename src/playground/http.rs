//! Requests to the members.

use std::{fmt, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use reqwest::{Client, RequestBuilder, StatusCode};
use serde_json::{Value, json};

/// Time after which a member counts as silent, and a client turns to the next one.
const SHORT_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout that lets a member's own request timeout pass first, so that it names the reason.
const LONG_TIMEOUT: Duration = Duration::from_secs(10);

/// Request that did not succeed.
pub struct Failure {
    /// Whether the request may have taken effect.
    pub is_unknown: bool,
    /// Whether the store asks for a user, so that a retry is futile.
    pub needs_user: bool,
    message: String,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl From<reqwest::Error> for Failure {
    fn from(error: reqwest::Error) -> Self {
        let message = if error.is_connect() { "connection refused" } else { "no answer" };
        Self { is_unknown: !error.is_connect(), needs_user: false, message: message.to_owned() }
    }
}

/// HTTP client for all members.
#[derive(Clone)]
pub struct Http(Client);

impl Http {
    pub fn new() -> reqwest::Result<Self> {
        // Plain HTTP must work on a system without root certificates.
        Client::builder().tls_certs_only([]).no_proxy().timeout(LONG_TIMEOUT).build().map(Self)
    }

    pub async fn get(&self, url: String) -> Result<Bytes, Failure> {
        send(self.0.get(url)).await
    }

    pub async fn put(&self, url: String, value: String) -> Result<Bytes, Failure> {
        send(self.0.put(url).body(value).timeout(SHORT_TIMEOUT)).await
    }

    /// Writes a key through etcd's JSON gateway.
    pub async fn put_at_etcd(&self, url: &str, key: &str, value: &str) -> Result<Bytes, Failure> {
        let body = json!({ "key": STANDARD.encode(key), "value": STANDARD.encode(value) });
        send(self.0.post(format!("{url}/v3/kv/put")).body(body.to_string()).timeout(SHORT_TIMEOUT))
            .await
    }

    pub async fn post(&self, url: String, body: String) -> Result<Bytes, Failure> {
        send(self.0.post(url).body(body)).await
    }

    /// Returns a member's page below `/-/`, if it answers soon and with success.
    pub async fn page(&self, url: &str, name: &str) -> Option<Value> {
        let request = self.0.get(format!("{url}/-/{name}")).timeout(SHORT_TIMEOUT);
        serde_json::from_slice(&send(request).await.ok()?).ok()
    }
}

async fn send(request: RequestBuilder) -> Result<Bytes, Failure> {
    let response = request.send().await?;
    let status = response.status();
    let body = response.bytes().await?;
    if status.is_success() {
        return Ok(body);
    }
    let body: Value = serde_json::from_slice(&body).unwrap_or_default();
    let message = body["error"]["message"].as_str().unwrap_or(status.as_str()).to_owned();
    // A fenced etcd refuses with status 500.
    let is_unknown = body["message"] != "etcdserver: corrupt cluster"
        && matches!(status, StatusCode::GATEWAY_TIMEOUT | StatusCode::INTERNAL_SERVER_ERROR);
    Err(Failure { is_unknown, needs_user: status == StatusCode::UNAUTHORIZED, message })
}
