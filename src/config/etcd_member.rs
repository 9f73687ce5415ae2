//! Settings of a member that only etcd's command line has, and the ids that etcd derives.

use std::path::PathBuf;

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

use super::{normalize_url, urls::socket_path};
use crate::proto::Members;

/// Member that was started with etcd's command line.
#[derive(Debug, Clone, PartialEq)]
pub struct EtcdMember {
    /// Name under which the member is listed.
    pub name: String,
    /// URLs at which clients reach the member.
    pub client_urls: Vec<String>,
    /// Directory that holds the member's databases and markers.
    pub dir: PathBuf,
    /// Members of the new cluster, at the first start of one of them.
    pub founders: Option<Members>,
    /// Whether membership changes that endanger the quorum are refused.
    pub strict_reconfig_check: bool,
    /// Maximum number of learners.
    pub max_learners: usize,
}

/// Returns the id that etcd gives to a member with these peer URLs. `token` is the cluster's token
/// for a founder, and the time for a member that is added later.
pub fn derive_member_id(peer_urls: &[String], token: &str) -> u64 {
    let mut sorted = peer_urls.to_vec();
    sorted.sort_unstable();
    short_hash((sorted.concat() + token).as_bytes())
}

/// Returns the id that etcd gives to a cluster with these founders, which are sorted by id.
pub fn derive_cluster_id(founders: impl Iterator<Item = u64>) -> u64 {
    short_hash(&founders.flat_map(u64::to_be_bytes).collect::<Vec<_>>())
}

/// Returns the first 64 bits of the SHA-1. Ids need to be distinct, not secret.
fn short_hash(bytes: &[u8]) -> u64 {
    let hash = digest(&SHA1_FOR_LEGACY_USE_ONLY, bytes);
    hash.as_ref().iter().take(8).fold(0, |id, byte| id << 8 | u64::from(*byte))
}

/// Returns the URLs of one member: normalized, sorted and without duplicates. Accepts the same URLs
/// as etcd, which include unix sockets, port 0 and the host 0.0.0.0.
///
/// # Errors
/// Returns the reason why the list is empty or a URL cannot be used, phrased to follow a colon.
pub fn member_urls(texts: &[String]) -> Result<Vec<String>, String> {
    let url = |text: &String| {
        member_url(text.trim()).map_err(|why| format!("`{}`: {why}", text.escape_debug()))
    };
    let mut urls = texts.iter().map(url).collect::<Result<Vec<_>, _>>()?;
    urls.sort_unstable();
    urls.dedup();
    if urls.is_empty() { Err("there is no URL".to_owned()) } else { Ok(urls) }
}

fn member_url(text: &str) -> Result<String, String> {
    if let Some(host) = text.strip_suffix(":0") {
        let mut url = normalize_url(&format!("{host}:1"))?;
        url.pop();
        return Ok(url + "0");
    }
    let url = normalize_url(text)?;
    let port = text.trim_end_matches('/').rsplit(':').next().unwrap_or_default();
    let is_complete = port.parse::<u16>().is_ok() || socket_path(&url).is_some();
    if is_complete { Ok(url) } else { Err("it has no port".to_owned()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn urls(list: &str) -> Result<Vec<String>, String> {
        member_urls(&list.split_terminator(',').map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn default_flags_give_the_ids_of_a_default_etcd() {
        let id = derive_member_id(&["http://localhost:2380".to_owned()], "etcd-cluster");
        assert_eq!(id, 0x8e9e_05c5_2164_694d);
        assert_eq!(derive_cluster_id([id].into_iter()), 0xcdf8_1819_4e3a_8c32);
    }

    #[test]
    fn urls_are_normalized_and_need_a_port() {
        let clean = urls("unix://s:1, HTTP://B:1/,http://0.0.0.0:0,http://b:1").unwrap();
        assert_eq!(clean, ["http://0.0.0.0:0", "http://b:1", "unix://s:1"]);
        for wrong in ["", "ftp://a:1", "http://a", "http://[::1]", "unix://", "http://a:1,b"] {
            assert!(urls(wrong).is_err(), "{wrong}");
        }
    }

    proptest::proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn normalizing_twice_changes_nothing(text in "(http|HTTPS|unix)://[a-cA0é:/.\\[\\]]{0,6}:[0-2]/?") {
            if let Ok(once) = urls(&text) {
                proptest::prop_assert_eq!(member_urls(&once), Ok(once));
            }
        }
    }
}
