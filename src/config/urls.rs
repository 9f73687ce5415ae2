//! Parses the `--cluster` list, and checks the URLs that a member advertises.

use std::{collections::BTreeMap, net::IpAddr};

pub use crate::proto::urls::{
    http_url, is_https, normalize_host, normalize_url, parse_listener, socket_path, split_url,
    url_like,
};
use crate::{
    error::Fatal,
    proto::{Members, urls::normalize},
};

/// Entry of `--cluster`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterEntry {
    /// Id of the member. Without an explicit id, the entry's position in the list, from 1.
    pub id: u64,
    /// Peer URL of the member, normalized as by [`normalize_url`], but without a port if none was
    /// given. `check_peer_urls` refuses a URL without a port.
    pub url: String,
}

/// Parses a `--cluster` list for a first start and returns the members, sorted by id.
///
/// # Errors
/// Fails like [`read_cluster`] and `check_peer_urls`.
pub fn parse_cluster(list: &str) -> Result<Vec<ClusterEntry>, Fatal> {
    let entries = read_cluster(list)?;
    check_peer_urls(&entries)?;
    Ok(entries)
}

/// Parses a `--cluster` list and returns the members, sorted by id.
///
/// Either all entries are URLs, with their position from 1 as the id, or all entries are `id=url`.
/// A comma may follow the last entry. Accepts URLs that new members may no longer have, because a
/// member with data keeps the options of its first start.
///
/// # Errors
/// Fails on an empty list or entry, a mixture of the two forms, an id that is not a positive
/// integer, a malformed URL, and a duplicate id or URL.
pub fn read_cluster(list: &str) -> Result<Vec<ClusterEntry>, Fatal> {
    let list = list.trim();
    let list = list.strip_suffix(',').filter(|rest| !rest.trim().is_empty()).unwrap_or(list);
    let mut entries = Vec::new();
    let mut named = 0_usize;
    for (text, position) in list.split(',').map(str::trim).zip(1_u64..) {
        if text.is_empty() {
            return Err(Fatal::new(
                format!("entry {position} of --cluster is empty"),
                "write one peer URL per member, separated by single commas",
            ));
        }
        // An `=` after `://` would belong to a query, which peer URLs cannot have.
        let (id, url) = match text.split_once('=') {
            Some((id, url)) if !id.contains("://") => {
                named += 1;
                (listed_id(id)?, url)
            }
            _ => (position, text),
        };
        let url = normalize(url).map_err(|reason| not_a_peer_url(url, &reason))?;
        entries.push(ClusterEntry { id, url });
    }
    if named != 0 && named != entries.len() {
        return Err(Fatal::new(
            "--cluster mixes plain URLs and id=url entries",
            "give every entry an id, or none",
        ));
    }
    refuse_duplicates(&entries)?;
    entries.sort_by_key(|entry| entry.id);
    Ok(entries)
}

/// Refuses entries of `--cluster` with URLs that new members may not have.
///
/// # Errors
/// Fails like [`normalize_peer_url`].
pub fn check_peer_urls(entries: &[ClusterEntry]) -> Result<(), Fatal> {
    for ClusterEntry { url, .. } in entries {
        normalize_peer_url(url).map_err(|reason| not_a_peer_url(url, &reason))?;
    }
    Ok(())
}

fn not_a_peer_url(url: &str, reason: &str) -> Fatal {
    Fatal::new(
        format!("`{}` in --cluster is not a peer URL: {reason}", url.escape_debug()),
        "write http://host:port or https://host:port",
    )
}

fn listed_id(text: &str) -> Result<u64, Fatal> {
    parse_id(text)
        .and_then(|id| if id == 0 { Err("ids start at 1".into()) } else { Ok(id) })
        .map_err(|reason| {
            Fatal::new(
                format!("`{}` in --cluster is not a member id: {reason}", text.escape_debug()),
                "write id=url with an id of 1 or more",
            )
        })
}

