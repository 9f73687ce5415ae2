//! Checks how a member exits after a fatal fault.

use std::time::Duration;

use super::Member;
use crate::{Figures, Result};

/// Waits until a member has exited by itself, and returns its last line of output: what happened,
/// to what, and the remedy. Any other end than exit code 1 with this one line is a violation.
///
/// # Errors
/// When the member still runs after `limit`.
pub async fn orderly_end(
    member: &mut Member,
    limit: Duration,
    figures: &Figures,
) -> Result<String> {
    let code = member.wait_end(limit).await?;
    let log = member.log();
    let answers = log.lines().filter(|line| line.starts_with("metastore: ")).count();
    let last = log.lines().last().unwrap_or_default();
    let whole = last.starts_with("metastore: ") && last.contains("; ");
    if code != Some(1) || answers != 1 || !whole || log.contains("panicked") {
        let (id, tail) = (member.id, member.log_tail());
        figures.violation(format!("member {id} ended with {code:?}, not in order:\n{tail}"));
    }
    figures.count("orderly ends", 1);
    Ok(last.to_owned())
}
