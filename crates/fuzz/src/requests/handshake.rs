//! Generates TLS records with the first message of a client, for ports that speak TLS.

use crate::{dice::Dice, mutate::mutate};

/// Type of a record with a handshake message, and of a client's first one (RFC 8446, sections 5.1
/// and 4).
const RECORD: u8 = 22;
const CLIENT_HELLO: u8 = 1;

/// Options of a member whose ports take both TLS and plain connections, so that health checks need
/// no certificates.
pub const OPTIONS: [&str; 4] = [
    "--auto-tls=true",
    "--allow-plain-http=true",
    "--peer-auto-tls=true",
    "--peer-allow-plain-http=true",
];

/// Generates the bytes of a connection.
pub fn bytes(dice: &mut Dice) -> Vec<u8> {
    if dice.percent(10) {
        let length = dice.length();
        let mut noise = dice.noise(length);
        noise.splice(0..0, [RECORD, 3, 1]);
        return noise;
    }
    let mut bytes = hello(dice);
    if dice.percent(60) {
        let other = hello(dice);
        mutate(dice, &mut bytes, &other);
    }
    bytes
}

/// Returns whether a member answers with its own first message, so that the handshake goes on.
pub fn goes_on(seen: &[u8]) -> bool {
    const SERVER_HELLO: u8 = 2;
    matches!(seen, [RECORD, 3, _, _, _, SERVER_HELLO, ..])
}

/// Returns a valid first message in one record.
fn hello(dice: &mut Dice) -> Vec<u8> {
    let mut body = vec![3, 3];
    body.extend(dice.noise(32));
    let session = dice.noise(32);
    sized(&mut body, 1, &session);
    // AES in both versions of TLS, for both kinds of keys.
    sized(&mut body, 2, &[0x13, 0x01, 0x13, 0x02, 0xc0, 0x2b, 0xc0, 0x2f]);
    sized(&mut body, 1, &[0]);
    let mut extensions = Vec::new();
    // Curves x25519 and P-256, and common signature algorithms.
    extension(&mut extensions, 10, &[0, 4, 0, 29, 0, 23]);
    extension(&mut extensions, 13, &[0, 8, 4, 3, 8, 4, 4, 1, 8, 7]);
    if dice.percent(70) {
        extension(&mut extensions, 43, &[4, 3, 4, 3, 3]);
        let mut share = vec![0, 29];
        let public = dice.noise(32);
        sized(&mut share, 2, &public);
        let mut shares = Vec::new();
        sized(&mut shares, 2, &share);
        extension(&mut extensions, 51, &shares);
    }
    if dice.percent(50) {
        extension(&mut extensions, 16, b"\0\x0c\x02h2\x08http/1.1");
    }
    if dice.percent(50) {
        extension(&mut extensions, 0, b"\0\x0c\0\0\x09localhost");
    }
    sized(&mut body, 2, &extensions);
    let mut message = vec![CLIENT_HELLO];
    sized(&mut message, 3, &body);
    let mut record = vec![RECORD, 3, 1];
    sized(&mut record, 2, &message);
    record
}

fn extension(bytes: &mut Vec<u8>, kind: u16, content: &[u8]) {
    bytes.extend(kind.to_be_bytes());
    sized(bytes, 2, content);
}

/// Appends content after its length, which takes `width` bytes.
fn sized(bytes: &mut Vec<u8>, width: usize, content: &[u8]) {
    let length = (content.len() as u64).to_be_bytes();
    bytes.extend_from_slice(&length[length.len() - width..]);
    bytes.extend_from_slice(content);
}
