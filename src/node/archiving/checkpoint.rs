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
    error::{Fatal, Trouble, Worked},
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

/// Bytes that are inspected between two looks at the clock.
const INSPECTION_STEP_BYTES: u64 = 64 << 10;

/// A checkpoint that has been inspected, so that no damaged file becomes a base.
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

/// Hashes and inspects a checkpoint at the pace of the consistency check.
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
    let hashed = machine::hash_checkpoint(Image::reader(dir)?, &go_on)?;
    let (applied, hash) = hashed.ok_or("a base waits for the end of a large deletion")?;
    inspect(dir, &go_on)?;
    Ok((applied.into(), hash.hash))
}

/// Looks for damage, also in the blocks that a hash does not need. Calls `go_on` between its steps.
fn inspect(dir: &Path, go_on: &dyn Fn() -> Worked<()>) -> Worked<()> {
    // All data were just read for the hash, so the member can go on. It may be the only one.
    let held_up = |fatal: Fatal| {
        let remedy = if fatal.is_damage() { "; run `etcdctl defrag` on this member" } else { "" };
        format!("no base was made: {}{remedy}", fatal.what)
    };
    let image = Image::open(dir).map_err(held_up)?;
    let mut inspection = image.inspect()?;
    let mut bytes = 0;
    while !inspection.is_finished() {
        go_on()?;
        bytes += INSPECTION_STEP_BYTES;
        inspection.read_to(bytes).map_err(held_up)?;
    }
    Ok(())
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        machine::StateMachine,
        proto::{Founder, FoundingRecord},
        storage::{Batch, Engine as _, Family},
    };

    #[tokio::test]
    async fn damage_that_no_hash_reads_becomes_no_base() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(dir.path().to_owned()).unwrap();
        let state = data_dir.create_state("state-1").unwrap();
        let founder = Founder { id: 1, peer_url: "http://a:1".to_owned(), incarnation: 1 };
        StateMachine::bootstrap(&state, &FoundingRecord { founders: vec![founder] }).unwrap();
        let mut rows = Batch::default();
        for number in 0..20_000_u64 {
            rows.put(Family::Current, number.to_be_bytes().to_vec(), vec![7; 8]);
        }
        state.write(rows, true).unwrap();
        state.compact();
        let mut deletion = Batch::default();
        deletion.delete_range(Family::Current, vec![0], vec![1]);
        state.write(deletion, true).unwrap();
        let intact = BaseFiles::make(state.clone(), data_dir.clone(), 0).await.unwrap();

        // The checkpoint shares its tables with the database.
        let tables = intact.files.iter().filter(|file| intact.is_immutable(&file.name));
        let table = tables.max_by_key(|file| file.size).unwrap();
        let path = intact.snapshot.dir.join(&table.name);
        let file = File::options().write(true).open(path).unwrap();
        file.write_all_at(b"damage", table.size / 2).unwrap();
        let made = BaseFiles::make(state, data_dir, 0).await;
        assert!(matches!(made, Err(Trouble::Passing(why)) if why.contains("checksum mismatch")));
    }
}
