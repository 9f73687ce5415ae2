//! Decides which web pages may use this node (CORS and protection against DNS rebinding).
//!
//! A page in a browser can send requests to every address that its machine reaches, including
//! loopback addresses. Browsers state the origin of a request in headers that no page can set
//! (Fetch, section 4.6, "forbidden request-header"), and let a page read a response only if the
//! response names the page's origin. Therefore a page of a foreign origin may not write here. It
//! may not open a WebSocket either, because browsers do not restrict those. Programs other than
//! browsers send none of these headers.
//!
//! A browser attaches a Basic password and a client certificate by itself, whichever page has caused
//! the request. So `--cors *` does not cover requests that have either: only a listed origin does.
//!
//! With DNS rebinding, a page points its own host name at the address of this node after it was
//! loaded, and then no longer counts as foreign. A node on a loopback address usually has no other
//! protection, so it answers only requests for host names that it knows.

use std::{net::ToSocketAddrs as _, sync::Arc};

use axum::{
    extract::Request,
    http::{
        HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Version,
        header::{
            ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
            ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS,
            ACCESS_CONTROL_REQUEST_HEADERS, HOST, ORIGIN, UPGRADE, VARY,
        },
        uri::Authority,
    },
    response::{IntoResponse as _, Response},
};

use super::{
    refusal::{Refusal, excerpt},
    target::is_decimal,
};
use crate::{
    api::auth::Credentials,
    config::{Config, Web},
    net::identity::TlsIdentity,
};

const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// Headers of the response to a preflight request, as in etcd (`addCORSHeader`,
/// server/embed/serve.go).
const METHODS: HeaderValue = HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE");
const HEADERS: HeaderValue = HeaderValue::from_static("accept, content-type, authorization");

/// Allowed headers for pages that request conditional headers, which etcd doesn't have.
const HEADERS_WITH_CONDITIONS: HeaderValue =
    HeaderValue::from_static("accept, content-type, authorization, if-match, if-none-match");

/// Decides which web pages may use a node. Clones share their rules.
#[derive(Debug, Clone, Default)]
pub struct Access(Arc<Rules>);

#[derive(Debug, Default)]
struct Rules {
    any_origin: bool,
    origins: Vec<String>,
    /// Host names under which the node answers, besides addresses and `localhost`; `None` for every
    /// name.
    names: Option<Vec<String>>,
}

/// Result of the check for a request that is allowed.
pub(in crate::api) enum Passed {
    /// The request proceeds. Its response gets these headers for the page that sent it.
    On(Option<Allowed>),
    /// The request is a preflight, and this is its complete response: the page may send the
    /// announced request.
    Preflight(Response),
}

/// CORS headers that let a page read a response.
#[derive(Debug, Clone)]
pub(in crate::api) struct Allowed {
    origin: HeaderValue,
    headers: HeaderValue,
}

impl Access {
    /// Returns the rules for the listener of a node at this host.
    pub fn new(config: &Config, listener: &str) -> Self {
        let origins = config.web.origins.clone();
        Self(Arc::new(Rules {
            any_origin: origins.iter().any(|origin| origin == Web::ANY_ORIGIN),
            origins,
            names: is_loopback(listener).then(|| names(config, listener)),
        }))
    }

