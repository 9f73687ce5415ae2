//! `diff`, and the differences of values that `log -p` shows too.

use std::{borrow::Cow, time::Duration};

use metastore_client::{
    kubernetes::{Object, Secrets},
    time::Moment,
};
use metastore_proto::mvccpb::KeyValue;
use serde_json::json;
use similar::TextDiff;

use crate::{
    args::{Raw, View},
    client::Client,
    error::Result,
    history::scan_past,
    json,
    output::{Output, shown},
    pretty::SecretsOption,
    scan::{Span, Versions},
};

/// Time after which a difference is no longer made minimal. The search takes quadratic time.
const MAX_SEARCH: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, clap::Args)]
pub struct Diff {
    /// Beginning of the keys, such as app/ [default: all keys].
    prefix: Option<Raw>,
    /// Earlier state: a revision, or a time like 10min or "2026-01-31 14:05".
    #[arg(long, value_name = "WHEN", value_parser = Moment::parse)]
    from: Moment,
    /// Later state [default: the newest].
    #[arg(long, value_name = "WHEN", value_parser = Moment::parse)]
    to: Option<Moment>,
    /// Compare only the key PREFIX itself.
    #[arg(long, requires = "prefix")]
    exact: bool,
    #[command(flatten)]
    secrets: SecretsOption,
}

impl Diff {
    pub(crate) async fn run(self, client: &mut Client, out: &mut Output) -> Result<()> {
        let prefix = self.prefix.unwrap_or_default();
        let span = if self.exact { Span::key(prefix.key()?) } else { Span::prefix(&prefix.0) };
        let from = client.revision_of(self.from, &span).await?;
        let to = match self.to {
            Some(moment) => client.revision_of(moment, &span).await?,
            None => client.revision(&span, View::default()).await?,
        };
        let old = scan_past(client, &span, from).await?;
        let new = scan_past(client, &span, to).await?;
        let mut versions = Versions::new(client, old, new).await?;
        while let Some((old, new)) = versions.next().await? {
            if old.as_ref().map(|kv| &kv.value) != new.as_ref().map(|kv| &kv.value) {
                print_key(out, old.as_ref(), new.as_ref(), self.secrets.secrets())?;
            }
        }
        Ok(())
    }
}

/// Prints a key that differs, as `diff -u` prints a file.
fn print_key(
    out: &mut Output,
    old: Option<&KeyValue>,
    new: Option<&KeyValue>,
    secrets: Secrets,
) -> Result<()> {
    let Some(KeyValue { key, .. }) = new.or(old) else { return Ok(()) };
    if out.is_json {
        let mut object = match new {
            Some(new) => json::with(json::pair(new), "type", b"put"),
            None => json::with(json!({"type": "delete"}), "key", key),
        };
        if let Some(old) = old {
            object["prev"] = json::pair(old);
        }
        return out.json(&object);
    }
    for (mark, side) in [("---", old), ("+++", new)] {
        let state = side.map_or("absent".into(), |kv| format!("revision {}", kv.mod_revision));
        out.line(&format!("{mark} {} ({state})", shown(key)))?;
    }
    print_values(out, old, new, secrets)
}

/// Prints the lines in which two values differ, with three lines around them. Objects of Kubernetes
/// are compared as YAML.
pub fn print_values(
    out: &mut Output,
    old: Option<&KeyValue>,
    new: Option<&KeyValue>,
    secrets: Secrets,
) -> Result<()> {
    let stored = [old, new].map(|side| side.map_or(&[][..], |kv| &kv.value));
    let [old, new] = stored.map(|value| match Object::decode(value, secrets) {
        Some(object) => Cow::Owned(object.to_yaml().into_bytes()),
        None => Cow::Borrowed(value),
    });
    if old == new && stored[0] != stored[1] {
        return out
            .line("only the encoding, managedFields or masked data differ; see --show-secrets");
    }
    lines(&old, &new).iter().try_for_each(|line| out.line(line))
}

fn lines(old: &[u8], new: &[u8]) -> Vec<String> {
    let as_text = |value| std::str::from_utf8(value).ok().filter(|text| !text.contains('\0'));
    let (Some(old), Some(new)) = (as_text(old), as_text(new)) else {
        let text = format!("binary values differ: {} bytes, then {}", old.len(), new.len());
        return Vec::from_iter((old != new).then_some(text));
    };
    // Most values have no line end, so that is only worth a remark where it is the difference.
    let ends_differ =
        !old.is_empty() && !new.is_empty() && old.ends_with('\n') != new.ends_with('\n');
    let diff = TextDiff::configure().timeout(MAX_SEARCH).diff_lines(old, new);
    let mut lines = Vec::new();
    for hunk in diff.unified_diff().iter_hunks() {
        lines.push(hunk.header().to_string());
        for change in hunk.iter_changes() {
            let line = change.value().strip_suffix('\n').unwrap_or(change.value());
            lines.push(format!("{}{}", change.tag(), shown(line.as_bytes())));
            if ends_differ && change.missing_newline() {
                lines.push("\\ no line end".into());
            }
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_difference_is_visible_and_stays_text() {
        assert_eq!(lines(b"a\nb\n", b"a\n\x1b\n"), ["@@ -1,2 +1,2 @@", " a", "-b", "+\\u001b"]);
        assert_eq!(lines(b"a", b"a\n"), ["@@ -1 +1 @@", "-a", "\\ no line end", "+a"]);
        assert_eq!(lines(b"a\n", b"a\r\n"), ["@@ -1 +1 @@", "-a", "+a\\r"]);
        assert_eq!(lines(b"a", b"\xff\0"), ["binary values differ: 1 bytes, then 2"]);
        assert!(lines(b"\xff", b"\xff").is_empty() && lines(b"a", b"a").is_empty());
    }
}
