//! HTTP headers with which members identify themselves, and report their protocols and durable
//! state.

use std::time::Duration;

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use reqwest::RequestBuilder;

use crate::{
    config::{is_unspecified, split_url, url_like},
    net::identity::Origin,
    proto::{Identity, LogPosition},
    raftlog::DurableState,
    version::{PROTOCOL, Versions},
};

/// Protocols that the sender supports, on requests and answers.
pub(super) const SPEAKS: &str = "x-metastore-protocol";

/// Cluster id of the sender. A refusal has the cluster id of the refusing member.
pub(super) const CLUSTER: &str = "x-metastore-cluster";
/// Member id of the sender.
pub(super) const FROM: &str = "x-metastore-from";
/// Incarnation of the sender.
const INCARNATION: &str = "x-metastore-incarnation";
/// Member id of the intended receiver.
const TO: &str = "x-metastore-to";
/// Peer URLs that the sender announces, one in each header of this name. Optional. Members of
/// earlier versions send and read only one.
const URL: &str = "x-metastore-url";
/// Peer URL at which the sender opens a stream. Members of earlier versions do not send this header.
pub(super) const TO_URL: &str = "x-metastore-to-url";
/// Incarnations that the sender of a stream has heard of.
pub(super) const LINEAGE: &str = "x-metastore-lineage";

/// Durable state of the sender: term, vote, and index and term of the last entry. On a refusal
/// because of an older copy, the newer state that the receiver is known to have had. Members of
/// earlier versions do not send this header.
const DURABLE_STATE: &str = "x-metastore-promises";

/// Milliseconds without data after which the sender of the header ends a stream, on its request and
/// its answer. Members of earlier versions do not send this header.
pub(super) const SILENCE: &str = "x-metastore-silence-ms";

/// Maximum length of a peer URL in a header, in bytes.
pub(super) const MAX_URL_BYTES: usize = 1024;

/// Protocols of members that send no protocol header.
const UNSAID: Versions = Versions::new(1, 1);

/// Two members that have no protocol in common.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct IncompatiblePeers {
    /// Protocols of the other member, as in its header.
    theirs: String,
    /// Whether this member is the one that must be upgraded.
    theirs_is_newer: bool,
}

impl IncompatiblePeers {
    /// Returns an error message that says which member must be upgraded. `this` and `other` are the
    /// names of the two members from the reader's point of view.
    pub(super) fn complaint(&self, this: &str, other: &str) -> String {
        let (theirs, older) = (&self.theirs, if self.theirs_is_newer { this } else { other });
        format!("{other} speaks protocol {theirs}, {this} speaks {PROTOCOL}: upgrade {older}")
    }
}

/// Returns the headers of every request.
pub(super) fn said_always() -> HeaderMap {
    HeaderMap::from_iter([(HeaderName::from_static(SPEAKS), spoken())])
}

/// Returns the value of the protocol header.
pub(super) fn spoken() -> HeaderValue {
    HeaderValue::try_from(PROTOCOL.to_string()).expect("digits are legal in a header")
}

/// Returns the protocols that the sender of these headers supports.
///
/// # Errors
/// Fails if this member supports none of them.
pub(super) fn speaks(headers: &HeaderMap) -> Result<Versions, IncompatiblePeers> {
    let Some(value) = headers.get(SPEAKS) else { return check(UNSAID, UNSAID.to_string()) };
    let text = value.to_str().unwrap_or_default();
    // An unknown syntax can only come from a newer version.
    let unheard = || IncompatiblePeers { theirs: format!("{value:?}"), theirs_is_newer: true };
    check(Versions::parse(text).ok_or_else(unheard)?, text.to_owned())
}

fn check(theirs: Versions, text: String) -> Result<Versions, IncompatiblePeers> {
    let theirs_is_newer = theirs.oldest() > PROTOCOL.newest();
    let common = theirs.common(PROTOCOL);
    common.map(|_| theirs).ok_or(IncompatiblePeers { theirs: text, theirs_is_newer })
}

/// Sender and intended receiver of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Caller {
    pub(super) cluster_id: u64,
    pub(super) from: u64,
    pub(super) incarnation: u64,
    pub(super) to: u64,
    pub(super) url: Option<String>,
    pub(super) durable_state: Option<DurableState>,
}

impl Caller {
    /// Parses the headers. The error names the missing or malformed one.
    pub(super) fn parse(headers: &HeaderMap) -> Result<Self, String> {
        Ok(Self {
            cluster_id: number(headers, CLUSTER)?,
            from: number(headers, FROM)?,
            incarnation: number(headers, INCARNATION)?,
            to: number(headers, TO)?,
            url: urls(headers).next(),
            durable_state: durable_state(headers)?,
        })
    }
}

