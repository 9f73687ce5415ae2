//! Regression tests for inputs that once caused failures.

use metastore_fuzz::{memory, requests, run, run::Verdict, targets::Target};
use metastore_proof::{drive::drive, process::find_binary};

/// Two requests over HTTP/2, then a DATA frame for the second one that is cut short.
const DATA_THAT_BREAK_OFF: [&[u8]; 6] = [
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
    b"\0\0\x0c\x04\0\0\0\0\0\0\x04\0\0\0d\0\x08\0\0\0\0",
    b"\0\0\x38\x01\x05\0\0\0\x01\0\x07:method\x03GET\0\x07:scheme\x04http\0\x05:path\x02/a\
      \0\x0a:authority\x06member",
    b"\0\0\x41\x01\x04\0\0\0\x03\0\x07:method\x04POST\0\x07:scheme\x04http\
      \0\x05:path\x0a/raft/join\0\x0a:authority\x06member",
    b"\0\x10\x06\0\x09\0\0\0\x03",
    b"\0\0\0\0\x03\x0a",
];

/// The input closed the connection while a stream was open, at which the HTTP/2 library panicked.
#[test]
fn a_connection_that_ends_within_a_data_frame_does_not_stop_the_member() {
    let bytes = DATA_THAT_BREAK_OFF.concat();
    let sent = memory::alone(|| drive(requests::again(&find_binary(None)?, &bytes)));
    assert_eq!(sent, Ok(()));
}

/// A snapshot with an unknown field, followed by a second one in its place that is truncated. The
/// library remembered the unknown field, so that the message differed from its own encoding.
const TWO_SNAPSHOTS: [&[u8]; 3] = [
    b"\x71\0\0\0\x20",
    b"\x08\x07\x10\x01\x18\x02\x20\x03\x28\x03\x30\x28\x40\x1e",
    b"\x4a\x0e\x12\x0a\x20\x03\x28\x03\x30\x28\x40\x1e\x18\x03\x58\x0e\x4a\x29",
];

#[test]
fn a_message_with_two_snapshots_survives_reencoding() {
    let mut frames = Target::Frames.decoder().expect("a decoder").expect("of this process");
    let read = run::once(frames.as_mut(), &TWO_SNAPSHOTS.concat());
    assert_eq!(read, Ok(Verdict::Accepted));
}
