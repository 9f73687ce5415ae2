//! Recognizes a real etcd at a peer URL, and among the callers.
//!
//! The two cannot be members of one cluster, but the same flags give them the same ids. So during a
//! move from etcd, its members can be rivals. Every peer port of etcd 3.4 to 3.7 answers `/members`
//! without a quorum (`etcdhttp/peer.go`). Every member keeps calling its missing peers, and names its
//! cluster and its URLs in each call (`rafthttp/stream.go`: `dial`).

use axum::http::HeaderMap;
use serde::Deserialize;

use super::headers::MAX_URL_BYTES;
use crate::{
    config::member_urls,
    proto::{Member, Members, split_urls},
};

/// Maximum size of an answer to `/members`. A member needs about 150 bytes.
pub(super) const MAX_MEMBERS_BYTES: usize = 256 << 10;

/// Member in the JSON that etcd stores and sends.
#[derive(Debug, Deserialize)]
pub(crate) struct JsonMember {
    #[serde(default)]
    id: u64,
    #[serde(default)]
    name: String,
    #[serde(rename = "peerURLs")]
    peer_urls: Vec<String>,
    #[serde(default, rename = "clientURLs")]
    client_urls: Vec<String>,
    #[serde(default, rename = "isLearner")]
    is_learner: bool,
}

impl JsonMember {
    /// Returns the member with normalized peer URLs, or why they cannot be used.
    pub(crate) fn into_member(self) -> Result<Member, String> {
        let (peer_url, more_peer_urls) = split_urls(&member_urls(&self.peer_urls)?);
        let (client_url, more_client_urls) = split_urls(&self.client_urls);
        Ok(Member {
            id: self.id,
            name: self.name,
            learner: self.is_learner,
            peer_url,
            more_peer_urls,
            client_url,
            more_client_urls,
            ..Member::default()
        })
    }
}

/// Returns the cluster id in the headers of an etcd's request or answer.
pub(super) fn cluster_id(headers: &HeaderMap) -> Option<u64> {
    u64::from_str_radix(headers.get("x-etcd-cluster-id")?.to_str().ok()?, 16).ok()
}

/// Returns the cluster id and the first peer URL of a caller, if that is an etcd.
pub(super) fn caller(headers: &HeaderMap) -> Option<(u64, String)> {
    let urls = headers.get("x-peerurls")?.to_str().ok()?;
    let first = urls.split(',').next().filter(|url| url.len() <= MAX_URL_BYTES)?;
    Some((cluster_id(headers)?, member_urls(&[first.to_owned()]).ok()?.pop()?))
}

/// Decodes an answer to `/members`.
pub(super) fn decode_members(cluster_id: u64, json: &[u8]) -> Option<Members> {
    let listed: Vec<JsonMember> = serde_json::from_slice(json).ok()?;
    let members: Result<Vec<_>, _> = listed.into_iter().map(JsonMember::into_member).collect();
    let mut members = members.ok()?;
    members.sort_by_key(|member| member.id);
    Some(Members { cluster_id, members, ..Members::default() })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use axum::{Router, routing::get};
    use proptest::{prop_assert, prop_assert_eq, proptest};
    use serde_json::json;

    use super::*;
    use crate::transport::PeerClient;

    #[tokio::test]
    async fn a_list_beyond_the_limit_is_not_read() {
        let client = PeerClient::new(Duration::from_secs(2)).unwrap();
        for (bytes, is_read) in [(MAX_MEMBERS_BYTES, true), (MAX_MEMBERS_BYTES + 1, false)] {
            let answer = ([("x-etcd-cluster-id", "7")], format!("[{}]", " ".repeat(bytes - 2)));
            let router = Router::new().route("/members", get(answer));
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let url = format!("http://{}", listener.local_addr().unwrap());
            tokio::spawn(async move { axum::serve(listener, router).await });
            assert_eq!(client.etcd_members(&url).await.is_some(), is_read, "{bytes} bytes");
        }
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn only_a_whole_list_is_decoded(id: u64, is_learner: bool, cut in 1..60_usize) {
            let json = json!([{"id": id, "peerURLs": ["http://a:2380"], "isLearner": is_learner}]);
            let json = json.to_string().into_bytes();
            let peer_url = "http://a:2380".to_owned();
            let expected = Member { id, peer_url, learner: is_learner, ..Member::default() };
            prop_assert_eq!(decode_members(7, &json).unwrap().members, [expected]);
            prop_assert!(decode_members(7, &json[..json.len().saturating_sub(cut)]).is_none());
        }

        #[test]
        fn a_caller_needs_a_cluster_id_and_a_url(id: u64, text in "[ -9;-~]{0,40}") {
            let mut headers = HeaderMap::new();
            headers.insert("x-peerurls", format!("http://a:2380,{text}").parse().unwrap());
            prop_assert_eq!(caller(&headers), None);
            headers.insert("x-etcd-cluster-id", format!("{id:x}").parse().unwrap());
            prop_assert_eq!(caller(&headers), Some((id, "http://a:2380".to_owned())));
            headers.insert("x-peerurls", text.parse().unwrap());
            prop_assert_eq!(caller(&headers), None);
        }
    }
}
