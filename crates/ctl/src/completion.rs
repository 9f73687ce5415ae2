//! Asks the cluster for the keys and members that a shell offers at Tab.

use metastore_proto::etcdserverpb::RangeRequest;

use crate::{
    args::View,
    client::{Client, Mode},
    error::Result,
    members,
    scan::{Span, successor},
};

/// Maximum number of keys and folders that are offered.
const MAX_CANDIDATES: usize = 200;

/// Number of keys that one request reads. A request begins behind the last folder that was seen.
const PAGE_KEYS: i64 = 50;

/// Kind of an operand that the cluster can complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operand {
    /// A key or a prefix. It is completed up to the next slash.
    Key,
    /// The id or the name of a member.
    Member,
}

/// Returns the operands that begin with `typed`. Reads the member's own data, which needs no quorum.
pub(crate) async fn candidates(
    client: &mut Client,
    operand: Operand,
    typed: &str,
) -> Result<Vec<String>> {
    let mut found = match operand {
        Operand::Key => keys(client, typed.as_bytes()).await?,
        Operand::Member => {
            let members = members::list(client, Mode::Local).await?.into_iter();
            members.flat_map(|member| [members::id_text(member.id), member.name]).collect()
        }
    };
    // A shell would put control characters on the terminal as they are.
    let is_harmless = |name: &str| !name.is_empty() && crate::output::harmless(name) == name;
    found.retain(|name| name.starts_with(typed) && is_harmless(name));
    Ok(found)
}

async fn keys(client: &mut Client, prefix: &[u8]) -> Result<Vec<String>> {
    let mut rest = Span::prefix(prefix);
    let mut found: Vec<Vec<u8>> = Vec::new();
    while found.len() < MAX_CANDIDATES {
        let request = rest.request(View { rev: None, stale: true });
        let page =
            client.range(RangeRequest { limit: PAGE_KEYS, keys_only: true, ..request }).await?;
        for kv in &page.kvs {
            let slash = (prefix.len()..kv.key.len()).find(|at| kv.key[*at] == b'/');
            let entry = slash.map_or(&kv.key[..], |at| &kv.key[..=at]);
            rest.key = if slash.is_some() { Span::prefix(entry).end } else { successor(entry) };
            found.push(entry.to_vec());
        }
        found.dedup();
        if !page.more || page.kvs.is_empty() {
            break;
        }
    }
    Ok(found.into_iter().filter_map(|entry| String::from_utf8(entry).ok()).collect())
}