/// Parses a member id, in decimal, or in hexadecimal with the prefix `0x`, as `etcdctl` prints ids.
///
/// # Errors
/// Returns the reason why the text is not an id, phrased to follow a colon.
pub fn parse_id(text: &str) -> Result<u64, String> {
    let text = text.trim();
    let hexadecimal = text.strip_prefix("0x").or_else(|| text.strip_prefix("0X"));
    // The parsers of the standard library would also accept a sign.
    let parsed = match hexadecimal {
        Some(digits) if digits.bytes().all(|byte| byte.is_ascii_hexdigit()) => {
            u64::from_str_radix(digits, 16).ok()
        }
        None if text.bytes().all(|byte| byte.is_ascii_digit()) => text.parse().ok(),
        _ => None,
    };
    parsed.ok_or_else(|| {
        let is_hexadecimal = hexadecimal.is_none()
            && !text.bytes().all(|byte| byte.is_ascii_digit())
            && text.bytes().all(|byte| byte.is_ascii_hexdigit())
            && (1..=16).contains(&text.len());
        match is_hexadecimal {
            true => format!("write 0x{text} if it is hexadecimal, as etcdctl prints ids"),
            false => "write a whole number such as 4, or 0x4".into(),
        }
    })
}

fn refuse_duplicates(entries: &[ClusterEntry]) -> Result<(), Fatal> {
    let (mut ids, mut urls) = (BTreeMap::new(), BTreeMap::new());
    for ClusterEntry { id, url } in entries {
        if ids.insert(id, url).is_some() {
            return Err(Fatal::new(
                format!("--cluster lists member {id} twice"),
                "give every member an id of its own",
            ));
        }
        if let Some(other) = urls.insert(url, id) {
            return Err(Fatal::new(
                format!("--cluster lists {url} twice, for members {other} and {id}"),
                "give every member a URL of its own",
            ));
        }
    }
    Ok(())
}

/// Returns the normalized form of a new member's peer URL.
///
/// # Errors
/// Fails like [`normalize_url`]. Also fails if the port is missing, because the default of 80 is
/// never meant, and if the host is unspecified (`0.0.0.0` or `[::]`), because each member would
/// connect to itself.
pub fn normalize_peer_url(text: &str) -> Result<String, String> {
    let url = normalize(text)?;
    if socket_path(&url).is_some() {
        return Ok(url);
    }
    let (host, port) = split_url(&url);
    if port.is_none() {
        return Err("it has no port".into());
    }
    if is_unspecified(host) {
        return Err(format!(
            "others can't reach {host}; name this member's own address here, and {host} with \
             --peer-host"
        ));
    }
    Ok(url)
}

/// Returns whether a host is unspecified (`0.0.0.0` or `::`) and means all addresses of a machine.
/// A member can listen on such an address, but other machines cannot connect to it.
pub fn is_unspecified(host: &str) -> bool {
    host.parse().is_ok_and(|address: IpAddr| address.to_canonical().is_unspecified())
}

/// Returns the client URL that a member advertises: the given one, or else the URL of the client
/// listener, which speaks TLS if `has_tls` is set. If the member listens on all addresses, the host
/// of the latter is unspecified. It is replaced once the member knows its own peer URL.
///
/// # Errors
/// Fails if the given URL is malformed, or if its host is unspecified, because clients would then
/// connect to themselves.
pub fn client_url(
    given: Option<&str>,
    host: &str,
    port: u16,
    has_tls: bool,
) -> Result<String, Fatal> {
    let scheme = if has_tls { "https://" } else { "http://" };
    let Some(given) = given else { return Ok(url_like(scheme, host, port)) };
    let url = normalize_url(given).map_err(|reason| {
        let what =
            format!("--advertise-client-url `{}` is not a URL: {reason}", given.escape_debug());
        Fatal::new(what, "write http://host:port or https://host:port")
    })?;
    if is_unspecified(split_url(&url).0) {
        return Err(Fatal::new(
            format!("--advertise-client-url {url} would make every client connect to itself"),
            "name an address at which clients reach this member, or leave the option out; --host \
             says where it listens",
        ));
    }
    Ok(url)
}