    /// Checks a request against the rules for the page that sent it.
    ///
    /// # Errors
    /// The refusal to send if the host name is unknown or the page may not do this.
    pub(in crate::api) fn check(&self, request: &Request) -> Result<Passed, Refusal> {
        let headers = request.headers();
        let authority = authority(request);
        // Only plain HTTP/1 needs the check. Without TLS, browsers do not speak HTTP/2. With TLS,
        // they compare the certificate with the page's host name.
        if let Some(names) = &self.0.names
            && request.extensions().get::<TlsIdentity>().is_none()
            && request.version() < Version::HTTP_2
            && let Some(authority) = authority
            && !is_known(host(authority), names)
        {
            return Err(misdirected(host(authority)));
        }
        let is_foreign = is_foreign(headers, authority);
        let borrows_credentials = is_foreign && has_ambient_credentials(request);
        let allowed =
            self.allowed(headers, borrows_credentials && !mutant!(WildcardCoversCredentials));
        if is_foreign && allowed.is_none() && !is_harmless(request) {
            return Err(foreign(headers));
        }
        Ok(match allowed {
            Some(allowed) if request.method() == Method::OPTIONS => {
                Passed::Preflight(allowed.describe(StatusCode::OK.into_response()))
            }
            allowed => Passed::On(allowed),
        })
    }

    /// Returns the CORS headers for a page that `--cors` allows.
    fn allowed(&self, headers: &HeaderMap, must_be_listed: bool) -> Option<Allowed> {
        let origin = if self.0.any_origin && !must_be_listed {
            HeaderValue::from_static(Web::ANY_ORIGIN)
        } else {
            let is_listed = |origin: &&HeaderValue| {
                self.0.origins.iter().any(|listed| listed.as_bytes() == origin.as_bytes())
            };
            headers.get(ORIGIN).filter(is_listed)?.clone()
        };
        let asked = headers.get(ACCESS_CONTROL_REQUEST_HEADERS);
        let has_conditions = asked.is_some_and(|asked| {
            asked.to_str().is_ok_and(|names| names.to_ascii_lowercase().contains("if-"))
        });
        let headers = if has_conditions { HEADERS_WITH_CONDITIONS } else { HEADERS };
        Some(Allowed { origin, headers })
    }
}

impl Allowed {
    /// Returns the response with these headers added.
    pub(in crate::api) fn describe(self, mut answer: Response) -> Response {
        let headers = answer.headers_mut();
        if self.origin != Web::ANY_ORIGIN {
            headers.append(VARY, HeaderValue::from_name(ORIGIN));
        }
        headers.insert(ACCESS_CONTROL_ALLOW_METHODS, METHODS);
        headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, self.origin);
        headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, self.headers);
        // Revisions and entity tags are sent in headers.
        headers.insert(ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("*"));
        answer
    }
}

/// Returns whether a host has only addresses that its own machine can reach. Returns `false`
/// for a name that can't be resolved, because the node can't listen on it.
fn is_loopback(listener: &str) -> bool {
    let addresses = (listener, 0).to_socket_addrs();
    addresses.is_ok_and(|mut addresses| addresses.all(|address| address.ip().is_loopback()))
}

/// Returns the host names in the node's configuration, and that of the listener.
fn names(config: &Config, listener: &str) -> Vec<String> {
    let urls = [config.advertise_client_url.as_str(), config.peer_url()];
    let hosts = urls.iter().filter_map(|url| Some(host(url.split_once("://")?.1).to_owned()));
    hosts.chain([listener.to_owned()]).collect()
}

/// Returns the authority that a request is for, or `None` if it names none. Browsers always name
/// one. HTTP/1 has it in the `Host` header, HTTP/2 in the request target.
fn authority(request: &Request) -> Option<&str> {
    match request.headers().get(HOST) {
        // A host that is not text can't match a known name.
        Some(host) => Some(host.to_str().unwrap_or("?")),
        None => request.uri().authority().map(Authority::as_str),
    }
}

/// Returns an authority without its port.
fn host(authority: &str) -> &str {
    match authority.rsplit_once(':') {
        // The last colon may also be part of an IPv6 address.
        Some((host, port)) if !port.ends_with(']') => host,
        _ => authority,
    }
}

