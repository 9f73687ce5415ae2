//! The current users and roles, for readers in any thread.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use parking_lot::RwLock;

use super::Auth;

/// Users and roles as of the last applied batch.
///
/// The state machine publishes a change before it writes the batch with the change. So a reader that
/// has found data of that batch, or of a later one, also finds here that the permissions have
/// changed. A read is therefore checked in three steps: take the [`stamp`](Self::stamp) and check the
/// permissions, read, and compare the stamp again.
#[derive(Debug)]
pub struct SharedAuth {
    /// 0 while authentication is disabled, otherwise the auth revision.
    stamp: AtomicU64,
    // A lock because the apply thread replaces the value under the readers. Held only to clone.
    current: RwLock<Arc<Auth>>,
}

impl SharedAuth {
    pub(in crate::machine) fn new(auth: Arc<Auth>) -> Self {
        Self { stamp: AtomicU64::new(stamp_of(&auth)), current: RwLock::new(auth) }
    }

    /// Returns a number that changes with the permissions. It is 0 while nothing is enforced.
    pub fn stamp(&self) -> u64 {
        self.stamp.load(Ordering::SeqCst)
    }

    /// Returns the current users and roles.
    pub fn get(&self) -> Arc<Auth> {
        Arc::clone(&self.current.read())
    }

    pub(in crate::machine) fn set(&self, auth: Arc<Auth>) {
        let stamp = stamp_of(&auth);
        // In this order: a reader that finds the new stamp must not find the old permissions.
        *self.current.write() = auth;
        self.stamp.store(stamp, Ordering::SeqCst);
    }
}

fn stamp_of(auth: &Auth) -> u64 {
    if auth.is_enabled { auth.revision } else { 0 }
}
