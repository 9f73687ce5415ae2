//! The framing of HTTP/2 (RFC 9113, sections 4 and 6), as far as the readers and writers below hyper
//! need it.

/// Connection preface of a client (section 3.4).
pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Size of a frame header in bytes: three for the length, then type, flags and stream.
pub(super) const HEAD_BYTES: usize = 9;

/// Types of frames.
pub(super) const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
pub(super) const RST_STREAM: u8 = 3;
pub(super) const PING: u8 = 6;
pub(super) const CONTINUATION: u8 = 9;

/// Size of the error code in bytes, which is the whole payload of RST_STREAM.
const CODE_BYTES: usize = 4;

/// Header of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FrameHead {
    pub payload_bytes: usize,
    pub kind: u8,
    pub flags: u8,
    pub stream: u32,
}

impl FrameHead {
    /// Decodes the header at the start of `bytes`. Returns `None` if it is incomplete.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let &[a, b, c, kind, flags, stream @ ..] = bytes.first_chunk::<HEAD_BYTES>()?;
        let payload_bytes = u32::from_be_bytes([0, a, b, c]) as usize;
        // The highest bit is reserved, and a receiver ignores it.
        let stream = u32::from_be_bytes(stream) & (u32::MAX >> 1);
        Some(Self { payload_bytes, kind, flags, stream })
    }

    pub fn encode(self, out: &mut Vec<u8>) {
        out.extend_from_slice(&(self.payload_bytes as u32).to_be_bytes()[1..]);
        out.extend_from_slice(&[self.kind, self.flags]);
        out.extend_from_slice(&self.stream.to_be_bytes());
    }
}

/// Position in a sequence of frames that arrives in arbitrary pieces.
#[derive(Default)]
pub(super) struct FrameScanner {
    /// Header of the next frame, and its error code if it has one.
    start: [u8; HEAD_BYTES + CODE_BYTES],
    filled: usize,
    /// Number of bytes up to the next header.
    payload_bytes: usize,
}

impl FrameScanner {
    pub fn is_between_frames(&self) -> bool {
        self.filled == 0 && self.payload_bytes == 0
    }

    /// Calls `found` with each header that ends in `bytes`. RST_STREAM is reported only with its
    /// error code.
    pub fn scan(&mut self, mut bytes: &[u8], mut found: impl FnMut(FrameHead, Option<u32>)) {
        while !bytes.is_empty() {
            let skipped = self.payload_bytes.min(bytes.len());
            self.payload_bytes -= skipped;
            let wanted = if self.filled < HEAD_BYTES { HEAD_BYTES } else { self.start.len() };
            let taken = (wanted - self.filled).min(bytes.len() - skipped);
            self.start[self.filled..][..taken].copy_from_slice(&bytes[skipped..][..taken]);
            self.filled += taken;
            bytes = &bytes[skipped + taken..];

            let start = &self.start[..self.filled];
            let Some(head) = FrameHead::decode(start) else { continue };
            let code = start[HEAD_BYTES..].try_into().ok().map(u32::from_be_bytes);
            let has_code = head.kind == RST_STREAM && head.payload_bytes == CODE_BYTES;
            if code.is_some() == has_code {
                self.payload_bytes = HEAD_BYTES + head.payload_bytes - self.filled;
                self.filled = 0;
                found(head, code);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn frames_are_found_however_the_bytes_arrive(
            frames in vec((0..5_u8, any::<u8>(), 0..9_u32, vec(any::<u8>(), 0..7)), 0..12),
            piece_bytes in 1..40_usize,
        ) {
            let mut bytes = Vec::new();
            let mut expected = Vec::new();
            for (kind, flags, stream, payload) in frames {
                let head = FrameHead { payload_bytes: payload.len(), kind, flags, stream };
                head.encode(&mut bytes);
                bytes.extend(&payload);
                let code = payload.try_into().ok().map(u32::from_be_bytes);
                expected.push((head, code.filter(|_| kind == RST_STREAM)));
            }
            let mut scanner = FrameScanner::default();
            let mut found = Vec::new();
            for piece in bytes.chunks(piece_bytes) {
                scanner.scan(piece, |head, code| found.push((head, code)));
            }
            prop_assert_eq!(found, expected);
            prop_assert!(scanner.is_between_frames());
        }
    }
}
