//! Restores random moments from the continuous back-up of a cluster that has suffered faults.
//!
//! Three members back up to a real S3 server, through a proxy that stalls, answers with errors and
//! loses answers. Under load their leaders are killed and paused, and the power of their disks is cut.
//! Each restored moment is then started as a member, and must equal the cluster's own state.

mod moments;
mod proxy;
mod s3;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::Instant,
};

use rand::RngExt as _;
use tempfile::TempDir;

use crate::{
    Failure, Figures, Result,
    drive::drive,
    faults::power::{self, Disk, Filesystem},
    ledger::Ledger,
    load::Dice,
    process::{DEADLINE, Group},
    report::During as _,
};
use moments::{Archive, KEEP};
use proxy::{Behaviour, Proxy};
use s3::S3Server;

/// Number of restores after each series of faults.
const RESTORES_PER_SERIES: u64 = 10;

/// Faults of the cluster in one series. Each meets another behaviour of the store in the next series.
const FAULTS: [Fault; 5] =
    [Fault::KillLeader, Fault::CutAll, Fault::PauseLeader, Fault::CutLeader, Fault::KillLeader];

const BEHAVIOURS: [Behaviour; 4] =
    [Behaviour::LosesAnswers, Behaviour::Sound, Behaviour::Stalls, Behaviour::Errs];

/// Number of concurrent writers, and the size of their values in bytes.
const WRITERS: usize = 2;
const VALUE_BYTES: usize = 300;

/// Options of the job.
#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Number of moments to restore.
    #[arg(long, default_value_t = 100)]
    pub restores: u64,

    /// Path of SeaweedFS's program, which is the S3 server.
    #[arg(long, value_name = "PATH", default_value = "weed")]
    pub weed: PathBuf,

    /// Seed of the random choices [default: random].
    #[arg(long)]
    pub seed: Option<u64>,
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    KillLeader,
    PauseLeader,
    CutLeader,
    CutAll,
}

/// Runs the job. Returns its figures, whether it passed or failed. It must run before anything else
/// starts a process.
///
/// # Errors
/// When the job could not be completed.
pub fn run(binary: &Path, options: &Options) -> Result<Figures> {
    let figures = Figures::new(format!("backup --restores {}", options.restores));
    let seed = options.seed.unwrap_or_else(|| rand::rng().random());
    println!("backup: seed {seed}");
    figures.require("equal restores", options.restores);
    thread::scope(|scope| {
        // On a separate thread, because its mounts are private.
        let job = scope.spawn(|| {
            power::private_mounts()?;
            drive(async {
                let mut scene = Scene::new(binary, &options.weed, seed, &figures).await?;
                let result = scene.run(options.restores).await;
                if result.is_err() || figures.violations() > 0 {
                    eprintln!("backup: logs are kept in {}", scene.group.keep_dir().display());
                }
                result
            })
        });
        job.join().map_err(|_| Failure::failed("the job panicked"))?
    })?;
    Ok(figures)
}

/// The cluster and its store.
struct Scene<'a> {
    figures: &'a Figures,
    dice: Dice,
    // Dropped in this order: processes, their disks, the directory of the disks.
    group: Group,
    disks: BTreeMap<u64, Disk>,
    _images: TempDir,
    proxy: Proxy,
    archive: Archive,
    ledger: Arc<Ledger>,
}

