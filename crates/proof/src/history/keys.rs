//! Checks that requests over plain HTTP are linearizable, key by key.

use std::{collections::BTreeMap, time::Duration};

use porcupine_rs::{CheckResult, Model, Operation, check_operations_timeout};

use super::{Answer, Ask, Condition, End, Record};
use crate::Figures;

/// Maximum time for checking a key. The search for a linear order is exponential in the worst case.
/// A key that takes longer counts as a failure.
const SEARCH_LIMIT: Duration = Duration::from_secs(60);

/// Maximum number of operations that a violation shows.
const SHOWN: usize = 60;

/// Checks all requests over plain HTTP. A request of unknown outcome that caused a change may have
/// taken effect at any time after its call. One that caused no change is ignored, because it had no
/// visible effect.
pub fn check(records: &[Record], took_effect: &[Option<u64>], figures: &Figures) {
    let mut by_key: BTreeMap<&str, Vec<Operation<Key>>> = BTreeMap::new();
    for (record, took_effect) in records.iter().zip(took_effect) {
        if let Some((key, operation)) = operation(record, *took_effect) {
            by_key.entry(key).or_default().push(operation);
        }
    }
    let mut explained = 0;
    for (key, operations) in &mut by_key {
        chain(operations);
        match check_operations_timeout(operations, SEARCH_LIMIT) {
            CheckResult::Ok => explained += operations.len() as u64,
            CheckResult::Illegal => figures.violation(format!(
                "the history of {key} is not linearizable:{}",
                tell(operations)
            )),
            CheckResult::Unknown => figures.violation(format!(
                "whether {} operations on {key} are linearizable was not found out in {} s",
                operations.len(),
                SEARCH_LIMIT.as_secs()
            )),
        }
    }
    figures.count("HTTP requests linearizable", explained);
}

/// Result of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Got {
    /// Number of the value and its revision; `None` if the key does not exist.
    Read(Option<(u64, u64)>),
    /// The key was changed at this revision.
    Wrote(u64),
    /// The condition did not hold.
    Failed,
    /// There was no key to delete.
    Missing,
}

/// Request on one key.
#[derive(Debug, Clone, Copy)]
enum Wish {
    Get,
    Put(u64, Condition),
    Delete,
}

/// Request and its result.
#[derive(Debug, Clone)]
struct Step {
    wish: Wish,
    got: Got,
    /// Revision of the key's previous change.
    follows: u64,
}

fn operation(record: &Record, took_effect: Option<u64>) -> Option<(&str, Operation<Key>)> {
    let (key, wish) = match &record.ask {
        Ask::HttpGet(key) => (key, Wish::Get),
        Ask::HttpPut { key, value, condition } => (key, Wish::Put(*value, *condition)),
        Ask::HttpDelete(key) => (key, Wish::Delete),
        _ => return None,
    };
    let (ended, got) = match (&record.end, took_effect) {
        (End::Ok(answer), _) => (record.ended, got(wish, answer)),
        (End::Unknown, Some(revision)) => (u64::MAX, Got::Wrote(revision)),
        _ => return None,
    };
    let operation = Operation {
        client_id: None,
        call_time: time(record.called),
        return_time: time(ended),
        op: Step { wish, got, follows: 0 },
        metadata: None,
    };
    Some((key, operation))
}

fn got(wish: Wish, answer: &Answer) -> Got {
    match (wish, answer) {
        (Wish::Get, Answer::Value { value, modified }) => Got::Read(Some((*value, *modified))),
        (Wish::Get, _) => Got::Read(None),
        (_, Answer::Wrote { revision, .. }) => Got::Wrote(*revision),
        (_, Answer::Missing) => Got::Missing,
        _ => Got::Failed,
    }
}

fn time(time: u64) -> i64 {
    i64::try_from(time).unwrap_or(i64::MAX)
}

/// Sets for each change of a key the change that precedes it. The search then skips orders that the
/// revisions exclude, which would take it forever.
fn chain(operations: &mut [Operation<Key>]) {
    let mut changes: Vec<(u64, &mut u64)> = operations
        .iter_mut()
        .filter_map(|operation| match &mut operation.op {
            Step { got: Got::Wrote(revision), follows, .. } => Some((*revision, follows)),
            _ => None,
        })
        .collect();
    changes.sort_unstable();
    let mut last = 0;
    for (revision, follows) in changes {
        *follows = last;
        last = revision;
    }
}

/// Formats the last operations for a message, with times in milliseconds.
fn tell(operations: &[Operation<Key>]) -> String {
    let mut sorted: Vec<&Operation<Key>> = operations.iter().collect();
    sorted.sort_by_key(|operation| operation.call_time);
    let skipped = sorted.len().saturating_sub(SHOWN);
    let ms = |time: i64| time as f64 / 1e6;
    let line = |operation: &&Operation<Key>| {
        let Step { wish, got, .. } = &operation.op;
        let (called, ended) = (ms(operation.call_time), ms(operation.return_time));
        format!("\n  {called:.3}..{ended:.3} {wish:?} {got:?}")
    };
    sorted.iter().skip(skipped).map(line).collect()
}

/// Model of one key.
#[derive(Debug, Clone)]
struct Key;

/// Number of the value, `None` when absent; its revision, 0 when absent; the revision of the last
/// change, including deletions.
type KeyState = (Option<u64>, u64, u64);

impl Model for Key {
    type State = KeyState;
    type Op = Step;
    type Metadata = ();

    fn init() -> KeyState {
        (None, 0, 0)
    }

    fn step(state: &KeyState, Step { wish, got, follows }: &Step) -> (bool, KeyState) {
        let &(value, modified, last) = state;
        let (holds, new_value) = match wish {
            Wish::Get => {
                let seen = value.map(|value| (value, modified));
                return (*got == Got::Read(seen), *state);
            }
            Wish::Put(number, Condition::Always) => (true, Some(*number)),
            Wish::Put(number, Condition::Absent) => (value.is_none(), Some(*number)),
            Wish::Put(number, Condition::Revision(revision)) => {
                (value.is_some() && modified == *revision, Some(*number))
            }
            Wish::Delete => (true, None),
        };
        let is_delete = new_value.is_none();
        match got {
            Got::Failed => (!holds, *state),
            Got::Missing => (is_delete && value.is_none(), *state),
            Got::Wrote(at) => {
                let possible =
                    holds && *follows == last && *at > last && !(is_delete && value.is_none());
                (possible, (new_value, if is_delete { 0 } else { *at }, *at))
            }
            Got::Read(_) => (false, *state),
        }
    }
}
