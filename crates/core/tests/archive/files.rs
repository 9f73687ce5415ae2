//! A state database as files, which are numbered and reused as RocksDB's are.

use std::{collections::BTreeMap, ops::Bound::Unbounded};

use bytes::{Buf as _, BufMut as _, Bytes};
use metastore_core::storage::{
    Batch, Engine as _, Reader as _, STATE_FAMILIES, memory::MemoryEngine,
};

/// Name of the file that has another content in each checkpoint.
pub const MANIFEST: &str = "MANIFEST";

/// The files of one member. Members use the same names for different contents.
#[derive(Default)]
pub struct Directory {
    pub files: BTreeMap<String, Bytes>,
    next_number: u64,
}

impl Directory {
    /// Writes a file for each family that has changed. The last family is the manifest.
    pub fn update(&mut self, engine: &MemoryEngine) {
        let former = std::mem::take(&mut self.files);
        for (number, family) in STATE_FAMILIES.iter().enumerate() {
            let mut content = vec![number as u8];
            for (key, value) in engine.scan(*family, (Unbounded, Unbounded)).map(Result::unwrap) {
                for part in [key, value] {
                    content.put_u32(part.len() as u32);
                    content.put(part);
                }
            }
            self.next_number += 1;
            let name = match former.iter().find(|(_, old)| **old == content) {
                _ if number + 1 == STATE_FAMILIES.len() => MANIFEST.to_owned(),
                Some((name, _)) => name.clone(),
                None => format!("{}.sst", self.next_number),
            };
            self.files.insert(name, content.into());
        }
    }
}

/// Returns the database with these files.
pub fn open(files: impl Iterator<Item = Bytes>) -> MemoryEngine {
    let mut batch = Batch::default();
    for mut content in files {
        let family = STATE_FAMILIES[usize::from(content.get_u8())];
        while !content.is_empty() {
            let [key, value] = [(); 2].map(|()| {
                let length = content.get_u32();
                content.split_to(length as usize)
            });
            batch.put(family, key, value);
        }
    }
    let engine = MemoryEngine::new();
    engine.write(batch, true).unwrap();
    engine
}