/// Returns the peer URLs that the sender announces.
fn urls(headers: &HeaderMap) -> impl Iterator<Item = String> {
    headers.get_all(URL).into_iter().filter_map(url)
}

/// Returns the peer URLs that the sender announces. A sender that listens on all its addresses cannot
/// know which of them the receiver reaches, so such a URL gets the address that it calls from.
pub(super) fn urls_seen_from(
    headers: &HeaderMap,
    origin: Option<&Origin>,
) -> impl Iterator<Item = String> {
    urls(headers).map(move |url| match (split_url(&url), origin) {
        ((host, Some(port)), Some(Origin(from))) if is_unspecified(host) => {
            url_like(&url, &from.ip().to_canonical().to_string(), port)
        }
        _ => url,
    })
}

/// Returns the lineage that the sender of a stream presents.
pub(super) fn lineage(headers: &HeaderMap) -> Option<&str> {
    headers.get(LINEAGE)?.to_str().ok()
}

/// Returns the peer URL at which the sender has reached the receiver, if the headers say so.
pub(super) fn to_url(headers: &HeaderMap) -> Option<String> {
    url(headers.get(TO_URL)?)
}

fn url(value: &HeaderValue) -> Option<String> {
    let url = value.to_str().ok().filter(|url| url.len() <= MAX_URL_BYTES)?;
    let (scheme, _) = url.split_once("://")?;
    matches!(scheme, "http" | "https" | "unix" | "unixs").then(|| url.to_owned())
}

/// Returns how long the other end of a stream waits for data, if the headers say so.
pub(super) fn silence(headers: &HeaderMap) -> Option<Duration> {
    number(headers, SILENCE).ok().map(Duration::from_millis)
}

/// Returns the durable state from the headers, if there is one.
pub(super) fn durable_state(headers: &HeaderMap) -> Result<Option<DurableState>, String> {
    let Some(value) = headers.get(DURABLE_STATE) else { return Ok(None) };
    let parse = |text: &str| {
        let numbers = text.split(' ').map(|number| number.parse().ok());
        let numbers: Vec<u64> = numbers.collect::<Option<_>>()?;
        let [term, vote, index, last_term] = *numbers.first_chunk()?;
        let last = LogPosition { index, term: last_term };
        (numbers.len() == 4).then_some(DurableState { term, vote, last })
    };
    let durable_state = value.to_str().ok().and_then(parse);
    durable_state.map(Some).ok_or_else(|| format!("the header {DURABLE_STATE} is not four numbers"))
}

/// Returns the name and the value of the header with the durable state.
pub(super) fn durable_state_header(durable_state: &DurableState) -> (&'static str, String) {
    let DurableState { term, vote, last } = durable_state;
    (DURABLE_STATE, format!("{term} {vote} {} {}", last.index, last.term))
}

/// Returns the value of a header with a positive decimal number.
pub(super) fn number(headers: &HeaderMap, name: &str) -> Result<u64, String> {
    let value = headers.get(name).ok_or_else(|| format!("the header {name} is missing"))?;
    value
        .to_str()
        .ok()
        .filter(|text| text.bytes().all(|byte| byte.is_ascii_digit()))
        .and_then(|text| text.parse().ok())
        .filter(|number| *number > 0)
        .ok_or_else(|| format!("the header {name} is not a positive number"))
}

/// Adds the headers that identify the sender and the intended receiver.
pub(super) fn identify(request: RequestBuilder, identity: &Identity, to: u64) -> RequestBuilder {
    request
        .header(CLUSTER, identity.cluster_id)
        .header(FROM, identity.member_id)
        .header(INCARNATION, identity.incarnation)
        .header(TO, to)
}

/// Adds the header with the sender's durable state.
pub(super) fn with_durable_state(
    request: RequestBuilder,
    durable_state: &DurableState,
) -> RequestBuilder {
    let (name, value) = durable_state_header(durable_state);
    request.header(name, value)
}

