//! Rebuilds the state of a moment on the disk: picks the span, downloads a base and replays the log.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::Path,
};

use metastore_client::time::{self, Moment};

use super::{Source, failed};
use crate::{
    archive::{self, Replayed, Span, Target, Unreachable},
    error::{Fatal, Trouble, Worked},
    machine::StateMachine,
    progress::Progress,
    proto::BaseHeader,
    storage::rocks::{Image, RocksEngine, sync_directory},
};

const REMEDY: &str =
    "nothing was restored; mend that, or name a moment that does not need the object";

/// Milliseconds by which the clock of whoever has noted a time may be ahead of this machine's.
const MAX_AHEAD_MS: u64 = 1_000;

/// Reason for a rebuild.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Gets the state, from an older base if the nearest is damaged.
    Restore,
    /// Like a restore, but only reads keys, so that damage elsewhere does not matter.
    Export,
    /// Fails at any fault, and compares the hashes.
    Verify,
}

pub(super) struct Rebuild<'a> {
    source: &'a Source,
    pub span: &'a Span,
    target: Target,
    purpose: Purpose,
}

impl<'a> Rebuild<'a> {
    /// Picks the span for a moment, or for the latest.
    pub fn plan(source: &'a Source, to: Option<Moment>, purpose: Purpose) -> Result<Self, Fatal> {
        let target = to.map_or(Ok(Target::Latest), |moment| target(source, moment))?;
        let url = &source.url;
        let span = archive::choose(&source.spans, target).map_err(|why| match why {
            Unreachable::Empty => source.nothing_to_restore(),
            Unreachable::Ambiguous => Fatal::new(
                format!("{url} has the back-ups of several clusters, or of copies of one"),
                "name a cluster or a span with --span; `metastore backup list` shows them",
            ),
            Unreachable::WithoutBase => Fatal::new(
                format!("the newest span of {url} has no whole base, so its writes are missing"),
                "wait for that base, or name an earlier span with --span",
            ),
            Unreachable::Outside => Fatal::new(
                format!("no span of {url} has {}", describe(target)),
                "name another moment; `metastore backup list` shows the spans",
            ),
        })?;
        if let (Purpose::Verify, Some(fault)) = (purpose, span.faults.first()) {
            return Err(Fatal::new(fault, "put the object back, or delete it"));
        }
        Ok(Self { source, span, target, purpose })
    }

    /// Makes `dir` the state database of the nearest base that is whole. Returns that base.
    pub fn download(&self, dir: &Path) -> Result<&'a BaseHeader, Fatal> {
        let mut first_fault = None;
        for base in self.span.bases_for(self.target) {
            if let Some(fault) = &first_fault {
                warn(&format!("{fault}; trying an older base"));
            }
            match self.download_base(base, dir) {
                Ok(()) => return Ok(base),
                Err(Trouble::Passing(fault)) if self.purpose != Purpose::Verify => {
                    first_fault.get_or_insert(fault);
                    fs::remove_dir_all(dir).map_err(|cause| unwritable(dir, &cause))?;
                }
                Err(trouble) => return Err(failed(trouble, REMEDY)),
            }
        }
        Err(Fatal::new(first_fault.unwrap_or_else(|| "the span has no base".into()), REMEDY))
    }

    fn download_base(&self, base: &BaseHeader, dir: &Path) -> Worked<()> {
        let unwritable = |cause| Trouble::Fatal(unwritable(dir, &cause));
        fs::create_dir(dir).map_err(unwritable)?;
        let total = base.files.iter().map(|file| file.size).sum();
        let mut progress = Progress::bytes("downloading the base", Some(total));
        let mut done = 0;
        let mut append = |name: &str, part: &[u8]| {
            let file = File::options().create(true).append(true).open(dir.join(name));
            file.and_then(|mut file| file.write_all(part)).map_err(unwritable)?;
            done += part.len() as u64;
            progress.set(done);
            Ok(())
        };
        self.source.runtime.block_on(self.source.archive.download(self.span, base, &mut append))?;
        for file in &base.files {
            File::open(dir.join(&file.name)).and_then(|it| it.sync_all()).map_err(unwritable)?;
        }
        if let Some(warning) = inspect_base(dir, self.purpose)? {
            warn(&warning);
        }
        Ok(sync_directory(dir)?)
    }

    /// Brings the state of a base to the moment.
    pub fn replay(
        &self,
        base: &BaseHeader,
        machine: &mut StateMachine<RocksEngine>,
    ) -> Result<Replayed, Fatal> {
        let total = self.span.log_bytes_behind(base);
        let mut progress = Progress::bytes("replaying the log", Some(total));
        let mut done = 0;
        let mut advance = |bytes| {
            done += bytes;
            progress.set(done);
        };
        let goal = (self.target, self.purpose == Purpose::Verify);
        let replaying = self.source.archive.replay(self.span, base, goal, machine, &mut advance);
        let replayed = self.source.runtime.block_on(replaying).map_err(|it| failed(it, REMEDY))?;
        drop(progress);
        if let (Target::Time(time_ms), Some((_, last))) = (self.target, self.span.range())
            && time_ms > last.time_ms
        {
            let end = time::local(last.time_ms);
            warn(&format!("the span ends at {end}: any writes after that are not in it"));
        }
        Ok(replayed)
    }
}