/// Returns whether a host is safe from DNS rebinding, because a stranger can't point it at this
/// node. Such hosts are addresses, `localhost` and its subdomains (RFC 6761, section 6.3), names
/// below `internal`, which is for private use and which containers use for their host, and the
/// names in `names`.
fn is_known(host: &str, names: &[String]) -> bool {
    let host = host.strip_suffix('.').unwrap_or(host);
    let last = host.rsplit('.').next().unwrap_or(host);
    // Browsers treat a host that ends in a number as an address (URL, section 3.5), such as 127.1.
    let is_address = host.starts_with('[') || is_number(last);
    is_address
        || host.is_empty()
        || last.eq_ignore_ascii_case("localhost")
        || last.eq_ignore_ascii_case("internal")
        || names.iter().any(|name| name.eq_ignore_ascii_case(host))
}

fn is_number(label: &str) -> bool {
    let hexadecimal = label.strip_prefix("0x").or_else(|| label.strip_prefix("0X"));
    match hexadecimal {
        Some(digits) => digits.bytes().all(|byte| byte.is_ascii_hexdigit()),
        None => is_decimal(label.as_bytes()),
    }
}

/// Returns whether a request comes from a page of another origin. Current browsers state this
/// directly. Older ones only name the origin, which is then compared with the host.
fn is_foreign(headers: &HeaderMap, authority: Option<&str>) -> bool {
    if let Some(site) = headers.get(SEC_FETCH_SITE) {
        return site != "same-origin" && site != "none";
    }
    let Some(origin) = headers.get(ORIGIN) else { return false };
    let page = origin.to_str().ok().and_then(|origin| Some(origin.split_once("://")?.1));
    !page.zip(authority).is_some_and(|(page, own)| page.eq_ignore_ascii_case(own))
}

/// Returns whether a request has credentials that a browser may have attached by itself.
fn has_ambient_credentials(request: &Request) -> bool {
    let identity = request.extensions().get::<TlsIdentity>();
    let credentials = Credentials::of_request(request.headers(), request.extensions());
    identity.is_some_and(|identity| identity.has_certificate)
        || matches!(credentials, Credentials::Password { .. })
}

/// Returns whether a request changes nothing and gives its page nothing to read.
fn is_harmless(request: &Request) -> bool {
    matches!(*request.method(), Method::GET | Method::HEAD)
        && !request.headers().contains_key(UPGRADE)
}

fn foreign(headers: &HeaderMap) -> Refusal {
    let origin = headers.get(ORIGIN).map_or("another site".into(), |origin| {
        excerpt(&String::from_utf8_lossy(origin.as_bytes()))
    });
    Refusal::new(
        StatusCode::FORBIDDEN,
        "foreign_origin",
        format!(
            "requests from web pages of {origin} are not allowed; to allow them, start the node \
             with --cors and that page's origin"
        ),
    )
}

fn misdirected(host: &str) -> Refusal {
    let host = excerpt(host);
    Refusal::new(
        StatusCode::MISDIRECTED_REQUEST,
        "unknown_host",
        format!(
            "unknown host {host:?}: this node listens on a loopback address; use localhost, or \
             start the node with --advertise-client-url http://{host}:PORT"
        ),
    )
}

#[cfg(test)]
mod tests {
    use axum::body::Body;

    use super::*;

    fn access(origins: &[&str], names: Option<&[&str]>) -> Access {
        let owned = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect();
        Access(Arc::new(Rules {
            any_origin: origins.contains(&"*"),
            origins: owned(origins),
            names: names.map(owned),
        }))
    }

    /// Returns the origin that a request is allowed, or the status that it is refused with.
    fn check(
        access: &Access,
        method: Method,
        headers: &[(&str, &str)],
    ) -> Result<Option<String>, u16> {
        let mut request = Request::builder().method(method).uri("/a");
        for (name, value) in headers {
            request = request.header(*name, value.as_bytes());
        }
        let passed = access.check(&request.body(Body::empty()).expect("a request"));
        match passed.map_err(|refusal| refusal.status().as_u16())? {
            Passed::On(allowed) => Ok(allowed
                .map(|allowed| allowed.origin.to_str().expect("an origin is text").to_owned())),
            Passed::Preflight(answer) => {
                let origin = &answer.headers()[ACCESS_CONTROL_ALLOW_ORIGIN];
                Ok(Some(format!("preflight {}", origin.to_str().expect("text"))))
            }
        }
    }