/// Adds the headers with the peer URLs that the sender announces.
pub(super) fn with_urls(request: RequestBuilder, urls: Vec<String>) -> RequestBuilder {
    urls.into_iter().fold(request, |request, url| request.header(URL, url))
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    fn complete() -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in [(CLUSTER, "7"), (FROM, "1"), (INCARNATION, "9"), (TO, "2")] {
            headers.insert(name, HeaderValue::from_static(value));
        }
        headers
    }

    #[test]
    fn a_url_for_all_addresses_gets_the_one_that_the_sender_calls_from() {
        let announced = ["http://name:1", "http://0.0.0.0:2", "https://[::]:3"];
        let entry = |url| (HeaderName::from_static(URL), HeaderValue::from_static(url));
        let headers = HeaderMap::from_iter(announced.map(entry));
        for (from, host) in [("[::ffff:127.0.0.9]:7", "127.0.0.9"), ("[::1]:7", "[::1]")] {
            let origin = Origin(from.parse().expect("an address"));
            assert_eq!(
                Vec::from_iter(urls_seen_from(&headers, Some(&origin))),
                [announced[0], &format!("http://{host}:2"), &format!("https://{host}:3")]
            );
        }
    }

    #[test]
    fn a_missing_protocol_header_means_the_first_protocol() {
        let mut headers = HeaderMap::new();
        assert_eq!(speaks(&headers), Ok(UNSAID));
        headers.insert(SPEAKS, spoken());
        assert_eq!(speaks(&headers), Ok(PROTOCOL));
        headers.insert(SPEAKS, HeaderValue::from_static("1-4000000000"));
        assert_eq!(speaks(&headers), Ok(Versions::new(1, 4_000_000_000)));
    }

    #[test]
    fn a_protocol_mismatch_names_both_versions_and_the_member_to_upgrade() {
        let mut headers = HeaderMap::new();
        let newer = PROTOCOL.newest() + 1;
        for (text, older) in [
            (newer.to_string(), "here"),
            (format!("{newer}-{}", newer + 1), "here"),
            ("0".to_owned(), "there"),
            ("many".to_owned(), "here"),
        ] {
            headers.insert(SPEAKS, HeaderValue::try_from(&text).expect("legal"));
            let complaint = speaks(&headers).expect_err(&text).complaint("here", "there");
            assert!(complaint.contains(&text), "{complaint}");
            assert!(complaint.contains(&format!("here speaks {PROTOCOL}: ")), "{complaint}");
            assert!(complaint.ends_with(&format!(": upgrade {older}")), "{complaint}");
        }
    }

    #[test]
    fn each_header_is_required_and_must_be_a_positive_number() {
        let caller = Caller {
            cluster_id: 7,
            from: 1,
            incarnation: 9,
            to: 2,
            url: None,
            durable_state: None,
        };
        assert_eq!(Caller::parse(&complete()), Ok(caller));
        for name in [CLUSTER, FROM, INCARNATION, TO] {
            let mut headers = complete();
            headers.remove(name);
            assert!(Caller::parse(&headers).is_err_and(|why| why.contains(name)));
            for bad in ["", "0", "-1", "+1", "x", "99999999999999999999", "\u{e9}"] {
                let value = HeaderValue::from_bytes(bad.as_bytes()).expect("a legal header value");
                headers.insert(name, value);
                assert!(Caller::parse(&headers).is_err_and(|why| why.contains(name)), "{bad:?}");
            }
        }
    }

    #[test]
    fn a_url_is_taken_only_when_it_looks_like_one() {
        let mut headers = complete();
        headers.insert(URL, HeaderValue::from_static("http://127.0.0.1:1"));
        let url = Caller::parse(&headers).expect("complete headers").url;
        assert_eq!(url.as_deref(), Some("http://127.0.0.1:1"));
        headers.insert(URL, HeaderValue::from_static("https://a:1"));
        assert!(Caller::parse(&headers).expect("complete headers").url.is_some());
        headers.insert(URL, HeaderValue::from_static("file:///etc/passwd"));
        assert_eq!(Caller::parse(&headers).expect("complete headers").url, None);
    }

    #[test]
    fn the_durable_state_header_is_four_numbers_or_absent() {
        let said = DurableState { term: 7, vote: 0, last: LogPosition { index: 41, term: 6 } };
        let (name, value) = durable_state_header(&said);
        let mut headers = complete();
        headers.insert(name, HeaderValue::from_str(&value).expect("a legal header value"));
        assert_eq!(Caller::parse(&headers).expect("complete headers").durable_state, Some(said));
        for bad in ["", "7 0 41", "7 0 41 6 1", "7 0 41 x", "7  41 6", "-7 0 41 6"] {
            headers.insert(name, HeaderValue::from_static(bad));
            assert!(Caller::parse(&headers).is_err_and(|why| why.contains(name)), "{bad:?}");
        }
    }
}
