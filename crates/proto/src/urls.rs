//! Normal form of members' URLs and hosts, on which the server and the client have to agree.

use std::net::{Ipv4Addr, Ipv6Addr};

/// Maximum length of the path of a unix socket (`sun_path` in unix(7)).
const MAX_SOCKET_PATH: usize = 107;

/// Returns the normalized form of a URL: `http://host:port` or `https://host:port`, with the host
/// in lower case, an explicit port and no trailing slash.
///
/// # Errors
/// Returns the reason why the text is not such a URL, phrased to follow a colon.
pub fn normalize_url(text: &str) -> Result<String, String> {
    let url = normalize(text)?;
    let has_port = split_url(&url).1.is_some() || socket_path(&url).is_some();
    let default_port = if is_https(&url) { 443 } else { 80 };
    Ok(if has_port { url } else { format!("{url}:{default_port}") })
}

/// Normalizes a URL like [`normalize_url`], but does not add a missing port.
///
/// # Errors
/// Fails like [`normalize_url`].
pub fn normalize(text: &str) -> Result<String, String> {
    let stranger = "it does not begin with http:// or https://";
    let (scheme, rest) = text.split_once("://").ok_or(stranger)?;
    let scheme = scheme.to_ascii_lowercase();
    if matches!(scheme.as_str(), "unix" | "unixs") {
        // The URL must fit into lists, headers and printed commands.
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/:._-+@".contains(&byte);
        let path = rest.trim_end_matches('/');
        if !(1..=MAX_SOCKET_PATH).contains(&path.len()) || !path.bytes().all(is_plain) {
            return Err(format!(
                "its path is not 1 to {MAX_SOCKET_PATH} letters, digits or /:._-+@"
            ));
        }
        return Ok(format!("{scheme}://{path}"));
    }
    if !matches!(scheme.as_str(), "http" | "https") {
        return Err(stranger.into());
    }
    let authority = rest.strip_suffix('/').unwrap_or(rest);
    if authority.contains(['/', '?', '#']) {
        return Err("it has a path, query or fragment".into());
    }
    if authority.contains('@') {
        return Err("it contains a user name".into());
    }
    let (host, port) = split_port(authority);
    let port = port.map(parse_port).transpose()?;
    if host.contains(':') && !host.starts_with('[') {
        return Err("an IPv6 address needs brackets, as in http://[::1]:12379".into());
    }
    let host = in_brackets(&normalize_host(host)?);
    Ok(match port {
        Some(port) => format!("{scheme}://{host}:{port}"),
        None => format!("{scheme}://{host}"),
    })
}

/// Splits an authority into the host, with any brackets, and the text of the port. The last colon
/// separates them, unless it is inside an IPv6 address.
fn split_port(authority: &str) -> (&str, Option<&str>) {
    match authority.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => (host, Some(port)),
        _ => (authority, None),
    }
}

/// Splits a URL that [`normalize_url`] has returned into the host, without brackets, and the port.
pub fn split_url(url: &str) -> (&str, Option<u16>) {
    let (host, port) = split_port(url.split_once("://").map_or(url, |(_, rest)| rest));
    (host.trim_start_matches('[').trim_end_matches(']'), port.and_then(|port| port.parse().ok()))
}

/// Returns whether a normalized URL is for TLS.
pub fn is_https(url: &str) -> bool {
    url.starts_with("https://") || url.starts_with("unixs://")
}

/// Returns the file of a normalized URL for a unix socket. As in etcd, `unix://name:1` is the file
/// `name:1` in the working directory.
pub fn socket_path(url: &str) -> Option<&str> {
    url.strip_prefix("unix://").or_else(|| url.strip_prefix("unixs://"))
}

fn parse_port(text: &str) -> Result<u16, String> {
    let digits = text.bytes().all(|byte| byte.is_ascii_digit());
    match text.parse() {
        Ok(port) if digits && port != 0 => Ok(port),
        _ => Err("its port is not a number from 1 to 65535".into()),
    }
}

/// Normalizes a host: a name in lower case, or an address in its usual notation. Accepts IPv6
/// addresses with and without brackets, and returns them without.
///
/// # Errors
/// Returns the reason why the text is not a host, phrased to follow a colon.
pub fn normalize_host(text: &str) -> Result<String, String> {
    let bracketed = text.strip_prefix('[').and_then(|text| text.strip_suffix(']'));
    if bracketed.is_some() || text.contains(':') {
        return match bracketed.unwrap_or(text).parse::<Ipv6Addr>() {
            Ok(address) => Ok(address.to_string()),
            Err(_) => Err("its host is not an IPv6 address".into()),
        };
    }
    if text.is_empty() {
        return Err("it has no host".into());
    }
    if text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') {
        return match text.parse::<Ipv4Addr>() {
            Ok(address) => Ok(address.to_string()),
            Err(_) => Err("its host is not an IPv4 address".into()),
        };
    }
    // The standard forbids underscores in host names, but many container names have them.
    let name_byte = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    let label =
        |label: &str| !label.is_empty() && label.len() <= 63 && label.bytes().all(name_byte);
    // A final dot stays: it keeps the resolver from trying its search domains.
    let name = text.strip_suffix('.').unwrap_or(text);
    if name.len() > 253 || !name.split('.').all(label) {
        return Err("its host is not a name or an address".into());
    }
    Ok(text.to_ascii_lowercase())
}

/// Parses the address of a listener: `host`, `host:port`, `[::1]`, `[::1]:port` or `::1`. Returns
/// the host as [`normalize_host`] does, and the port.
///
/// # Errors
/// Returns the reason why the text is none of these, phrased to follow a colon.
pub fn parse_listener(text: &str) -> Result<(String, Option<u16>), String> {
    let text = text.trim();
    if text.contains("://") {
        return Err("it is a URL; write the host alone, or host:port".into());
    }
    if text.parse::<Ipv6Addr>().is_ok() {
        return Ok((normalize_host(text)?, None));
    }
    let (host, port) = split_port(text);
    Ok((normalize_host(host)?, port.map(parse_port).transpose()?))
}

/// Returns the URL of a port and of a host that [`normalize_host`] has returned.
pub fn http_url(host: &str, port: u16) -> String {
    url_like("http://", host, port)
}

/// Returns the URL of a host and a port, like [`http_url`], with the scheme of another URL.
pub fn url_like(url: &str, host: &str, port: u16) -> String {
    let scheme = if is_https(url) { "https" } else { "http" };
    format!("{scheme}://{}:{port}", in_brackets(host))
}

fn in_brackets(host: &str) -> String {
    if host.contains(':') { format!("[{host}]") } else { host.to_owned() }
}
