//! Turns times into revisions, and shows stamps.

use metastore_client::time::{Moment, Time, local, utc};
use metastore_proto::{Stamp, TimedRevision};
use serde_json::Value;

use crate::{
    args::View,
    client::{Client, Mode},
    error::{Error, Result},
    output::{note, word},
    scan::Span,
};

impl Client {
    /// Asks for the last revision up to a time. The history may not reach back so far.
    pub async fn find_time(&mut self, time: Time, stale: bool) -> Result<TimedRevision> {
        let mode = if stale { Mode::Local } else { Mode::Read };
        let found = self.call(mode, "metastore.v1.History/RevisionAt", time.query(stale)).await;
        found.map_err(|error| match error.is_unsupported() {
            true => Error::failed(
                "the server knows no times: it is an etcd, or a metastore of an earlier version",
                "name a revision",
            ),
            false => error,
        })
    }

    /// Returns the last revision up to a time.
    pub async fn revision_at(&mut self, time: Time, stale: bool) -> Result<i64> {
        known_revision(&self.find_time(time, stale).await?)
    }

    /// Returns the revision that a user has named. Says how a time was understood.
    pub async fn revision_of(&mut self, moment: Moment, span: &Span) -> Result<i64> {
        let newest = self.revision(span, View::default()).await?;
        let unclear = |why| Error::usage(why, "write the minutes as min, or all digits");
        match moment.settle(newest).map_err(unclear)? {
            Moment::Revision(revision) | Moment::Either(revision, _) => Ok(revision),
            Moment::Time(time) => {
                let found = self.find_time(time, false).await?;
                let revision = known_revision(&found)?;
                note(&format!("at {} the revision was {revision}", local(found.time_ms)));
                Ok(revision)
            }
        }
    }
}

fn known_revision(found: &TimedRevision) -> Result<i64> {
    match *found {
        TimedRevision { revision: 0, earliest_ms: 0, .. } => {
            Err(Error::failed("no revision in the history has a time yet", "name a revision"))
        }
        TimedRevision { revision: 0, earliest_ms, time_ms } => Err(Error::failed(
            format!("the history has no times as early as {}", local(time_ms)),
            format!("name {} or a later time", local(earliest_ms)),
        )),
        TimedRevision { revision, .. } => Ok(revision.cast_signed()),
    }
}

/// Adds the fields `time`, `user` and `cause` to an object, as in the HTTP API.
pub fn with_stamp(mut object: Value, stamp: Option<&Stamp>) -> Value {
    let Some(stamp) = stamp else { return object };
    object["time"] = utc(stamp.time_ms).into();
    for (name, text) in [("user", stamp.user()), ("cause", stamp.cause_name())] {
        if let Some(text) = text {
            object[name] = text.into();
        }
    }
    object
}

/// Reads the stamp in a line of a list, whose key a user has put or a standby has copied.
pub fn parse_stamp(line: &Value) -> Option<Stamp> {
    let time_ms = Time::parse_remote(line["time"].as_str()?).ok()?.resolve(0);
    let user = line["user"].as_str().unwrap_or_default().to_owned();
    let cause = line["cause"].as_str().unwrap_or_default().to_ascii_uppercase();
    let cause = metastore_proto::stamp::Cause::from_str_name(&cause).unwrap_or_default();
    Some(Stamp { time_ms, user, cause: cause.into(), ..Stamp::default() })
}

/// Returns the time and the author as one word each; `-` where there is none.
pub fn columns(stamp: Option<&Stamp>) -> [String; 2] {
    let Some(stamp) = stamp else { return ["-".into(), "-".into()] };
    let author = match (stamp.cause_name(), stamp.user()) {
        (Some(cause), _) => format!("({cause})"),
        // No name may pass for a cause, or for nobody.
        (None, Some("-")) => "\\x2d".into(),
        (None, Some(user)) => word(user.as_bytes()).replace('(', "\\x28"),
        (None, None) => "-".into(),
    };
    [local(stamp.time_ms), author]
}
