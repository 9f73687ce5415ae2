//! `edit`: changes a value in an editor, with optimistic concurrency.

use std::{env, io::Write as _, path::Path, process::Command};

use bytes::Bytes;
use metastore_proto::etcdserverpb::{PutRequest, request_op::Request};
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

use crate::{
    args::{Raw, View},
    client::Client,
    error::{Error, Exit, Result, local},
    keys::{read_file, report_put, write_if},
    output::{Output, ask, is_interactive, note, shown},
    spool::in_temporary_directory,
};

const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

#[derive(Debug, Clone, clap::Args)]
pub struct Edit {
    /// Key to edit; it is created if it does not exist.
    #[arg(value_name = "KEY")]
    name: Raw,
    /// Save without asking, even if the value was JSON and no longer is.
    #[arg(short, long)]
    yes: bool,
}

impl Edit {
    pub(crate) async fn run(self, client: &mut Client, out: &mut Output) -> Result<()> {
        let key = self.name.key()?;
        let old = client.get(&key, View::default()).await?.unwrap_or_default();
        client.disconnect();
        let path = in_temporary_directory(|directory| {
            let mut file = tempfile::NamedTempFile::with_suffix_in(extension(&key), directory)?;
            file.write_all(&old.value)?;
            Ok(file.into_temp_path())
        })?;
        let saving = async {
            let Some(value) = self.edited(&path, &old.value, client)? else { return Ok(None) };
            let put =
                PutRequest { key: key.clone(), value, lease: old.lease, ..Default::default() };
            write_if(client, &key, old.mod_revision, Request::RequestPut(put)).await.map(Some)
        };
        match saving.await {
            Ok(Some(revision)) => report_put(out, &key, revision, old.lease),
            Ok(None) => out.report("unchanged", &json!({"revision": old.mod_revision})),
            Err(error)
                if read_file(&path).is_ok_and(|typed| typed == old.value || is_blank(&typed)) =>
            {
                Err(error)
            }
            Err(error) => {
                let kept = path.keep().map_err(local("keep your text"))?;
                let what = match error.exit {
                    Exit::Conflict => format!("somebody changed `{}` meanwhile", shown(&key)),
                    _ => error.to_string(),
                };
                Err(Error::new(error.exit, what, format!("your text is in {}", kept.display())))
            }
        }
    }

    /// Runs the editor until the person is done. Returns the value to save, if it has changed.
    fn edited(&self, file: &Path, old: &[u8], client: &Client) -> Result<Option<Bytes>> {
        loop {
            run_editor(file)?;
            let value = without_added_mark(old, without_added_newline(old, read_file(file)?));
            if value == old {
                return Ok(None);
            }
            if is_blank(&value) {
                let remedy = "nothing was written; `metastore put KEY ''` stores an empty value";
                return Err(Error::failed("the file is empty, which cancels the edit", remedy));
            }
            let Some(cause) = broken_json(old, &value).filter(|_| !self.yes) else {
                return Ok(Some(value));
            };
            let what = format!("the value was JSON, and your text is not: {cause}");
            if !is_interactive() {
                return Err(Error::failed(what, "nothing was written without --yes"));
            }
            note(&what);
            let cluster = client.endpoint();
            let question = format!("Save it anyway at {cluster}? Type e to edit it again. [y/e/N]");
            match ask(&question)?.as_str() {
                "y" | "yes" => return Ok(Some(value)),
                "e" | "edit" => {}
                _ => return Err(Error::failed("the text is not JSON", "nothing was written")),
            }
        }
    }
}

/// Returns the text without a byte order mark and the white space around it.
fn trimmed(text: &[u8]) -> &[u8] {
    text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text).trim_ascii()
}

fn is_blank(text: &[u8]) -> bool {
    trimmed(text).is_empty()
}

/// Returns the syntax error of a new value, if the old one was a JSON object or array. Values such
/// as `5` and `true` are JSON only by chance.
fn broken_json(old: &[u8], new: &[u8]) -> Option<String> {
    let error =
        |text: &[u8]| match str::from_utf8(text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text)) {
            Ok(text) => {
                serde_json::from_str::<IgnoredAny>(text).err().map(|error| error.to_string())
            }
            Err(error) => Some(error.to_string()),
        };
    let was_json = matches!(trimmed(old), [b'{' | b'[', ..]) && error(old).is_none();
    error(new).filter(|_| was_json)
}

/// Removes the byte order mark that some editors add to a value that had none.
fn without_added_mark(old: &[u8], new: Bytes) -> Bytes {
    let is_added = new.starts_with(BYTE_ORDER_MARK) && !old.starts_with(BYTE_ORDER_MARK);
    if is_added { new.slice(BYTE_ORDER_MARK.len()..) } else { new }
}

/// Returns the key's extension, by which editors choose their syntax.
fn extension(key: &[u8]) -> String {
    let is_plain = |end: &&str| end.len() <= 8 && end.chars().all(|c| c.is_ascii_alphanumeric());
    let key = String::from_utf8_lossy(key);
    format!(".{}", key.rsplit_once('.').map(|(_, end)| end).filter(is_plain).unwrap_or("txt"))
}

fn run_editor(file: &Path) -> Result<()> {
    let set = |name| env::var(name).ok().filter(|editor| !editor.trim().is_empty());
    let editor = set("EDITOR").or_else(|| set("VISUAL")).unwrap_or_else(|| "vi".into());
    // Ctrl-C in the editor reaches this process too, which has to stay and save.
    let _caught = signal(SignalKind::interrupt()).map_err(local("handle signals"))?;
    // The variable may hold options, as in `code --wait`.
    let script = format!("{} \"$1\"", editor.trim());
    let status = Command::new("sh").args(["-c", &script, "sh"]).arg(file).status();
    match status.map_err(local("start the editor"))? {
        status if status.success() => Ok(()),
        status => Err(Error::failed(
            format!("the editor `{editor}` ended with {status}"),
            "nothing was written; check EDITOR",
        )),
    }
}

/// Removes the line end that editors add to a value that had none.
fn without_added_newline(old: &[u8], new: Bytes) -> Bytes {
    let bare = new.strip_suffix(b"\r\n").or_else(|| new.strip_suffix(b"\n"));
    match bare {
        Some(bare) if !old.ends_with(b"\n") => new.slice(..bare.len()),
        _ => new,
    }
}
