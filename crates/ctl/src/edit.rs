//! `edit`: changes a value in an editor, with optimistic concurrency.

use std::{env, fs, path::Path, process::Command};

use bytes::Bytes;
use metastore_proto::etcdserverpb::{PutRequest, request_op::Request};
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

use crate::{
    args::{Raw, View},
    client::Client,
    error::{Error, Exit, Result, local},
    keys::{read_file, report_put, write_if},
    output::{Output, shown},
    spool::unusable,
};

#[derive(Debug, Clone, clap::Args)]
pub struct Edit {
    /// Key to edit; it is created if it does not exist.
    #[arg(value_name = "KEY")]
    name: Raw,
}

impl Edit {
    pub(crate) async fn run(self, client: &mut Client, out: &mut Output) -> Result<()> {
        let key = self.name.key()?;
        let old = client.get(&key, View::default()).await?.unwrap_or_default();
        client.disconnect();
        let file = tempfile::NamedTempFile::with_suffix(extension(&key)).map_err(unusable)?;
        let path = file.into_temp_path();
        fs::write(&path, &old.value).map_err(unusable)?;
        let saving = async {
            run_editor(&path)?;
            let value = without_added_newline(&old.value, read_file(&path)?);
            if value == old.value {
                return Ok(None);
            }
            let put =
                PutRequest { key: key.clone(), value, lease: old.lease, ..Default::default() };
            write_if(client, &key, old.mod_revision, Request::RequestPut(put)).await.map(Some)
        };
        match saving.await {
            Ok(Some(revision)) => report_put(out, &key, revision, old.lease),
            Ok(None) => out.report("unchanged", &json!({"revision": old.mod_revision})),
            Err(error) if read_file(&path).is_ok_and(|typed| typed == old.value) => Err(error),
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
