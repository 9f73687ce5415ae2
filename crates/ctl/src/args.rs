//! Options and operands that several commands share.

use std::{any::TypeId, ffi::OsString, os::unix::ffi::OsStringExt as _, time::Duration};

use bytes::Bytes;
use metastore_client::time::Time;

use crate::{
    client::Client,
    error::{Error, Result},
    output::Format,
    quantity::{parse_count, parse_duration},
};

/// Longest lease that servers grant, in seconds.
const MAX_TTL: i64 = 9_000_000_000;

/// Member that is asked if no option or variable names one.
pub const DEFAULT_ENDPOINT: &str = "http://127.0.0.1:12380";

/// Option by which every command names its cluster.
#[derive(Debug, Clone, clap::Args)]
pub struct ClusterOption {
    /// Client URLs of members, separated by commas; the next one is asked when one is down.
    #[arg(long, env = "METASTORE_ENDPOINTS", hide_env = true, value_name = "URLS")]
    #[arg(alias = "endpoint", value_delimiter = ',', default_value = DEFAULT_ENDPOINT)]
    endpoints: Vec<String>,
}

impl ClusterOption {
    /// Returns the URLs, which commas or white space separate.
    pub fn urls(&self) -> Vec<String> {
        self.endpoints.iter().flat_map(|urls| urls.split_whitespace()).map(str::to_owned).collect()
    }
}

/// Option by which every command chooses its format. `-w` is etcdctl's name for it.
#[derive(Debug, Clone, Copy, clap::Args)]
pub struct FormatOption {
    /// Format of the output: text, or json with one object a line.
    #[arg(short, long, env = "METASTORE_OUTPUT", hide_env = true, value_name = "FORMAT")]
    #[arg(short_alias = 'w', alias = "write-out")]
    #[arg(value_enum, hide_possible_values = true, default_value = "text")]
    pub output: Format,
}

/// Options of every client command.
#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "Client")]
pub struct Options {
    /// Cluster to ask.
    #[command(flatten)]
    pub cluster: ClusterOption,

    /// Format of the output.
    #[command(flatten)]
    pub format: FormatOption,

    /// Time to wait for the answer to each request.
    #[arg(long, env = "METASTORE_TIMEOUT", hide_env = true, value_name = "DURATION")]
    #[arg(default_value = "10s", value_parser = timeout)]
    pub timeout: Duration,
}

/// Options of the commands that read keys.
#[derive(Debug, Clone, Copy, clap::Args)]
pub struct ViewOptions {
    /// Read the keys as they were at this revision.
    #[arg(long, value_name = "REVISION", value_parser = revision)]
    rev: Option<i64>,

    /// Read the keys as they were at this time, like 10m (ago) or "2026-01-31 14:05".
    #[arg(long, value_name = "TIME", value_parser = Time::parse, conflicts_with = "rev")]
    at: Option<Time>,

    /// Read the member's own data, which works without a majority but may be out of date.
    #[arg(long)]
    stale: bool,
}

impl ViewOptions {
    /// Returns the view that the options name.
    pub async fn resolve(self, client: &mut Client) -> Result<View> {
        let rev = match self.at {
            Some(time) => Some(client.revision_at(time, self.stale).await?),
            None => self.rev,
        };
        Ok(View { rev, stale: self.stale })
    }
}

/// State of the store that a read shows.
#[derive(Debug, Clone, Copy, Default)]
pub struct View {
    /// Revision to read at; `None` for the newest.
    pub rev: Option<i64>,
    /// Whether the member's own data will do.
    pub stale: bool,
}

/// Operand whose every byte counts: a key, a prefix or a value.
#[derive(Debug, Clone, Default)]
pub struct Raw(pub Bytes);

impl From<OsString> for Raw {
    fn from(operand: OsString) -> Self {
        Self(operand.into_vec().into())
    }
}

impl Raw {
    /// Returns the operand as a key, which cannot be empty.
    pub(crate) fn key(&self) -> Result<Bytes> {
        if self.0.is_empty() {
            return Err(Error::usage("the key is empty", "name a key"));
        }
        Ok(self.0.clone())
    }
}

/// Returns the prefix of a command that changes keys. An empty one is usually a shell variable
/// that was not set, so it needs `--all`.
pub fn guarded_prefix(prefix: Option<Raw>, all: bool) -> Result<Bytes> {
    let Raw(prefix) = prefix.unwrap_or_default();
    match (prefix.is_empty(), all) {
        (true, false) => {
            Err(Error::usage("an empty prefix selects every key", "add --all if you mean that"))
        }
        (false, true) => Err(Error::usage("--all selects every key", "leave it or the prefix out")),
        _ => Ok(prefix),
    }
}

/// Returns whether a command's operands are data, which must reach it with their quotes and white
/// space.
pub fn takes_raw_operands(command: &clap::Command) -> bool {
    command.get_positionals().any(|arg| arg.get_value_parser().type_id() == TypeId::of::<Raw>())
}

fn timeout(text: &str) -> Result<Duration, String> {
    let is_sane = |time: &Duration| !time.is_zero() && time.as_secs() <= 24 * 3600;
    Some(parse_duration(text)?).filter(is_sane).ok_or_else(|| "write 1ms to 24h".into())
}

/// Parses a revision. Refuses 0, which servers read as the newest one.
pub fn revision(text: &str) -> Result<i64, String> {
    let revision = parse_count(text).ok().filter(|revision| *revision > 0);
    revision.ok_or_else(|| "write a revision, 1 or higher".into())
}

/// Parses the time of a lease into seconds. A bare number is seconds, as in both APIs.
pub fn ttl(text: &str) -> Result<i64, String> {
    let seconds = match text.trim().parse() {
        Ok(seconds) => Some(seconds),
        Err(_) => parse_duration(text)?.as_millis().div_ceil(1000).try_into().ok(),
    };
    let seconds = seconds.filter(|seconds| (1..=MAX_TTL).contains(seconds));
    seconds.ok_or_else(|| format!("write 1s to {MAX_TTL}s"))
}

/// Parses the id of a lease: decimal, or hexadecimal after `0x`.
pub fn lease_id(text: &str) -> Result<i64, String> {
    let id = match text.trim().to_ascii_lowercase().strip_prefix("0x") {
        Some(digits) => i64::from_str_radix(digits, 16),
        None => text.trim().parse(),
    };
    let id = id.ok().filter(|id| *id != 0);
    id.ok_or_else(|| "write the id in decimal, or put 0x before an id from etcdctl".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_read_as_typed() {
        assert_eq!(["60", "1 MIN", "59.5s"].map(ttl), [Ok(60), Ok(60), Ok(60)]);
        assert_eq!(["255", "0XfF"].map(lease_id), [Ok(255), Ok(255)]);
        for wrong in ["0", "", "ff", "99999999999999999999"] {
            assert!(ttl(wrong).is_err() && revision(wrong).is_err(), "{wrong}");
            assert!(lease_id(wrong).is_err() && timeout(wrong).is_err(), "{wrong}");
        }
    }
}
