//! HTTP client of one node, with the retries and assertions that tests need.

use std::{net::Ipv4Addr, time::Duration};

use reqwest::{Body, Method};
use serde_json::Value;

use super::{Reply, eventually, must};

/// Client-side timeout, longer than any request timeout that a test configures.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(90);

/// A member's client URL and a connection pool. Clones share the pool.
#[derive(Debug, Clone)]
pub struct Endpoint {
    /// The member's id.
    pub id: u64,
    pub(super) inner: crate::Endpoint,
}

impl Endpoint {
    /// Returns an endpoint with a connection pool of its own.
    pub fn new(id: u64, port: u16) -> Self {
        Self::with_tls(id, port, None)
    }

    /// Returns an endpoint that speaks https, with these settings.
    pub fn secure(id: u64, port: u16, tls: rustls::ClientConfig) -> Self {
        Self::with_tls(id, port, Some(tls))
    }

    fn with_tls(id: u64, port: u16, tls: Option<rustls::ClientConfig>) -> Self {
        let address = (Ipv4Addr::LOCALHOST, port).into();
        Self { id, inner: must(crate::Endpoint::with_tls(id, address, CLIENT_TIMEOUT, tls)) }
    }

    /// Returns the member's client URL.
    pub fn url(&self) -> &str {
        self.inner.url()
    }

    /// Sends one request, without retries.
    ///
    /// # Errors
    /// When no complete response arrives.
    pub async fn request(
        &self,
        method: Method,
        path: &str,
        body: impl Into<Body>,
    ) -> Result<Reply, reqwest::Error> {
        self.inner.request(method, path, body).await
    }

    /// Retries a request until the response is neither "try again" (429, 503) nor "unknown" (504).
    /// A leader change on a slow machine may cause both. The request must be idempotent.
    ///
    /// # Panics
    /// When no such response arrives before the deadline.
    pub async fn ask(&self, method: Method, path: &str, body: &str) -> Reply {
        let what = format!("a settled answer of member {} to {method} {path}", self.id);
        eventually(&what, async || {
            let reply = self.request(method.clone(), path, body.to_owned()).await.ok()?;
            (!matches!(reply.status, 429 | 503 | 504)).then_some(reply)
        })
        .await
    }

    /// Like [`ask`](Self::ask), and checks the status code.
    ///
    /// # Panics
    /// When the status differs from the expected one.
    pub async fn expect(&self, status: u16, method: Method, path: &str, body: &str) -> Reply {
        let reply = self.ask(method.clone(), path, body).await;
        assert_eq!(
            reply.status,
            status,
            "member {} answered {method} {path}: {}",
            self.id,
            reply.text()
        );
        reply
    }

    /// Adds the administrator `root:secret`, and turns authentication on.
    pub async fn enable_users(&self) {
        for (call, body) in [
            ("user/add", r#"{"name":"root","password":"secret"}"#),
            ("user/grant", r#"{"user":"root","role":"root"}"#),
            ("enable", "{}"),
        ] {
            self.expect(200, Method::POST, &format!("/v3/auth/{call}"), body).await;
        }
    }

    /// Writes a key. Returns once the write is acknowledged.
    pub async fn put(&self, key: &str, value: &str) {
        self.expect(204, Method::PUT, &format!("/{key}"), value).await;
    }

    /// Reads a key with a linearizable read.
    pub async fn get(&self, key: &str) -> Option<String> {
        self.value(&format!("/{key}")).await
    }

    /// Reads a key from this member's own state, which may be stale.
    pub async fn get_stale(&self, key: &str) -> Option<String> {
        self.value(&format!("/{key}?consistency=stale")).await
    }

    async fn value(&self, path: &str) -> Option<String> {
        let reply = self.ask(Method::GET, path, "").await;
        match reply.status {
            200 => Some(reply.text()),
            404 => None,
            other => {
                panic!("member {} answered GET {path} with {other}: {}", self.id, reply.text())
            }
        }
    }

    /// Returns the status code of `/-/readyz`, or `None` without a response.
    pub async fn readyz(&self) -> Option<u16> {
        self.request(Method::GET, "/-/readyz", "").await.ok().map(|reply| reply.status)
    }

    /// Returns `/-/status`, or `None` without a response.
    pub async fn try_status(&self) -> Option<Value> {
        self.inner.status().await
    }

    /// Returns a numeric field of `/-/status`.
    ///
    /// # Panics
    /// When the status has no such number.
    pub async fn status(&self, field: &str) -> u64 {
        let status = self.expect(200, Method::GET, "/-/status", "").await.json();
        status[field].as_u64().unwrap_or_else(|| panic!("no number {field:?} in {status}"))
    }

    /// Returns this member's view of the member list, ascending by id: id, peer URL, whether the
    /// member is a learner.
    pub async fn members(&self) -> Vec<(u64, String, bool)> {
        let list = self.expect(200, Method::GET, "/-/members", "").await.json();
        let read = |member: &Value| {
            let id = member["id"].as_u64()?;
            Some((id, member["peer_url"].as_str()?.to_owned(), member["learner"].as_bool()?))
        };
        let members = list["members"].as_array().and_then(|all| all.iter().map(read).collect());
        let mut members: Vec<_> = members.unwrap_or_else(|| panic!("no member list: {list}"));
        members.sort_unstable();
        members
    }

    /// Adds a member, or confirms that it was added.
    pub async fn add_member(&self, id: u64, peer_url: &str, learner: bool) {
        let body = serde_json::json!({ "id": id, "peer_url": peer_url, "learner": learner });
        let reply = self.expect(201, Method::POST, "/-/members", &body.to_string()).await;
        assert_eq!(reply.json()["id"], id);
        assert_eq!(reply.json()["peer_url"], peer_url);
    }

    /// Removes a member.
    pub async fn remove_member(&self, id: u64) {
        let path = format!("/-/members/{id}");
        let mut sent_before = false;
        let removed = async || {
            let reply = self.request(Method::DELETE, &path, "").await.ok();
            let repeated = std::mem::replace(&mut sent_before, true);
            match reply?.status {
                204 => Some(()),
                // An earlier attempt, whose outcome was "unknown", succeeded.
                404 if repeated => Some(()),
                429 | 503 | 504 => None,
                other => panic!("member {} answered DELETE {path} with {other}", self.id),
            }
        };
        eventually("the removal of a member", removed).await;
    }

    /// Returns the values that all replicas must agree on: applied index, revision and state hash.
    pub async fn state(&self) -> Option<(u64, u64, String)> {
        self.inner.state().await.map(|state| (state.applied_index, state.revision, state.hash))
    }
}
