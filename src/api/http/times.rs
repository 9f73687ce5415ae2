//! Times in requests, and stamps in responses.

use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use metastore_client::time::{Time, utc};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use serde::{Serialize, Serializer, ser::SerializeMap as _};

use super::{
    Api,
    refusal::{Refusal, excerpt},
};
use crate::{
    api::stamps,
    machine::View,
    proto::{Stamp, TimedRevision},
    storage::rocks::RocksEngine,
};

/// Time of the key's last change.
const TIME: HeaderName = HeaderName::from_static("x-metastore-time");
/// User who made that change, percent-encoded.
const USER: HeaderName = HeaderName::from_static("x-metastore-user");
/// Cause of that change, unless it was a request.
const CAUSE: HeaderName = HeaderName::from_static("x-metastore-cause");

/// Characters of a user's name that a header could not carry, or would change.
const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'%').add(b',').add(b'"');

/// State of the store that a request names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Past {
    Revision(i64),
    Time(Time),
}

/// Parses the time in the option or field `name`.
pub(super) fn parse(name: &str, text: &str) -> Result<Time, Refusal> {
    Time::parse_remote(text).map_err(|why| {
        Refusal::bad_request("invalid_time", format!("{name} is {:?}: {why}", excerpt(text)))
    })
}

/// Returns the revision that a request names, if it names one.
pub(super) async fn resolve(
    api: &Api,
    view: &View<RocksEngine>,
    past: Option<Past>,
) -> Result<Option<i64>, Refusal> {
    match past {
        None => Ok(None),
        Some(Past::Revision(revision)) => Ok(Some(revision)),
        // Boxed, so that it does not enlarge the future of every read.
        Some(Past::Time(time)) => Box::pin(revision_at(api, view, time)).await.map(Some),
    }
}

/// Returns the last revision up to a time.
pub(super) async fn revision_at(
    api: &Api,
    view: &View<RocksEngine>,
    time: Time,
) -> Result<i64, Refusal> {
    let view = view.clone();
    let found = api.read_aside(move || stamps::revision_at(&view, time)).await?;
    let future = |why| Refusal::bad_request("future_time", format!("{why}; name an earlier one"));
    let message = match found.map_err(future)? {
        TimedRevision { revision: 0, earliest_ms: 0, .. } => {
            "no revision in the history has a time yet; name a revision".to_owned()
        }
        TimedRevision { revision: 0, earliest_ms, .. } => {
            format!("the history has no times before {}; name a later one", utc(earliest_ms))
        }
        TimedRevision { revision, .. } => return Ok(revision.cast_signed()),
    };
    Err(Refusal::new(StatusCode::GONE, "compacted", message))
}

/// Adds a stamp to the headers of a key.
pub(super) fn add_headers(headers: &mut HeaderMap, stamp: &Stamp) {
    let user = stamp.user().map(|user| utf8_percent_encode(user, ESCAPED).to_string());
    let cause = stamp.cause_name().map(str::to_owned);
    for (name, text) in [(TIME, Some(utc(stamp.time_ms))), (USER, user), (CAUSE, cause)] {
        // All three are visible ASCII.
        if let Some(Ok(value)) = text.map(HeaderValue::try_from) {
            headers.insert(name, value);
        }
    }
}

/// JSON object with the fields of a stamp behind its own.
#[derive(Serialize)]
pub(super) struct Stamped<'a, T> {
    #[serde(flatten)]
    pub object: T,
    #[serde(flatten)]
    pub stamp: Option<StampFields<'a>>,
}

/// Stamp, serialized as the fields `time`, `user` and `cause`.
pub(super) struct StampFields<'a>(pub &'a Stamp);

impl Serialize for StampFields<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("time", &utc(self.0.time_ms))?;
        if let Some(user) = self.0.user() {
            map.serialize_entry("user", user)?;
        }
        if let Some(cause) = self.0.cause_name() {
            map.serialize_entry("cause", cause)?;
        }
        map.end()
    }
}
