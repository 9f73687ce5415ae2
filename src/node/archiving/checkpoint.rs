//! The files of a base: a checkpoint of the state database, which is hashed and then read.

use std::{
    cell::Cell,
    fs::{self, File},
    io,
    os::unix::fs::FileExt as _,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use tokio_util::sync::CancellationToken;

use crate::{
    archive::{Checkpoint, Listed},
    check::Hash,
    error::{Trouble, Worked},
    machine,
    node::{
        check::pace::{Pace, TURN},
        data_dir::{DataDir, MadeSnapshot},
    },
    proto::ArchivePosition,
    storage::rocks::{Image, RocksEngine, bulk_read, unshared_bytes},
};

/// Problem of a checkpoint that keeps replaced files on a disk that is filling up.
const NO_ROOM: &str = "a base was given up, because it kept old files while the disk filled up";

/// A checkpoint whose every record has been read, so that no damaged file becomes a base.
pub(super) struct BaseFiles {
    snapshot: MadeSnapshot,
    data_dir: DataDir,
    files: Vec<Listed>,
    position: ArchivePosition,
    hash: Hash,
    /// Bytes per second at which the files are read; 0 for no limit.
    rate: u64,
    /// Time before which the next part is not read.
    next_read: Cell<Instant>,
}

impl BaseFiles {
    /// Makes and hashes a checkpoint on another thread, which gives up when the caller does.
    pub async fn make(state: RocksEngine, data_dir: DataDir, rate: u64) -> Worked<Self> {
        let abandoned = CancellationToken::new();
        let _caller = abandoned.clone().drop_guard();
        let making = tokio::task::spawn_blocking(move || {
            let snapshot = data_dir.new_snapshot();
            state.checkpoint(&snapshot.dir)?;
            drop(state);
            let files = list(&snapshot.dir).map_err(unreadable)?;
            let (position, hash) = bulk_read(|| hash(&snapshot.dir, &data_dir, &abandoned))?;
            let next_read = Cell::new(Instant::now());
            Ok(Self { snapshot, data_dir, files, position, hash, rate, next_read })
        });
        making.await.unwrap_or_else(|cause| Err(format!("no base was made: {cause}").into()))
    }
}

fn list(dir: &Path) -> io::Result<Vec<Listed>> {
    let listed = fs::read_dir(dir)?.map(|entry| {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        Ok(Listed { name, size: entry.metadata()?.len() })
    });
    listed.collect()
}

/// Hashes a checkpoint at the pace of the consistency check.
fn hash(
    dir: &Path,
    data_dir: &DataDir,
    abandoned: &CancellationToken,
) -> Worked<(ArchivePosition, Hash)> {
    let begun = Instant::now();
    let pace = Pace { room_at_start: data_dir.free_bytes() };
    let turn_begun = Cell::new(begun);
    let go_on = || {
        let turn = turn_begun.get().elapsed();
        if turn >= TURN {
            let pause = pace.pause(turn, begun.elapsed(), data_dir.free_bytes(), rand::random());
            thread::sleep(pause.filter(|_| !abandoned.is_cancelled()).ok_or(NO_ROOM)?);
            turn_begun.set(Instant::now());
        }
        Ok::<_, Trouble>(())
    };
    let hashed = machine::hash_checkpoint(Image::open(dir)?, &go_on)?;
    let (applied, hash) = hashed.ok_or("a base waits for the end of a large deletion")?;
    Ok((applied.into(), hash.hash))
}

fn unreadable(cause: io::Error) -> Trouble {
    format!("cannot read the files of a base: {cause}").into()
}

impl Checkpoint for BaseFiles {
    fn position(&self) -> ArchivePosition {
        self.position
    }

    fn hash(&self) -> Hash {
        self.hash
    }

    fn files(&self) -> Vec<Listed> {
        self.files.clone()
    }

    /// RocksDB never changes a table or blob file, nor reuses its number. A leader installs no snapshot,
    /// so a term has one database.
    fn is_immutable(&self, file: &str) -> bool {
        Path::new(file).extension().is_some_and(|kind| kind == "sst" || kind == "blob")
    }

    async fn read(&self, file: &str, offset: u64, length: u64) -> Worked<Bytes> {
        tokio::time::sleep_until(self.next_read.get().into()).await;
        let pause = (length * 1_000_000).checked_div(self.rate).unwrap_or_default();
        self.next_read.set(Instant::now() + Duration::from_micros(pause));
        // A slow store may hold the files for hours.
        if unshared_bytes(&self.snapshot.dir) > self.data_dir.free_bytes() {
            return Err(NO_ROOM.into());
        }
        let mut part = vec![0; length as usize];
        let file = File::open(self.snapshot.dir.join(file)).map_err(unreadable)?;
        file.read_exact_at(&mut part, offset).map_err(unreadable)?;
        Ok(part.into())
    }
}
