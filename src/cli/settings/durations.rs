//! Finds durations that were probably meant in seconds.

use std::{any::TypeId, time::Duration};

use clap::{Arg, ArgMatches, Command};

/// Returns a warning for each duration of a command that is a bare number and means less than a
/// second. Only the typed text shows that: `30ms` is no slip.
pub fn slips(command: &Command, matches: &ArgMatches) -> Vec<String> {
    let slip = |arg: &Arg| {
        let option = arg.get_long()?;
        let typed = matches.try_get_raw(arg.get_id().as_str()).ok()??.next()?;
        let number = typed.to_str()?.trim().parse::<u64>().ok()?;
        (1..1000).contains(&number).then(|| {
            format!(
                "--{option} {number} is {number} milliseconds; write {number}s for seconds, or \
                 {number}ms if you mean it"
            )
        })
    };
    let is_duration = |arg: &&Arg| arg.get_value_parser().type_id() == TypeId::of::<Duration>();
    command.get_arguments().filter(is_duration).filter_map(slip).collect()
}
