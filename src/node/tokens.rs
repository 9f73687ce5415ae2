//! Tokens of users that have logged in, as in etcd's simple tokens.
//!
//! Every member learns of each token from the log, so a token is valid on all of them. The log
//! contains only its hash. The tokens are in memory only: after a restart, and after a snapshot was
//! installed, clients have to log in again. Each member counts the time to live by itself, from the
//! last use on this member.

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use raft::eraftpb::Entry;

use crate::{machine::TokenChange, proto::LogPosition};

/// Number of tokens from which on expired ones are removed when a token is added. It doubles with
/// the number of valid tokens, so that a removal is rare.
const MIN_PURGE: usize = 1_024;

/// SHA-256 of the secret part of a token.
pub type TokenHash = [u8; 32];

/// Tokens that this member knows. Clones share them.
#[derive(Debug, Clone)]
pub struct Tokens(Arc<TokenTable>);

#[derive(Debug)]
struct TokenTable {
    ttl: Duration,
    // A lock because the apply thread adds tokens and requests look them up. Held for one lookup,
    // seldom for a removal of expired tokens.
    table: Mutex<Table>,
}

#[derive(Debug, Default)]
struct Table {
    tokens: HashMap<TokenHash, Token>,
    purge_at: usize,
    /// Auth revision of the last batch that the table has seen. The state machine publishes a new one
    /// earlier, and a token that is about to be revoked must not act with that.
    auth_revision: u64,
}

#[derive(Debug)]
struct Token {
    user: Arc<str>,
    index: u64,
    expires: Instant,
}

impl Tokens {
    /// Creates an empty table. A token expires when it was not used for `ttl`.
    pub fn new(ttl: Duration) -> Self {
        let table =
            Mutex::new(Table { tokens: HashMap::new(), purge_at: MIN_PURGE, auth_revision: 0 });
        Self(Arc::new(TokenTable { ttl, table }))
    }

    /// Applies the consequences of log entries. `auth_revision` is the one after them, or 0 while
    /// authentication is disabled.
    pub(super) fn apply(&self, changes: Vec<TokenChange>, auth_revision: u64) {
        if changes.is_empty() && auth_revision == 0 {
            return;
        }
        let now = Instant::now();
        let mut table = self.0.table.lock();
        table.auth_revision = auth_revision;
        for change in changes {
            match change {
                TokenChange::Granted { user, hash, index } => {
                    // Other lengths cannot match any token.
                    let Ok(hash) = TokenHash::try_from(&hash[..]) else { continue };
                    if table.tokens.len() >= table.purge_at {
                        table.tokens.retain(|_, token| token.expires > now);
                        table.purge_at = (2 * table.tokens.len()).max(MIN_PURGE);
                    }
                    let token = Token { user: user.into(), index, expires: now + self.0.ttl };
                    table.tokens.insert(hash, token);
                }
                TokenChange::Revoked(user) => {
                    table.tokens.retain(|_, token| *token.user != *user);
                }
                TokenChange::AllRevoked => table.tokens.clear(),
            }
        }
    }

    /// Removes all tokens, because changes may have been missed.
    pub(super) fn clear(&self) {
        self.0.table.lock().tokens.clear();
    }

    /// Returns the user of a token and the auth revision at which it is valid, and extends the
    /// token's life. `index` is its public part.
    pub fn user_of(&self, hash: &TokenHash, index: u64) -> Option<(Arc<str>, u64)> {
        let now = Instant::now();
        let mut table = self.0.table.lock();
        let token = table.tokens.get_mut(hash).filter(|token| token.index == index)?;
        if token.expires <= now {
            table.tokens.remove(hash);
            return None;
        }
        token.expires = now + self.0.ttl;
        Some((Arc::clone(&token.user), table.auth_revision))
    }
}

/// Removes the grants of those `entries` that were in the log at this member's start. A crash makes it
/// apply them again, which would give expired tokens a new life.
pub(super) fn drop_replayed_grants(
    changes: &mut Vec<TokenChange>,
    entries: &[Entry],
    last_at_start: LogPosition,
) {
    // A later leader may have overwritten the end of that log with new logins.
    let is_old =
        |entry: &&Entry| entry.index <= last_at_start.index && entry.term <= last_at_start.term;
    if let Some(last) = entries.iter().take_while(is_old).last() {
        changes
            .retain(|it| !matches!(it, TokenChange::Granted { index, .. } if *index <= last.index));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn granted(user: &str, byte: u8) -> TokenChange {
        TokenChange::Granted { user: user.to_owned(), hash: vec![byte; 32].into(), index: 7 }
    }

    #[test]
    fn a_token_is_valid_until_its_user_changes() {
        let tokens = Tokens::new(Duration::from_secs(300));
        let user = |byte| tokens.user_of(&[byte; 32], 7).map(|(user, _)| user.to_string());
        tokens.apply(vec![granted("ann", 1), granted("ann", 2), granted("bob", 3)], 5);
        assert_eq!((user(1), user(3)), (Some("ann".to_owned()), Some("bob".to_owned())));
        assert_eq!(tokens.user_of(&[1; 32], 8), None, "the index is another one");
        tokens.apply(vec![TokenChange::Revoked("ann".to_owned())], 5);
        assert_eq!((user(1), user(2), user(3)), (None, None, Some("bob".to_owned())));
        tokens.apply(vec![TokenChange::AllRevoked], 5);
        assert_eq!(user(3), None);
    }

    #[test]
    fn a_token_acts_with_the_auth_revision_of_the_last_batch() {
        let tokens = Tokens::new(Duration::from_secs(300));
        tokens.apply(vec![granted("ann", 1)], 5);
        assert_eq!(tokens.user_of(&[1; 32], 7), Some(("ann".into(), 5)));
        tokens.apply(Vec::new(), 6);
        assert_eq!(tokens.user_of(&[1; 32], 7), Some(("ann".into(), 6)));
    }

    #[test]
    fn only_a_grant_from_the_log_of_the_start_is_dropped() {
        let entries =
            [(6, 2), (7, 3)].map(|(index, term)| Entry { index, term, ..Entry::default() });
        for (index, term, is_kept) in [(7, 3, false), (9, 4, false), (6, 2, true), (9, 2, true)] {
            let mut changes = vec![granted("ann", 1)];
            drop_replayed_grants(&mut changes, &entries, LogPosition { index, term });
            assert_eq!(!changes.is_empty(), is_kept, "the log ended at {index} of term {term}");
        }
    }

    #[test]
    fn expired_tokens_are_refused_and_removed() {
        let tokens = Tokens::new(Duration::ZERO);
        for byte in 0..=255 {
            for user in 0..8_u8 {
                let mut hash = vec![byte; 32];
                hash[0] = user;
                let user = user.to_string();
                tokens.apply(vec![TokenChange::Granted { user, hash: hash.into(), index: 7 }], 5);
            }
        }
        assert!(tokens.0.table.lock().tokens.len() <= MIN_PURGE);
        assert_eq!(tokens.user_of(&[1; 32], 7), None);
    }
}