/// Returns the command line that starts a newly added member.
pub fn start_command(id: u64, members: &Members) -> String {
    let list: Vec<_> =
        members.members.iter().map(|member| format!("{}={}", member.id, member.peer_url)).collect();
    format!("metastore --id {id} --join --cluster {}", list.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids_and_urls(list: &str) -> Vec<(u64, String)> {
        let entries = parse_cluster(list).expect(list);
        entries.into_iter().map(|entry| (entry.id, entry.url)).collect()
    }

    fn refusal(list: &str) -> String {
        parse_cluster(list).expect_err(list).to_string()
    }

    #[test]
    fn a_plain_list_numbers_its_members_from_one() {
        let expected = [(1, "http://a:1".to_owned()), (2, "http://b:2".to_owned())];
        assert_eq!(ids_and_urls("http://a:1, HTTP://B:2/"), expected);
    }

    #[test]
    fn a_comma_may_follow_the_last_entry() {
        let expected = [(1, "http://a:1".to_owned()), (2, "http://b:2".to_owned())];
        for list in ["http://a:1,http://b:2,", " http://a:1 ,\n http://b:2 ,\n"] {
            assert_eq!(ids_and_urls(list), expected, "{list:?}");
        }
    }

    #[test]
    fn a_list_that_a_new_member_may_not_use_can_still_be_read() {
        let entries = read_cluster("http://a,http://0.0.0.0:1").expect("readable");
        let urls: Vec<_> = entries.iter().map(|entry| entry.url.as_str()).collect();
        assert_eq!(urls, ["http://a", "http://0.0.0.0:1"]);
        assert!(check_peer_urls(&entries).is_err());
    }

    #[test]
    fn ids_are_decimal_or_hexadecimal_as_etcdctl_prints_them() {
        for (text, id) in [
            ("4", 4),
            ("0", 0),
            ("010", 10),
            ("0x10", 16),
            ("0XA", 10),
            ("0x8e9e05c52164694d", 0x8e9e_05c5_2164_694d),
            ("18446744073709551615", u64::MAX),
        ] {
            assert_eq!(parse_id(text), Ok(id), "{text}");
        }
        for text in ["", "0x", "+1", "-1", "0x+1", "1.0", "x", "0x10000000000000000", "1 0"] {
            assert!(parse_id(text).is_err_and(|why| why.contains("such as 4")), "{text:?}");
        }
        for text in ["a", "8e9e05c52164694d"] {
            let why = parse_id(text).expect_err(text);
            assert!(why.contains(&format!("write 0x{text} ")), "{why}");
        }
        assert_eq!(ids_and_urls("0x10=http://a:1"), [(16, "http://a:1".to_owned())]);
    }

    #[test]
    fn an_advertised_url_leads_to_this_member() {
        let url = |given| client_url(given, "0.0.0.0", 5, false).map_err(|fatal| fatal.to_string());
        assert_eq!(url(None).as_deref(), Ok("http://0.0.0.0:5"), "replaced by the node");
        assert_eq!(url(Some("http://Store1/")).as_deref(), Ok("http://store1:80"));
        assert_eq!(client_url(None, "::1", 5, true).as_deref(), Ok("https://[::1]:5"));
        for given in ["http://0.0.0.0:5", "http://[::]:5", "http://[::ffff:0.0.0.0]:5"] {
            let why = url(Some(given)).expect_err(given);
            assert!(why.contains("would make every client connect to itself"), "{why}");
        }
    }

    #[test]
    fn a_listener_is_a_host_and_perhaps_a_port() {
        for (text, host, port) in [
            ("0.0.0.0", "0.0.0.0", None),
            ("0.0.0.0:12379", "0.0.0.0", Some(12379)),
            ("::", "::", None),
            ("[::]", "::", None),
            ("[::]:5", "::", Some(5)),
            ("Store-1:5", "store-1", Some(5)),
        ] {
            assert_eq!(parse_listener(text), Ok((host.to_owned(), port)), "{text}");
        }
        for text in ["", ":5", "a:", "a:0", "a:x", "http://a:1", "a b", "::1:x"] {
            assert!(parse_listener(text).is_err(), "{text:?} was taken");
        }
    }

    #[test]
    fn a_new_member_is_started_with_the_whole_list() {
        let member = |id| crate::proto::Member {
            id,
            peer_url: format!("http://h:{id}"),
            ..Default::default()
        };
        let members = Members { members: vec![member(1), member(4)], ..Members::default() };
        let command = "metastore --id 4 --join --cluster 1=http://h:1,4=http://h:4";
        assert_eq!(start_command(4, &members), command);
    }

    #[test]
    fn a_named_list_keeps_its_ids_and_is_sorted_by_them() {
        let expected = [(2, "http://b:2".to_owned()), (7, "http://a:1".to_owned())];
        assert_eq!(ids_and_urls("7=http://a:1,2=http://b:2"), expected);
    }

    #[test]
    fn a_list_that_contradicts_itself_is_refused_with_the_reason() {
        for (list, reason) in [
            ("", "entry 1 of --cluster is empty"),
            ("http://a:1,,http://b:2", "entry 2 of --cluster is empty"),
            (",", "entry 1 of --cluster is empty"),
            ("http://a:1,,", "entry 2 of --cluster is empty"),
            (",http://a:1", "entry 1 of --cluster is empty"),
            ("http://a", "`http://a` in --cluster is not a peer URL: it has no port"),
            ("http://a:1,http://[::1]", "`http://[::1]` in --cluster is not a peer URL: it has no"),
            ("http://0.0.0.0:1", "others can't reach 0.0.0.0"),
            ("1=http://[::]:1", "others can't reach ::"),
            ("a=http://a:1", "write 0xa if it is hexadecimal"),
            ("1=http://a:1,http://b:2", "mixes"),
            ("http://a:1,2=http://b:2", "mixes"),
            ("http://a:1,http://A:1/", "lists http://a:1 twice, for members 1 and 2"),
            ("3=http://a:1,3=http://b:2", "lists member 3 twice"),
            ("0=http://a:1", "`0` in --cluster is not a member id"),
            ("x=http://a:1", "`x` in --cluster is not a member id"),
            ("+1=http://a:1", "`+1` in --cluster is not a member id"),
            ("=http://a:1", "`` in --cluster is not a member id"),
            ("18446744073709551616=http://a:1", "is not a member id"),
            ("a:1", "`a:1` in --cluster is not a peer URL"),
            ("http://a:1\n\x1b[31m", r"`http://a:1\n\u{1b}[31m` in --cluster"),
        ] {
            let text = refusal(list);
            assert!(text.contains(reason), "{list:?}: {text}");
            assert!(text.contains("; "), "{list:?} has no remedy: {text}");
        }
    }

    #[test]
    fn urls_are_normalized() {
        for (text, expected) in [
            ("http://127.0.0.1:12379", "http://127.0.0.1:12379"),
            ("http://Node-1.Example.com:1/", "http://node-1.example.com:1"),
            ("http://a", "http://a:80"),
            ("http://A.example.:1", "http://a.example.:1"),
            ("http://store_1:0080", "http://store_1:80"),
            ("http://[0:0::1]:5", "http://[::1]:5"),
            ("http://[::1]", "http://[::1]:80"),
            ("HTTPS://A", "https://a:443"),
            ("https://[::1]:5/", "https://[::1]:5"),
        ] {
            assert_eq!(normalize_url(text).as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn malformed_urls_are_refused() {
        for text in [
            "",
            "a",
            "a:1",
            "http:/a:1",
            "ftp://a:1",
            "http://",
            "http://:1",
            "http:///",
            "http://a:",
            "http://a:0",
            "http://a:+1",
            "http://a:65536",
            "http://a:1:2",
            "http://a:1/x",
            "http://a:1//",
            "http://a:1?x=1",
            "http://a:1#x",
            "http://me@a:1",
            "http://::1:5",
            "http://[::1",
            "http://[::1]5",
            "http://[::g]:5",
            "http://1.2.3:5",
            "http://1.2.3.256:5",
            "http://a..b:1",
            "http://a..:1",
            "http://a b:1",
            "http://a%20b:1",
            "http://ä:1",
        ] {
            assert!(normalize_url(text).is_err(), "{text:?} was taken");
        }
    }

    #[test]
    fn hosts_are_taken_with_and_without_brackets() {
        assert_eq!(normalize_host("::1").as_deref(), Ok("::1"));
        assert_eq!(normalize_host("[::1]").as_deref(), Ok("::1"));
        assert_eq!(normalize_host("0.0.0.0").as_deref(), Ok("0.0.0.0"));
        assert!(normalize_host("127.0.0.1:80").is_err());
        assert!(normalize_host("").is_err());
        assert_eq!(http_url("::1", 80), "http://[::1]:80");
    }
}