    #[test]
    fn cross_origin_pages_may_read_but_not_write() {
        let access = access(&[], None);
        let own = ("host", "store.example:1");
        for (header, is_foreign) in [
            (("origin", "http://evil.example"), true),
            (("origin", "null"), true),
            (("origin", "http://store.example:2"), true),
            (("origin", "http://store.example:1"), false),
            (("origin", "https://STORE.example:1"), false),
            (("sec-fetch-site", "cross-site"), true),
            (("sec-fetch-site", "same-site"), true),
            (("sec-fetch-site", "same-origin"), false),
            (("sec-fetch-site", "none"), false),
            (("accept", "*/*"), false),
        ] {
            let headers = [own, header];
            for method in [Method::POST, Method::PUT, Method::DELETE, Method::OPTIONS] {
                let expected = if is_foreign { Err(403) } else { Ok(None) };
                assert_eq!(check(&access, method, &headers), expected, "{header:?}");
            }
            assert_eq!(check(&access, Method::GET, &headers), Ok(None), "{header:?}");
            let upgrade = [own, header, ("upgrade", "websocket")];
            let expected = if is_foreign { Err(403) } else { Ok(None) };
            assert_eq!(check(&access, Method::GET, &upgrade), expected, "{header:?}");
        }
        // A proxy may change the host, but it keeps the headers that the browser set.
        let proxied =
            [("host", "inner:1"), ("origin", "http://ui"), ("sec-fetch-site", "same-origin")];
        assert_eq!(check(&access, Method::PUT, &proxied), Ok(None));
    }

    #[test]
    fn listed_origins_may_write() {
        let listed = access(&["http://app:3000"], None);
        let from = |origin| [("host", "a"), ("origin", origin), ("sec-fetch-site", "cross-site")];
        let app = from("http://app:3000");
        assert_eq!(check(&listed, Method::POST, &app), Ok(Some("http://app:3000".into())));
        assert_eq!(
            check(&listed, Method::OPTIONS, &app),
            Ok(Some("preflight http://app:3000".into()))
        );
        assert_eq!(check(&listed, Method::POST, &from("http://app")), Err(403));
        assert_eq!(check(&listed, Method::OPTIONS, &[("host", "a")]), Ok(None));
        let any = access(&["*"], None);
        assert_eq!(check(&any, Method::POST, &from("null")), Ok(Some("*".into())));
        assert_eq!(check(&any, Method::OPTIONS, &[]), Ok(Some("preflight *".into())));
    }

    #[test]
    fn a_loopback_listener_accepts_only_known_host_names() {
        let access = access(&[], Some(&["store1"]));
        for host in [
            "127.0.0.1:12380",
            "127.1",
            "0x7f.1:1",
            "192.168.0.1",
            "[::1]:12380",
            "[::1]",
            "localhost",
            "LOCALHOST:1",
            "localhost.:1",
            "metastore.localhost",
            "Store1:5",
            "",
        ] {
            assert_eq!(check(&access, Method::GET, &[("host", host)]), Ok(None), "{host}");
        }
        assert_eq!(check(&access, Method::GET, &[]), Ok(None), "HTTP/1.0 has no hosts");
        for host in [
            "evil.example",
            "evil.example:12380",
            "127.0.0.1.evil.example",
            "localhost.evil.example",
            "notlocalhost",
            "store1.evil",
            "store2",
            "é",
            "0xyz",
        ] {
            for method in [Method::GET, Method::HEAD, Method::PUT, Method::OPTIONS] {
                assert_eq!(check(&access, method, &[("host", host)]), Err(421), "{host}");
            }
        }
    }
}
