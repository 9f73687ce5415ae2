//! Ids and ports of the members. The data directory keeps them for the next start.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, ErrorKind, Write as _},
    path::Path,
};

use rustix::{
    fs::{FlockOperation, flock},
    io::Errno,
};
use serde::{Deserialize, Serialize};

use super::{MAX_MEMBERS, refused};
use crate::error::Fatal;

const FILE: &str = "playground.json";
const VERSION: u32 = 1;
const DEFAULT_MEMBERS: u16 = 3;
const DEFAULT_PORT: u16 = 12380;

/// Content of `playground.json`.
#[derive(Serialize, Deserialize)]
pub struct Layout {
    version: u32,
    /// Client port of member 1.
    port: u16,
    /// Number of members at the first start. Members with higher ids joined later.
    pub founders: u16,
    /// Ids of the present members.
    pub members: BTreeSet<u16>,
    /// Highest id so far. A cluster never accepts the id of a removed member again.
    pub last_id: u16,
}

impl Layout {
    /// Returns the stored layout, or a new one. Options must not contradict a stored layout.
    pub fn open(dir: &Path, members: Option<u16>, port: Option<u16>) -> Result<Self, Fatal> {
        let path = dir.join(FILE);
        let bytes = match fs::read(&path) {
            Err(cause) if cause.kind() == ErrorKind::NotFound => {
                return Ok(Self::new(dir, members, port));
            }
            read => read.map_err(refused(format!("read {}", path.display())))?,
        };
        let stored =
            serde_json::from_slice(&bytes).ok().filter(Self::is_valid).ok_or_else(|| {
                let what = format!("{} is damaged, or from a newer version", path.display());
                Fatal::new(what, "choose another --data-dir")
            })?;
        let fits = |count| count == stored.founders || usize::from(count) == stored.members.len();
        if members.is_none_or(fits) && port.is_none_or(|port| port == stored.port) {
            return Ok(stored);
        }
        let (dir, Self { founders, port, .. }) = (dir.display(), stored);
        Err(Fatal::new(
            format!("the playground in {dir} was made with --members {founders} --port {port}"),
            "leave these options out, or choose another --data-dir",
        ))
    }

    fn new(dir: &Path, members: Option<u16>, port: Option<u16>) -> Self {
        // The members of the Procfile leave data, but no layout.
        let found = (1..=MAX_MEMBERS).take_while(|id| dir.join(format!("{id}/raft")).exists());
        let founders = members.or(found.last()).unwrap_or(DEFAULT_MEMBERS);
        let (port, members) = (port.unwrap_or(DEFAULT_PORT), (1..=founders).collect());
        Self { version: VERSION, port, founders, members, last_id: founders }
    }

    fn is_valid(&self) -> bool {
        let mut ids = self.members.iter().chain([&self.last_id]);
        self.version == VERSION && ids.all(|id| (1..=MAX_MEMBERS).contains(id))
    }

    /// Replaces the stored layout atomically.
    pub fn save(&self, dir: &Path) -> Result<(), Fatal> {
        let path = dir.join(FILE);
        let write = || -> io::Result<()> {
            let mut file = tempfile::NamedTempFile::new_in(dir)?;
            file.write_all(&serde_json::to_vec(self)?)?;
            file.as_file().sync_all()?;
            file.persist(&path)?;
            File::open(dir)?.sync_all()
        };
        write().map_err(refused(format!("write {}", path.display())))
    }

    /// Returns the client port and the peer port of a member.
    pub fn ports(&self, id: u16) -> Result<[u16; 2], Fatal> {
        // The Procfile's pattern, as far as there are port numbers for it.
        if self.port == DEFAULT_PORT && id <= 6 {
            let client = DEFAULT_PORT + (id - 1) * 10_000;
            return Ok([client, client - 1]);
        }
        match self.port.checked_add(2 * id - 1) {
            Some(peer) if self.port > 0 => Ok([peer - 1, peer]),
            _ => Err(Fatal::new(
                format!("--port {} leaves no ports for member {id}", self.port),
                "choose one from 1024 to 65500",
            )),
        }
    }
}

/// Creates the directory, and keeps other playgrounds out while the returned file is open.
pub fn lock(dir: &Path) -> Result<File, Fatal> {
    let file = fs::create_dir_all(dir).and_then(|()| File::create(dir.join("playground.lock")));
    let file = file.map_err(refused(format!("use the directory {}", dir.display())))?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Err(Errno::WOULDBLOCK) => Err(Fatal::new(
            format!("a playground already runs in {}", dir.display()),
            "end it, or choose another --data-dir and --port",
        )),
        locked => locked.map(|()| file).map_err(refused(format!("lock {}", dir.display()))),
    }
}
