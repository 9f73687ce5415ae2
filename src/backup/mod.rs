//! Commands for the archive of a continuous back-up: list it, and restore, verify or export a moment.
//! They read only the object store, and need no cluster.

mod list;
mod rebuild;

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use age::IdentityFile;
use metastore_client::{
    Report,
    time::{self, Moment},
};
use serde_json::json;
use tokio::runtime::{self, Runtime};

use crate::{
    archive::{Archive, Replayed, Span},
    bucket::{Access, Bucket},
    config::BackupUrl,
    error::{Fatal, Trouble},
    machine::{PairRef, StateMachine},
    node::{self, NewMember},
    proto::{etcdserverpb::RangeRequest, prefix_range},
    scratch,
    storage::rocks::RocksEngine,
};
use rebuild::{Purpose, Rebuild};

/// Maximum size of a file with identities.
const MAX_IDENTITY_BYTES: u64 = 1 << 20;

/// Archive that a command reads.
pub struct Source {
    url: BackupUrl,
    archive: Archive<Bucket>,
    runtime: Runtime,
    /// All spans, or those that the user has named.
    spans: Vec<Span>,
    /// Highest revision in any span, by the folder of the cluster.
    newest_revisions: BTreeMap<String, u64>,
}

impl Source {
    /// Lists the archive at a URL. `identity` is the file with the keys that decrypt it.
    ///
    /// # Errors
    /// When the file or the store cannot be read, or there is no such span.
    pub fn open(
        url: BackupUrl,
        identity: Option<&Path>,
        span: Option<&str>,
    ) -> Result<Self, Fatal> {
        let identities = identity.map(read_identities).transpose()?.unwrap_or_default();
        let bucket = Bucket::new(url.clone(), Access::Read(identities));
        let archive = Archive::new(bucket.map_err(|why| Fatal::new(why, STORE_REMEDY))?);
        let runtime = runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|cause| {
            Fatal::new(format!("cannot start a thread: {cause}"), "raise the limits of this user")
        })?;
        let spans = runtime.block_on(archive.spans());
        let mut spans = spans.map_err(|trouble| failed(trouble, STORE_REMEDY))?;
        let mut newest_revisions = BTreeMap::<_, u64>::new();
        for span in &spans {
            let last = span.range().map(|(_, last)| last).or(span.end()).unwrap_or_default();
            let newest = newest_revisions.entry(span.cluster.clone()).or_default();
            *newest = last.revision.max(*newest);
        }
        if let Some(id) = span.map(str::trim) {
            spans.retain(|it| it.id.eq_ignore_ascii_case(id) || id.parse() == Ok(it.cluster_id()));
            if spans.is_empty() {
                let what = format!("{url} has no span or cluster `{}`", id.escape_debug());
                return Err(Fatal::new(what, "`metastore backup list` shows the spans"));
            }
        }
        Ok(Self { url, archive, runtime, spans, newest_revisions })
    }

    /// Creates the data directory of a new cluster with one member and the state of a moment, or the
    /// latest. Unless `bump` is 0, it is added to the last revision that the cluster is known to have
    /// had, and the history is compacted there. `open` lists the archive, once no member can start
    /// empty in that directory.
    ///
    /// # Errors
    /// When the archive lacks the moment or an object, or the directory cannot be made. Nothing is
    /// left behind then.
    pub fn restore(
        open: impl FnOnce() -> Result<Self, Fatal>,
        to: Option<Moment>,
        member: &NewMember,
        bump: u64,
    ) -> Result<Report, Fatal> {
        let root = member.root()?;
        member.create(|partial| open()?.restore_in(partial, &root, to, member, bump))
    }

    /// Fills the directory `partial`, which then becomes `root`.
    fn restore_in(
        &self,
        partial: &Path,
        root: &Path,
        to: Option<Moment>,
        member: &NewMember,
        bump: u64,
    ) -> Result<Report, Fatal> {
        let rebuild = Rebuild::plan(self, to, Purpose::Restore)?;
        let (identity, (replayed, revision)) = node::found_on_files(
            partial,
            member.id,
            &member.peer_url,
            |dir| rebuild.download(dir),
            |engine, base| {
                let mut machine = StateMachine::open(engine.clone())?;
                let replayed = rebuild.replay(base, &mut machine)?;
                let last = self.newest_revision(rebuild.span).max(replayed.position.revision);
                let skip_to = (bump > 0).then(|| last.saturating_add(bump));
                machine.leave_cluster(skip_to)?;
                Ok::<_, Fatal>((replayed, skip_to.unwrap_or(replayed.position.revision)))
            },
        )?;
        let mut text = format!("restored {} to {}", moment(&replayed), root.display());
        if bump > 0 {
            text +=
                &format!("\nthe new cluster begins at revision {revision}, without the history");
        }
        let mut json = moment_json(&replayed, rebuild.span);
        json["new_revision"] = revision.into();
        Ok(member.with_start(Report { text, json }).with_cluster_id(identity.cluster_id))
    }

    /// Rehearses a restore in a temporary directory below `temp_dir`, and compares the state with each
    /// hash that the cluster has recorded on the way.
    ///
    /// # Errors
    /// When a restore would fail or pass over a damaged object, or when a hash differs.
    pub fn verify(&self, to: Option<Moment>, temp_dir: Option<PathBuf>) -> Result<Report, Fatal> {
        let rebuild = Rebuild::plan(self, to, Purpose::Verify)?;
        let replayed = rehearse(&rebuild, temp_dir, |_| Ok(()))?;
        let verified = replayed.verified.unwrap_or_default();
        let text = format!(
            "{} can be restored, from a base and {} log entries; the hash equals the cluster's at \
             revision {}",
            moment(&replayed),
            replayed.entries,
            verified.revision,
        );
        let mut json = moment_json(&replayed, rebuild.span);
        json["entries"] = replayed.entries.into();
        json["equal_revision"] = verified.revision.into();
        Ok(Report { text, json })
    }

    /// Passes the keys with a prefix to `take`, as they were at a moment, until it returns false.
    ///
    /// # Errors
    /// As [`Source::restore`].
    pub fn export(
        &self,
        to: Option<Moment>,
        temp_dir: Option<PathBuf>,
        prefix: &[u8],
        take: &mut dyn FnMut(PairRef<'_>) -> bool,
    ) -> Result<Report, Fatal> {
        let rebuild = Rebuild::plan(self, to, Purpose::Export)?;
        let (key, range_end) = prefix_range(&prefix.to_vec().into());
        let request = RangeRequest { key, range_end, ..RangeRequest::default() };
        let mut keys = 0;
        let replayed = rehearse(&rebuild, temp_dir, |machine| {
            let streamed = machine.view().stream(&request, take)?;
            keys = streamed.map_err(|why| Fatal::corrupt(format!("no keys: {why:?}")))?.count;
            Ok(())
        })?;
        let mut json = moment_json(&replayed, rebuild.span);
        json["keys"] = keys.into();
        Ok(Report { text: format!("exported {keys} keys of {}", moment(&replayed)), json })
    }

    /// Returns the highest revision in the spans of the same cluster.
    fn newest_revision(&self, span: &Span) -> u64 {
        self.newest_revisions.get(&span.cluster).copied().unwrap_or_default()
    }
}

