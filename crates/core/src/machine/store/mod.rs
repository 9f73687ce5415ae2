//! Keys as they are stored: caches, encoding, large values, the key index, and reads at any revision.

pub mod at_revision;
pub mod cache;
pub mod cache_shards;
pub mod decode;
pub mod encode;
pub mod format;
pub mod history;
pub mod key_history;
pub mod key_index;
pub mod keys_at_revision;
pub mod kv_ref;
pub mod large_values;
pub mod metadata_cache;
pub mod page_counts;
pub mod range_counts;
pub mod read_view;
pub mod seqlock;