fn target(source: &Source, moment: Moment) -> Result<Target, Fatal> {
    let newest = source.spans.iter().map(|span| source.newest_revision(span)).max();
    let settled = moment.settle(newest.unwrap_or_default().cast_signed());
    match settled.map_err(|why| Fatal::new(why, "write the minutes as min, or all digits"))? {
        Moment::Revision(revision) | Moment::Either(revision, _) => {
            Ok(Target::Revision(revision.unsigned_abs()))
        }
        Moment::Time(time) => {
            let now_ms = time::now_ms();
            let ends = source.spans.iter().filter_map(Span::range).map(|(_, last)| last.time_ms);
            let time_ms = time.resolve(now_ms);
            if time_ms > ends.fold(now_ms + MAX_AHEAD_MS, u64::max) {
                let what = format!("the time {} is in the future", time::local(time_ms));
                return Err(Fatal::new(what, "check its zone, or write --to latest"));
            }
            Ok(Target::Time(time_ms))
        }
    }
}

fn describe(target: Target) -> String {
    match target {
        Target::Latest => "an end".to_owned(),
        Target::Revision(revision) => format!("revision {revision}"),
        Target::Time(time_ms) => format!("the time {}", time::local(time_ms)),
    }
}

fn warn(text: &str) {
    // If standard error cannot be written, there is nowhere to report that.
    let _unheard = writeln!(io::stderr(), "metastore: warning: {text}");
}

fn unwritable(dir: &Path, cause: &io::Error) -> Fatal {
    Fatal::storage(format!("cannot write to {}", dir.display()), cause)
}

/// Looks for damage that a file had before its upload, which the checksums of objects cannot show.
/// Returns a warning if the rebuild goes on in spite of a failure.
fn inspect_base(dir: &Path, purpose: Purpose) -> Worked<Option<String>> {
    if purpose == Purpose::Export {
        return Ok(None);
    }
    let Err(fatal) = Image::open(dir).and_then(|image| image.inspect()?.finish()) else {
        return Ok(None);
    };
    let verdict = if fatal.is_damage() { "is damaged" } else { "cannot be inspected" };
    let fault = format!("the base {verdict}: {}", fatal.what);
    match purpose {
        Purpose::Verify => Err(fault.into()),
        // The leader could read all keys, and older bases often share the file.
        _ if fatal.is_damage() => Ok(Some(format!(
            "{fault}; run `etcdctl defrag` on a member that is restored from it; if that member \
             stops, get the keys with `metastore backup export`"
        ))),
        _ => Ok(Some(fault)),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt as _;

    use super::*;
    use crate::storage::{
        Batch, Engine as _, Family,
        rocks::{Budget, Kind},
    };

    #[test]
    fn a_damaged_base_fails_a_verification_and_warns_a_restore() {
        let dir = tempfile::tempdir().unwrap();
        let state =
            RocksEngine::open(&dir.path().join("db"), Kind::State, &Budget::default()).unwrap();
        let mut rows = Batch::default();
        rows.put(Family::Current, b"key".to_vec(), vec![7; 100]);
        state.write(rows, true).unwrap();
        let base = dir.path().join("base");
        state.checkpoint(&base).unwrap();
        assert_eq!(inspect_base(&base, Purpose::Verify).unwrap(), None);

        let mut files = fs::read_dir(&base).unwrap().map(|file| file.unwrap().path());
        let table = files.find(|path| path.extension().is_some_and(|kind| kind == "sst")).unwrap();
        File::options().write(true).open(table).unwrap().write_all_at(b"damage", 4).unwrap();
        let verified = inspect_base(&base, Purpose::Verify);
        assert!(
            matches!(&verified, Err(Trouble::Passing(why)) if why.contains("base is damaged")),
            "{verified:?}"
        );
        assert!(inspect_base(&base, Purpose::Restore).unwrap().unwrap().contains("defrag"));
        assert_eq!(inspect_base(&base, Purpose::Export).unwrap(), None);
    }
}
