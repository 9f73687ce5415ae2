//! Settings of a member that heals itself, and the id that its cluster has assigned to it.

use super::{ClusterEntry, Config};

/// Default of `--auto-replace-limit`.
pub const DEFAULT_REPLACEMENT_LIMIT: usize = 3;

/// Settings of `--auto-replace`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Healing {
    /// Maximum number of replacements of one member in an hour, while this member leads.
    pub limit: usize,
    /// This member's peer URLs, as in its flags.
    pub peer_urls: Vec<String>,
    /// Description of the damage that the previous start has found in the data.
    pub damage: Option<String>,
}

impl Config {
    /// Makes this the configuration of a member that joins under another id than that of its flags.
    /// Its directory stays the same.
    pub fn assign_id(&mut self, id: u64) {
        let former = std::mem::replace(&mut self.id, id);
        self.directory_id.get_or_insert(former);
        for entry in self.cluster.iter_mut().filter(|entry| entry.id == former) {
            entry.id = id;
        }
        if self.peer_url().is_empty() {
            let urls = self.healing.iter().flat_map(|healing| healing.peer_urls.clone());
            self.cluster.extend(urls.map(|url| ClusterEntry { id, url }));
        }
        self.cluster.sort_by_key(|entry| entry.id);
        self.join = true;
        if let Some(own) = &mut self.etcd_member {
            own.founders = None;
        }
    }

    /// Returns the damage that keeps this start from opening the data.
    pub fn damage(&self) -> Option<&str> {
        self.healing.as_ref()?.damage.as_deref()
    }
}
