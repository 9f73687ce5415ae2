//! Generates credentials in every place where a request may have them. All requests are for a key
//! that only an administrator may read.

use base64::{Engine as _, engine::general_purpose::STANDARD};

use super::{Port, Shot};
use crate::{dice::Dice, mutate::mutate};

/// The administrator's name and password, as a header has them.
pub const ADMINISTRATOR: (&str, &str) = ("root", "a password of root");

/// Options of a member that checks many passwords.
pub const OPTIONS: [&str; 1] = ["--bcrypt-cost=4"];

/// Requests that create the key and the administrator, and turn users on, with their bodies.
pub const SET_UP: [(&str, &str); 4] = [
    ("/v3/kv/put", r#"{"key":"eA==","value":"eA=="}"#),
    ("/v3/auth/user/add", r#"{"name":"root","password":"a password of root"}"#),
    ("/v3/auth/user/grant", r#"{"user":"root","role":"root"}"#),
    ("/v3/auth/enable", "{}"),
];

/// Credentials that are always refused: names without a user, tokens that nobody got, and signed
/// tokens with tempting claims.
const WRONG: [&str; 10] = [
    "",
    "Basic",
    "Basic cm9vdDo=",
    "Basic Og==",
    "Bearer ",
    "Bearer x.1",
    "x.1",
    "x.18446744073709551616",
    "Bearer eyJhbGciOiJub25lIn0.eyJ1c2VybmFtZSI6InJvb3QiLCJyZXZpc2lvbiI6OX0.",
    "Bearer eyJhbGciOiJIUzI1NiJ9.eyJ1c2VybmFtZSI6InJvb3QiLCJyZXZpc2lvbiI6OX0.AAAA",
];

/// A Range request for the key `x`, in a gRPC frame.
const RANGE: &[u8] = &[0, 0, 0, 0, 3, 0x0a, 1, b'x'];

/// Returns the header value that lets the administrator in over HTTP.
fn right() -> String {
    let (name, password) = ADMINISTRATOR;
    format!("Basic {}", STANDARD.encode(format!("{name}:{password}")))
}

/// Generates an input: a byte for the place, then the credentials.
pub fn bytes(dice: &mut Dice) -> Vec<u8> {
    let mut bytes = match dice.below(10) {
        0..=4 => right().into_bytes(),
        5..=7 => dice.word(&WRONG).as_bytes().to_vec(),
        _ => {
            let length = dice.length().min(64 << 10);
            dice.noise(length)
        }
    };
    if dice.percent(50) {
        let other = dice.word(&WRONG).as_bytes().to_vec();
        mutate(dice, &mut bytes, &other);
    }
    bytes.insert(0, dice.byte());
    bytes
}

/// Decodes the request of an input.
pub fn shot(input: &[u8]) -> Shot {
    let (place, credentials) = input.split_first().unwrap_or((&0, &[]));
    // A right password waits behind the guesses from its address, for longer than an input lasts.
    let port = if credentials == right().as_bytes() { Port::ClientApart } else { Port::Client };
    let plain = |line: &str, body: &str| {
        let length = body.len();
        let head = format!("{line} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {length}\r\n");
        let bytes =
            [head.as_bytes(), b"Authorization: ", credentials, b"\r\n\r\n", body.as_bytes()];
        Shot::Raw { port, bytes: bytes.concat() }
    };
    let name = match place % 4 {
        0 => return plain("GET /x", ""),
        1 => return plain("POST /v3/kv/range", r#"{"key":"eA=="}"#),
        2 => "token",
        _ => "authorization",
    };
    let headers =
        vec![("content-type", b"application/grpc".to_vec()), (name, credentials.to_vec())];
    let path = "/etcdserverpb.KV/Range".to_owned();
    Shot::Call { path, headers, body: RANGE.to_vec(), may_last: false }
}

/// Returns whether an input may be accepted: only if it has the administrator's password somewhere.
pub fn may_pass(input: &[u8]) -> bool {
    let password = right();
    let password = password.trim_start_matches("Basic ").as_bytes();
    // Without padding, base64 has the same content in other forms.
    let password = &password[..password.len() - 4];
    input.windows(password.len()).any(|part| part == password)
}
