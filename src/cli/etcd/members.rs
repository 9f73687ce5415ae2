//! Finds a member's id among etcd's names: etcd computes ids, metastore counts them.

use std::{collections::BTreeSet, path::Path, time::Duration};

use slog::{Discard, Logger};

use super::given::Given;
use crate::{
    config::{Config, normalize_peer_url, stored_members},
    error::Fatal,
    net::tls,
    proto::Members,
    transport::PeerClient,
};

/// Maximum time to connect to a member of the running cluster.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Membership of this member at its start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Membership {
    /// The member has data, which also name the other members.
    Stored(u64),
    /// First start in a new cluster, with the `--cluster` list.
    Founder(u64, String),
    /// First start in a cluster that runs, which knows this member by its URL.
    Joiner(Joiner),
}

/// Member that was added to a running cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Joiner {
    pub own_url: String,
    others: Vec<String>,
}

impl Membership {
    /// Reads the flags for the first start, unless the directory has data.
    pub(super) fn of(given: &Given, data_dir: &Path) -> Result<Self, Fatal> {
        if data_dir.join("member").exists() {
            let dir = data_dir.display();
            return Err(Fatal::new(
                format!("{dir} holds the data of an etcd, which has another format"),
                format!(
                    "import it into a new directory: metastore snapshot restore \
                     {dir}/member/snap/db --skip-hash-check --data-dir NEW"
                ),
            ));
        }
        if let [id] = stored_members(data_dir)[..] {
            return Ok(Self::Stored(id));
        }
        let own_url = own_url(given)?;
        let entries = entries(given, &own_url)?;
        match given.value("initial-cluster-state") {
            "new" => {
                // All members must agree on the ids, whatever the order of their flags.
                let urls: BTreeSet<_> = entries.into_iter().collect();
                let numbered = || urls.iter().zip(1_u64..);
                let id = numbered().find(|(url, _)| **url == own_url).map_or(1, |(_, id)| id);
                let list: Vec<_> = numbered().map(|(url, id)| format!("{id}={url}")).collect();
                Ok(Self::Founder(id, list.join(",")))
            }
            "existing" => {
                let others = entries.into_iter().filter(|url| *url != own_url).collect();
                Ok(Self::Joiner(Joiner { own_url, others }))
            }
            other => {
                let other = other.escape_debug();
                let what = format!("--initial-cluster-state `{other}` is unknown");
                Err(Fatal::new(what, "write new or existing"))
            }
        }
    }
}

fn own_url(given: &Given) -> Result<String, Fatal> {
    let urls = given.value("initial-advertise-peer-urls");
    if urls.contains(',') {
        let what = "--initial-advertise-peer-urls has several URLs";
        return Err(Fatal::new(what, "a member of metastore has one peer URL: name only that"));
    }
    peer_url(urls)
}

fn peer_url(url: &str) -> Result<String, Fatal> {
    normalize_peer_url(url.trim()).map_err(|reason| {
        let what = format!("the peer URL `{}` cannot be used: {reason}", url.escape_debug());
        Fatal::new(what, "write http://host:port or https://host:port")
    })
}

/// Returns the peer URLs in `--initial-cluster`, after etcd's checks.
fn entries(given: &Given, own_url: &str) -> Result<Vec<String>, Fatal> {
    let (name, list) = (given.value("name"), given.value("initial-cluster"));
    if list.is_empty() {
        return Ok(vec![own_url.to_owned()]);
    }
    let (mut names, mut urls) = (BTreeSet::new(), Vec::new());
    let mut is_listed = false;
    for entry in list.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
        let Some((member, url)) = entry.split_once('=') else {
            let what = format!("`{}` in --initial-cluster has no name", entry.escape_debug());
            return Err(Fatal::new(what, "write NAME=http://host:port for each member"));
        };
        let url = peer_url(url)?;
        if !names.insert(member) {
            let what = format!("--initial-cluster has several URLs for {member}");
            return Err(Fatal::new(what, "a member of metastore has one peer URL: name only that"));
        }
        if urls.contains(&url) {
            let what = format!("initial cluster {list} has duplicate url");
            return Err(Fatal::new(what, "give each member a URL of its own"));
        }
        if member == name {
            is_listed = true;
            if url != own_url {
                let what = format!(
                    "--initial-cluster has {url} but missing from \
                     --initial-advertise-peer-urls={own_url}"
                );
                return Err(Fatal::new(what, "write the same URL in both"));
            }
        }
        urls.push(url);
    }
    if !is_listed {
        let what =
            format!("couldn't find local name {name:?} in the initial cluster configuration");
        return Err(Fatal::new(what, "add this member, or give it a --name from the list"));
    }
    Ok(urls)
}

