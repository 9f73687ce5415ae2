//! Configuration of requests at the client port: origins of web pages (CORS), the size of
//! transactions, and the log of slow requests.

use std::time::Duration;

use super::normalize_host;
use crate::error::Fatal;

/// Rules for requests at the client port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Web {
    /// Origins that may use this node, in the form of the `Origin` header, or [`Web::ANY_ORIGIN`].
    pub origins: Vec<String>,
    /// Maximum number of operations in a transaction.
    pub max_txn_ops: usize,
    /// Whether the member was started as etcd. Its pages then win over keys, and some answers differ.
    pub is_etcd: bool,
    /// Duration beyond which a request is logged; zero = never.
    pub slow_request: Duration,
}

impl Web {
    /// Entry that allows all origins.
    pub const ANY_ORIGIN: &str = "*";

    /// Parses a `--cors` list into origins in the form of the `Origin` header.
    ///
    /// # Errors
    /// Fails if no browser sends an entry as an origin.
    pub fn parse_origins(list: &str) -> Result<Vec<String>, Fatal> {
        let mut origins = Vec::new();
        let entries = list.split(|c: char| c == ',' || c.is_whitespace());
        for entry in entries.filter(|entry| !entry.is_empty()) {
            for origin in parse_origin(entry).map_err(|reason| refusal(entry, &reason))? {
                if !origins.contains(&origin) {
                    origins.push(origin);
                }
            }
        }
        Ok(origins)
    }
}

fn refusal(entry: &str, reason: &str) -> Fatal {
    Fatal::new(
        format!("`{}` in --cors is not an origin: {reason}", entry.escape_debug()),
        "write https://app.example.com, http://localhost:3000, or * for every page",
    )
}

/// Returns the forms in which browsers send an entry (RFC 6454, section 6.2): in lower case,
/// without a trailing slash, and without the default port of the scheme. An entry without a scheme
/// means both http and https.
fn parse_origin(entry: &str) -> Result<Vec<String>, String> {
    if entry == Web::ANY_ORIGIN {
        return Ok(vec![Web::ANY_ORIGIN.to_owned()]);
    }
    if entry.eq_ignore_ascii_case("null") {
        return Err("every page in a sandbox has the origin null".into());
    }
    let (schemes, rest) = match entry.split_once("://") {
        Some((scheme, rest)) => (vec![parse_scheme(scheme)?], rest),
        None => (vec!["http".to_owned(), "https".to_owned()], entry),
    };
    let authority = rest.strip_suffix('/').unwrap_or(rest);
    if authority.contains(['/', '?', '#']) {
        return Err("it has a path, query or fragment".into());
    }
    if authority.contains('@') {
        return Err("it contains a user name".into());
    }
    let (host, port) = split_port(authority)?;
    if host.contains('*') {
        return Err("* matches all origins, not a part of a name".into());
    }
    let host = match normalize_host(host)? {
        address if address.contains(':') => format!("[{address}]"),
        name => name,
    };
    let write = |scheme: &String| match port {
        Some(port) if Some(port) != implied_port(scheme) => format!("{scheme}://{host}:{port}"),
        _ => format!("{scheme}://{host}"),
    };
    Ok(schemes.iter().map(write).collect())
}

/// Returns a scheme in lower case. Accepts any scheme, because browser extensions and applications
/// have their own.
fn parse_scheme(text: &str) -> Result<String, String> {
    let is_scheme = text.starts_with(|c: char| c.is_ascii_alphabetic())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte));
    if is_scheme { Ok(text.to_ascii_lowercase()) } else { Err("its scheme is malformed".into()) }
}

fn split_port(authority: &str) -> Result<(&str, Option<u16>), String> {
    match authority.rsplit_once(':') {
        // The last colon may also be inside an IPv6 address.
        Some((host, port)) if !port.ends_with(']') => match port.parse() {
            Ok(port) if port != 0 => Ok((host, Some(port))),
            _ => Err("its port is not a number from 1 to 65535".into()),
        },
        _ => Ok((authority, None)),
    }
}

fn implied_port(scheme: &str) -> Option<u16> {
    match scheme {
        "http" => Some(80),
        "https" => Some(443),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origins_are_normalized() {
        for (list, expected) in [
            ("", &[][..]),
            (" , ", &[]),
            ("*", &["*"]),
            ("https://app.example.com", &["https://app.example.com"]),
            (" HTTPS://App.Example.com/ ", &["https://app.example.com"]),
            ("http://a:80,https://a:443", &["http://a", "https://a"]),
            ("http://a:443 http://a:8080,\n", &["http://a:443", "http://a:8080"]),
            ("localhost:3000", &["http://localhost:3000", "https://localhost:3000"]),
            ("localhost:80", &["http://localhost", "https://localhost:80"]),
            ("http://[0::1]:5", &["http://[::1]:5"]),
            ("http://a,HTTP://A/", &["http://a"]),
            ("chrome-extension://abcdef", &["chrome-extension://abcdef"]),
        ] {
            assert_eq!(Web::parse_origins(list).expect(list), expected, "{list:?}");
        }
    }

    #[test]
    fn invalid_origins_are_refused_with_the_reason() {
        for (list, reason) in [
            ("http://a,null", "`null` in --cors is not an origin: every page in a sandbox"),
            ("http://a/ui", "it has a path"),
            ("http://*.example.com", "not a part of a name"),
            ("http://me@a", "it contains a user name"),
            ("http://a:0", "its port is not"),
            ("http://a:x", "its port is not"),
            ("http://", "it has no host"),
            ("://a", "its scheme is malformed"),
            ("\"http://a\"", "its scheme is malformed"),
            ("a:1:2", "its host is not an IPv6 address"),
        ] {
            let text = Web::parse_origins(list).expect_err(list).to_string();
            assert!(text.contains(reason), "{list:?}: {text}");
            assert!(text.contains("https://app.example.com"), "{list:?} has no remedy: {text}");
        }
    }
}