const STORE_REMEDY: &str = "check --backup-url, and the store's variables and credentials";

/// Rebuilds a state in a temporary directory, shows it to `examine`, and deletes it.
fn rehearse(
    rebuild: &Rebuild<'_>,
    temp_dir: Option<PathBuf>,
    examine: impl FnOnce(&StateMachine<RocksEngine>) -> Result<(), Fatal>,
) -> Result<Replayed, Fatal> {
    let dir = scratch::directory("metastore-backup-", temp_dir)?;
    let fill = |engine: &RocksEngine, base| {
        let mut machine = StateMachine::open(engine.clone())?;
        let replayed = rebuild.replay(base, &mut machine)?;
        examine(&machine)?;
        machine.leave_cluster(None).map(|()| replayed)
    };
    let download = |dir: &Path| rebuild.download(dir);
    Ok(node::found_on_files(dir.path(), 1, node::REHEARSAL_URL, download, fill)?.1)
}

fn moment(Replayed { position, .. }: &Replayed) -> String {
    format!("revision {} as of {}", position.revision, time::local(position.time_ms))
}

fn moment_json(Replayed { position, .. }: &Replayed, span: &Span) -> serde_json::Value {
    json!({"span": span.id, "revision": position.revision, "time": time::utc(position.time_ms)})
}

fn failed(trouble: Trouble, remedy: &str) -> Fatal {
    match trouble {
        Trouble::Fatal(fatal) => fatal,
        Trouble::Passing(what) => Fatal::new(what, remedy),
    }
}

fn read_identities(file: &Path) -> Result<Vec<Box<dyn age::Identity + Send + Sync>>, Fatal> {
    use std::io::Read as _;
    // The name may be the key itself by mistake, so no message repeats it.
    let unusable = |why: &dyn std::fmt::Display| {
        let what = format!("the file of --identity cannot be used: {why}");
        Fatal::new(what, "name a file as age-keygen writes it")
    };
    let mut text = String::new();
    let read =
        fs::File::open(file).and_then(|it| it.take(MAX_IDENTITY_BYTES).read_to_string(&mut text));
    read.map_err(|cause| unusable(&cause))?;
    let lines: Vec<_> = text.trim_start_matches('\u{feff}').lines().map(str::trim).collect();
    let parsed = IdentityFile::from_buffer(lines.join("\n").as_bytes());
    let identities = parsed.map_err(|cause| unusable(&cause))?.into_identities();
    match identities.map_err(|cause| unusable(&cause))? {
        none if none.is_empty() => Err(unusable(&"it has no key")),
        identities => Ok(identities),
    }
}
