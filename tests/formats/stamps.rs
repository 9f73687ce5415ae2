//! Times and users of revisions in the fixtures, since protocol 10.

use metastore::{
    machine::command,
    proto::{AppliedState, Command, RenewLeases, Stamp, command::Op, stamp::Cause},
    storage::keys,
    version::STAMPS,
};

use super::samples::{Sample, key, message, same, sample};

const TIME_MS: u64 = 1_769_868_300_000;

pub fn samples() -> Vec<Sample> {
    let op = Some(Op::RenewLeases(RenewLeases::default()));
    let data =
        command::encode_payload_at(STAMPS, TIME_MS, vec![Command { op, id: None, caller: None }]);
    let payload = sample("payload with a time", data, |bytes| {
        same(&command::decode_payload(bytes).map_err(|fatal| fatal.to_string())?.time_ms, &TIME_MS)
    });
    let stamp = Stamp {
        first_revision: 399,
        last_revision: 400,
        time_ms: TIME_MS,
        user: "ada".to_owned(),
        cause: Cause::Copy.into(),
    };
    let applied = AppliedState { time_ms: TIME_MS, first_time_ms: 7, ..AppliedState::default() };
    vec![
        payload,
        message("record Stamp", stamp),
        message("record AppliedState, with times", applied),
        key("stamp", keys::stamp(400)),
    ]
}
