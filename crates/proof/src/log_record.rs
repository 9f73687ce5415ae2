//! Values that contain records of a write-ahead log.
//!
//! RocksDB replays such a record wherever it expects the next one of its own log. So after a crash,
//! no byte of a value may be at such a position.

/// Returns a record as LevelDB logs it: a batch that puts a key without a value. All of it
/// is ASCII, so that it can be part of a text.
pub fn log_record() -> String {
    (b'a'..=b'z')
        .flat_map(|first| (b'a'..=b'z').map(move |second| [first, second]))
        .find_map(|key| {
            // Sequence number and count of the batch; then type, key and value of the put.
            let batch = [&[7, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 1, 2][..], &key, &[0]].concat();
            // Record type 1: a complete record, not a fragment.
            let content = [&[1][..], &batch].concat();
            let checksum = crc32c::crc32c(&content).rotate_right(15).wrapping_add(0xa282_ead8);
            let length = u16::try_from(batch.len()).ok()?;
            let record = [&checksum.to_le_bytes()[..], &length.to_le_bytes(), &content].concat();
            String::from_utf8(record).ok().filter(|record| record.is_ascii())
        })
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_record_is_text() {
        let record = log_record();
        assert_eq!(record.len(), 24);
        assert!(record.is_ascii());
    }
}
