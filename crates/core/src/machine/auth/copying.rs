//! Copies all users and roles from one cluster to another.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use prost::Message;

use super::{Auth, TokenChange, User, changes::Rows};
use crate::{
    machine::store::decode::are_possible,
    proto::{AuthState, Users},
    storage::keys,
};

/// Result of [`replace`].
pub(in crate::machine) struct Replaced {
    pub auth: Auth,
    pub rows: Rows,
    pub tokens: Vec<TokenChange>,
}

impl Auth {
    /// Returns all users and roles, with the hashes of the passwords.
    pub fn export(&self) -> Users {
        Users {
            enabled: self.is_enabled,
            revision: self.revision,
            users: self.users.values().map(|user| user.record.clone()).collect(),
            roles: self.roles.values().map(|role| (**role).clone()).collect(),
        }
    }
}

/// Replaces all users and roles by those of a source.
pub(in crate::machine) fn replace(former: &Auth, source: Users) -> Result<Replaced, String> {
    if !are_possible(&[source.revision]) {
        return Err(format!("no store can have the auth revision {}", source.revision));
    }
    let mut auth = Auth { is_enabled: source.enabled, ..Auth::default() };
    for mut user in source.users {
        // Roles are looked up with a binary search.
        user.roles.sort_unstable();
        user.roles.dedup();
        auth.users.insert(name(&user.name)?, User::new(user, 0));
    }
    for role in source.roles {
        auth.roles.insert(name(&role.name)?, Arc::new(role));
    }
    let mut rows = changed(keys::AUTH_USERS, &former.users, &auth.users, |user| &user.record);
    rows.extend(changed(keys::AUTH_ROLES, &former.roles, &auth.roles, |role| &**role));
    // Requests and streams notice a change only by a higher auth revision. That of etcd 3.4 differs
    // between its members, so the source's number alone is not enough.
    auth.revision = source.revision.max(former.revision + u64::from(!rows.is_empty()));
    let state = AuthState { enabled: auth.is_enabled, revision: auth.revision };
    rows.push((keys::AUTH.to_vec(), Some(state.encode_to_vec())));

    auth.logins_since = if auth.is_enabled { former.logins_since } else { auth.revision };
    for (name, user) in &mut auth.users {
        let kept = former.user(name).filter(|known| known.password_hash() == user.password_hash());
        *user = User::new(user.record.clone(), kept.map_or(auth.revision, |it| it.password_since));
    }
    let lost_login = former.users().filter(|(name, user)| {
        auth.user(name).is_none_or(|now| now.password_hash() != user.password_hash())
    });
    let mut tokens: Vec<_> =
        lost_login.map(|(name, _)| TokenChange::Revoked(name.into())).collect();
    tokens.extend((former.is_enabled && !auth.is_enabled).then_some(TokenChange::AllRevoked));
    Ok(Replaced { auth, rows, tokens })
}

fn name(name: &Bytes) -> Result<String, String> {
    let text = String::from_utf8(name.to_vec()).ok().filter(|text| !text.is_empty());
    text.ok_or_else(|| format!("\"{}\" is no name of a user or a role", name.escape_ascii()))
}

/// Returns the rows that turn one set of records into another.
fn changed<T, M: Message + PartialEq>(
    prefix: &[u8],
    former: &BTreeMap<String, T>,
    present: &BTreeMap<String, T>,
    record: impl Fn(&T) -> &M,
) -> Rows {
    let key = |name: &str| [prefix, name.as_bytes()].concat();
    let deleted = former.keys().filter(|name| !present.contains_key(*name));
    let written =
        present.iter().filter(|(name, it)| former.get(*name).map(&record) != Some(record(it)));
    let written = written.map(|(name, it)| (key(name), Some(record(it).encode_to_vec())));
    deleted.map(|name| (key(name), None)).chain(written).collect()
}
