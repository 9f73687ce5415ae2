//! Users and roles, for the APIs: who may do what, and logins.

use std::sync::Arc;

use super::{Handle, handle::Phase, tokens::TokenHash};
use crate::{error::Rejected, machine::Auth, replica::Event};

impl Handle {
    /// Returns a number that changes with the permissions, as applied on this member. It is 0 while
    /// authentication is disabled.
    pub fn auth_stamp(&self) -> u64 {
        match &*self.shared.phase.borrow() {
            Phase::Running(running) => running.view.read().view.auth().stamp(),
            _ => 0,
        }
    }

    /// Returns the users and roles as applied on this member; none while forming.
    pub fn auth(&self) -> Arc<Auth> {
        match &*self.shared.phase.borrow() {
            Phase::Running(running) => running.view.read().view.auth().get(),
            _ => Arc::default(),
        }
    }

    /// Returns the user of a token with its auth revision, or `None` if the token is not valid.
    /// `index` is its public part: the log entry that granted it. If this member has not applied
    /// that entry yet, waits for it.
    ///
    /// # Errors
    /// When this member cannot find out in time.
    pub async fn token_user(
        &self,
        hash: &TokenHash,
        index: u64,
    ) -> Result<Option<(Arc<str>, u64)>, Rejected> {
        let deadline = self.deadline();
        let running = self.running(deadline).await?;
        if let Some(user) = running.tokens.user_of(hash, index) {
            return Ok(Some(user));
        }
        if running.applied.has(index) {
            return Ok(None);
        }
        // An invented index may be far ahead of the log. Once this member has caught up, every real
        // token is known.
        self.caught_up(deadline, Event::Read).await?;
        Ok(running.tokens.user_of(hash, index))
    }
}