impl Joiner {
    /// Asks the running members for the id of this one. Returns it, and the `--cluster` list. `config`
    /// has the certificates for the connections.
    pub(super) fn find(&self, config: &Config) -> Result<(u64, String), Fatal> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|cause| {
            Fatal::new(format!("cannot start a runtime: {cause}"), "check the limit on threads")
        })?;
        runtime.block_on(async {
            let logger = Logger::root(Discard, slog::o!());
            let client =
                PeerClient::with_tls(CONNECT_TIMEOUT, tls::client_config(config, &logger)?)?;
            let mut failures = Vec::new();
            for url in &self.others {
                match client.hello(url).await {
                    Ok(hello) => match hello.members {
                        Some(members) => return self.among(&members),
                        None => failures.push(format!("{url} belongs to no cluster yet")),
                    },
                    Err(error) => failures.push(format!("{url}: {error:?}")),
                }
            }
            let what = format!("no member of --initial-cluster answers ({})", failures.join("; "));
            Err(Fatal::new(what, "start the cluster first, or write --initial-cluster-state=new"))
        })
    }

    fn among(&self, members: &Members) -> Result<(u64, String), Fatal> {
        let own = members.members.iter().find(|member| member.peer_url == self.own_url);
        let Some(own) = own else {
            let what = format!("the cluster has no member at {}", self.own_url);
            return Err(Fatal::new(what, "add it first: etcdctl member add NAME --peer-urls=URL"));
        };
        let list =
            members.members.iter().map(|member| format!("{}={}", member.id, member.peer_url));
        Ok((own.id, list.collect::<Vec<_>>().join(",")))
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    fn membership(flags: &[&str], dir: &Path) -> Result<Membership, Fatal> {
        let flags: Vec<_> = flags.iter().map(ToString::to_string).collect();
        Membership::of(&Given::read(&flags, []).expect("valid flags"), dir)
    }

    #[test]
    fn founders_agree_on_ids_whatever_the_order_of_their_lists() {
        let dir = TempDir::new().unwrap();
        let list = "1=http://10.0.0.1:2380,2=http://10.0.0.2:2380";
        for (name, url, cluster, id) in [
            ("a", "http://10.0.0.2:2380", "a=http://10.0.0.2:2380,b=http://10.0.0.1:2380", 2),
            ("b", "HTTP://10.0.0.1:2380/", "b=http://10.0.0.1:2380/,a=http://10.0.0.2:2380,", 1),
        ] {
            let url = format!("--initial-advertise-peer-urls={url}");
            let cluster = format!("--initial-cluster={cluster}");
            let found = membership(&["--name", name, &url, &cluster], dir.path()).unwrap();
            assert_eq!(found, Membership::Founder(id, list.to_owned()));
        }
        let alone = membership(&["--name=m1"], dir.path()).unwrap();
        assert_eq!(alone, Membership::Founder(1, "1=http://localhost:2380".to_owned()));
    }

    #[test]
    fn lists_that_etcd_refuses_are_refused_with_its_words() {
        let dir = TempDir::new().unwrap();
        for (flags, text) in [
            (&["--initial-cluster=a=http://localhost:2380"][..], "couldn't find local name"),
            (&["--initial-cluster=default=http://x:1"], "but missing from"),
            (
                &["--initial-cluster=default=http://localhost:2380,b=http://localhost:2380"],
                "has duplicate url",
            ),
            (&["--initial-cluster=http://localhost:2380"], "has no name"),
            (&["--initial-cluster-state=old"], "is unknown"),
            (&["--initial-advertise-peer-urls=http://a:1,http://b:1"], "has several URLs"),
        ] {
            let fatal = membership(flags, dir.path()).unwrap_err().to_string();
            assert!(fatal.contains(text), "{fatal}");
        }
    }

    #[test]
    fn stored_data_take_precedence_and_those_of_etcd_are_not_touched() {
        let dir = TempDir::new().unwrap();
        std::fs::create_dir_all(dir.path().join("7/raft")).unwrap();
        let found = membership(&["--initial-cluster=nonsense"], dir.path()).unwrap();
        assert_eq!(found, Membership::Stored(7));
        std::fs::create_dir(dir.path().join("member")).unwrap();
        let fatal = membership(&[], dir.path()).unwrap_err().to_string();
        assert!(fatal.contains("snapshot restore"), "{fatal}");
    }
}