impl<'a> Scene<'a> {
    async fn new(binary: &Path, weed: &Path, seed: u64, figures: &'a Figures) -> Result<Self> {
        let mut group = Group::on_loopback(binary, 3)?;
        let images =
            TempDir::with_prefix("metastore-disks-").during("make a directory for disks")?;
        let server = S3Server::start(weed).await?;
        let proxy = Proxy::start(server.address()).await?;
        let mut disks = BTreeMap::new();
        for member in group.members_mut() {
            let disk = Disk::new(Filesystem::Ext4, &images.path().join(member.id.to_string()))?;
            member.set_data_dir(&disk.path().join("data"));
            // Without the back-up, the log would be truncated all the time.
            member.set("--snapshot-count", "50");
            member.set("--backup-url", s3::URL);
            member.set("--backup-max-lag", "400ms");
            member.set("--backup-keep", format!("{}s", KEEP.as_secs()));
            for (name, value) in s3::variables(proxy.address()) {
                member.set_variable(name, value);
            }
            disks.insert(member.id, disk);
        }
        let archive = Archive::new(binary, server);
        let ledger = Ledger::new(VALUE_BYTES);
        let dice = Dice::new(seed, 0);
        Ok(Self { figures, dice, group, disks, _images: images, proxy, archive, ledger })
    }

    async fn run(&mut self, restores: u64) -> Result<()> {
        let mut behaviours = BEHAVIOURS.into_iter().cycle();
        let mut left = restores;
        while left > 0 {
            self.group.start_all().await?;
            self.archive.wait_current(&self.group).await?;
            let mut revisions = Vec::new();
            for (fault, behaviour) in FAULTS.into_iter().zip(&mut behaviours) {
                eprintln!("backup: {fault:?}, store {behaviour:?}");
                revisions.push((Instant::now(), moments::revision(&self.group).await?));
                self.suffer(fault, behaviour).await.during(format!("{fault:?}, {behaviour:?}"))?;
            }
            self.archive.wait_current(&self.group).await?;
            let count = left.min(RESTORES_PER_SERIES);
            let moments = self.archive.choose(&mut self.group, count, &mut self.dice).await?;
            self.archive.check_kept(&revisions, self.figures)?;
            for moment in moments {
                self.archive.check_restore(&moment, self.figures).await?;
            }
            self.archive.verify()?;
            self.figures.count("verifications", 1);
            left -= count;
        }
        Ok(())
    }

    /// Makes the store misbehave, and hits the cluster while writes wait for their upload.
    async fn suffer(&mut self, fault: Fault, behaviour: Behaviour) -> Result<()> {
        let writers = self.ledger.start_writers(WRITERS, &self.group.endpoints());
        moments::churn(&self.group, &mut self.dice).await;
        self.proxy.behave(behaviour);
        self.proxy.wait_request().await?;
        self.ledger.wait_more(self.dice.between(5, 50), DEADLINE).await?;
        let leader = self.group.leader().await?;
        match fault {
            Fault::KillLeader => self.group.member_mut(leader)?.kill(),
            Fault::PauseLeader => self.group.member_mut(leader)?.pause()?,
            Fault::CutLeader => self.cut(&[leader]).await?,
            Fault::CutAll => {
                self.cut(&self.group.ids()).await?;
                self.group.start_all().await?;
            }
        }
        // Writes go on, whatever the store does.
        self.ledger.wait_more(self.dice.between(10, 50), DEADLINE).await?;
        self.proxy.behave(Behaviour::Sound);
        if self.group.member(leader)?.is_paused() {
            self.group.member_mut(leader)?.resume()?;
        }
        self.group.start_all().await?;
        self.figures.count(
            if matches!(fault, Fault::CutLeader | Fault::CutAll) {
                "power cuts"
            } else {
                "lost leaders"
            },
            1,
        );
        self.figures.count("faults of the store", u64::from(behaviour != Behaviour::Sound));
        writers.stop().await
    }

    /// Cuts the power of members, and mounts their disks again.
    async fn cut(&mut self, victims: &[u64]) -> Result<()> {
        victims.iter().filter_map(|id| self.disks.get(id)).try_for_each(Disk::cut)?;
        for (id, disk) in self.disks.iter_mut().filter(|(id, _)| victims.contains(id)) {
            self.group.member_mut(*id)?.kill();
            disk.unmount().await?;
            disk.mount()?;
        }
        Ok(())
    }
}
