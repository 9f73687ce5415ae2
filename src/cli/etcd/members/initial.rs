//! Parses `--initial-cluster`, and derives the ids of the members and the cluster as etcd does.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{SocketAddr, ToSocketAddrs as _},
};

use super::{PEER_URLS, checked, split};
use crate::{
    cli::etcd::{flags::DEFAULT_LIST, values::plain_url},
    config::{derive_cluster_id, derive_member_id},
    error::Fatal,
    proto::{Member, Members, split_urls},
};

/// Members at a first start.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Initial {
    pub own: Member,
    pub members: Members,
}

impl Initial {
    /// Parses the list, and checks it against this member's name and peer URLs. An empty list is not
    /// a missing one: it comes from an unset variable, and each member would found a cluster alone.
    pub fn parse(name: &str, own_urls: &[String], list: &str, token: &str) -> Result<Self, Fatal> {
        let name = or_default(name);
        let advertised = checked(PEER_URLS, own_urls)?;
        let mut named = by_name(list)?;
        if list == DEFAULT_LIST {
            named = BTreeMap::from([(name.to_owned(), own_urls.to_vec())]);
        }
        let (mut members, mut seen) = (Vec::new(), BTreeSet::new());
        for (name, typed) in named {
            let urls = checked("initial-cluster", &typed)?;
            if urls.len() < typed.len() || !urls.iter().all(|url| seen.insert(url.clone())) {
                let what = format!("initial cluster {list} has duplicate url");
                return Err(Fatal::new(what, "give each member URLs of its own"));
            }
            let hashed: Vec<_> = typed.iter().map(|url| as_etcd_prints(url)).collect();
            let (id, (peer_url, more_peer_urls)) =
                (derive_member_id(&hashed, token), split_urls(&urls));
            members.push(Member { id, name, peer_url, more_peer_urls, ..Member::default() });
        }
        members.sort_by_key(|member| member.id);
        let Some(own) = members.iter().find(|member| member.name == name).cloned() else {
            let what =
                format!("couldn't find local name {name:?} in the initial cluster configuration");
            let remedy = match members.is_empty() {
                true => {
                    "--initial-cluster is empty; name the members, or leave it out for a cluster of one"
                }
                false => "add this member, or give it a --name from the list",
            };
            return Err(Fatal::new(what, remedy));
        };
        check_advertised(&own.peer_urls(), &advertised, list)?;
        let cluster_id = derive_cluster_id(members.iter().map(|member| member.id));
        Ok(Self { own, members: Members { cluster_id, members, ..Members::default() } })
    }
}

/// Returns etcd's default for an empty name, which would mark a member that has never started.
fn or_default(name: &str) -> &str {
    if name.is_empty() { "default" } else { name }
}

/// Returns the URLs of each name in the list.
fn by_name(list: &str) -> Result<BTreeMap<String, Vec<String>>, Fatal> {
    let mut named = BTreeMap::<_, Vec<_>>::new();
    for entry in split(list) {
        let Some((name, url)) = entry.split_once('=') else {
            let what = format!("`{}` in --initial-cluster has no name", entry.escape_debug());
            return Err(Fatal::new(what, "write NAME=http://host:port for each member"));
        };
        named.entry(or_default(name.trim()).to_owned()).or_default().push(plain_url(url));
    }
    Ok(named)
}

/// Returns a URL in the form that goes into an id: the host stays as it was typed.
fn as_etcd_prints(url: &str) -> String {
    let (scheme, rest) = url.split_once("://").unwrap_or_default();
    format!("{}://{}", scheme.to_ascii_lowercase(), rest.trim_end_matches('/'))
}

fn check_advertised(listed: &[String], advertised: &[String], list: &str) -> Result<(), Fatal> {
    let what = if let Some(url) = first_missing(listed, advertised) {
        let advertised = advertised.join(",");
        format!("--initial-cluster has {url} but missing from --{PEER_URLS}={advertised}")
    } else if let Some(url) = first_missing(advertised, listed) {
        format!("--{PEER_URLS} has {url} but missing from --initial-cluster={list}")
    } else {
        return Ok(());
    };
    Err(Fatal::new(what, "write the same URLs in both"))
}

/// Returns the first of `urls` that is not among `others`, not even under another host name.
pub(super) fn first_missing<'a>(urls: &'a [String], others: &[String]) -> Option<&'a String> {
    urls.iter().find(|url| !others.contains(url) && !others.iter().any(|it| is_alias(url, it)))
}

fn is_alias(one: &str, other: &str) -> bool {
    let resolve = |authority: &str| -> BTreeSet<SocketAddr> {
        authority.to_socket_addrs().into_iter().flatten().collect()
    };
    let (scheme, one) = one.split_once("://").unwrap_or_default();
    let (other_scheme, other) = other.split_once("://").unwrap_or_default();
    scheme == other_scheme
        && scheme.starts_with("http")
        && one.rsplit(':').next() == other.rsplit(':').next()
        && !resolve(one).is_disjoint(&resolve(other))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(own: &str, list: &str) -> Result<Initial, Fatal> {
        Initial::parse("a", &split(own), list, "etcd-cluster")
    }

    #[test]
    fn ids_do_not_depend_on_the_order_or_the_spacing_of_the_list() {
        let own = "http://h:1,http://h:2";
        let one = parse(own, "a=http://h:1,a=http://h:2,b=http://h:3").unwrap();
        assert_eq!(one, parse(own, "a=HTTP://h:2/, b = http://h:3,a=http://h:1,").unwrap());
        assert_eq!((one.own.peer_urls(), one.members.members.len()), (split(own), 2));
    }

    #[test]
    fn a_name_alone_is_a_cluster_of_one() {
        let own = parse("http://localhost:2380", DEFAULT_LIST).unwrap().own;
        assert_eq!((own.id, own.name.as_str()), (0x8e9e_05c5_2164_694d, "a"));
    }

    proptest::proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn no_list_causes_a_panic(list in "([abé ]?=?(http://)?[h\\[:]{0,2}:?[2-3]?,?){0,4}") {
            drop(parse("http://h:1", &list));
        }
    }
}
