//! Measures the members' memory and open files, and checks them against limits.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::{task::JoinHandle, time::interval};

use crate::{
    Figures, Result,
    process::{Group, Usage, within},
};

/// Interval between two samples.
const LOOK: Duration = Duration::from_millis(250);

/// Maximum memory of a member after an abuse, in MiB: the databases' caches, and memory that the
/// allocator retains.
const MEMORY_AT_REST_MIB: u64 = 1 << 10;

/// Number of files that a member may have open after an abuse in addition to those before it.
const FILES_SLACK: u64 = 100;

/// Maximum time for a member to release the memory and files that an abuse used.
const RECOVERY: Duration = Duration::from_secs(45);

/// Samples each member periodically. Dropping it ends that.
#[derive(Debug)]
pub struct Watch {
    pids: Vec<(u64, u32)>,
    /// Memory budget of a member in MiB.
    budget_mib: u64,
    peaks: Arc<Peaks>,
    task: JoinHandle<()>,
}

// A lock because one task samples and another reads; held for one update.
#[derive(Debug, Default)]
struct Peaks(Mutex<Peak>);

/// Peak usage of any member, and the number of samples.
#[derive(Debug, Clone, Copy, Default)]
pub struct Peak {
    /// Memory in MiB.
    pub memory_mib: u64,
    /// Number of open files.
    pub files: u64,
    looks: u64,
}

impl Peaks {
    fn lock(&self) -> MutexGuard<'_, Peak> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn note(&self, usage: Usage) {
        let mut peak = self.lock();
        peak.memory_mib = peak.memory_mib.max(usage.memory_kib >> 10);
        peak.files = peak.files.max(usage.files);
        peak.looks += 1;
    }
}

impl Watch {
    /// Starts sampling the members of a group. All of them must be running.
    pub fn start(group: &Group, budget_mib: u64) -> Self {
        let with_pid = group.members().iter().filter_map(|member| Some((member.id, member.pid()?)));
        let pids: Vec<_> = with_pid.collect();
        let peaks = Arc::<Peaks>::default();
        let (looked, noted) = (pids.clone(), Arc::clone(&peaks));
        let task = tokio::spawn(async move {
            let mut looks = interval(LOOK);
            loop {
                looks.tick().await;
                for usage in looked.iter().filter_map(|(_, pid)| Usage::of(*pid)) {
                    noted.note(usage);
                }
            }
        });
        Self { pids, budget_mib, peaks, task }
    }

    /// Returns the peak since the last call, and checks it against the budget.
    pub fn peak(&self, what: &str, figures: &Figures) -> Peak {
        let peak = std::mem::take(&mut *self.peaks.lock());
        figures.count("looks at memory and files", peak.looks);
        if peak.memory_mib > self.budget_mib {
            let memory = peak.memory_mib;
            figures.violation(format!(
                "{what}: a member took {memory} MiB of memory, of a budget of {}",
                self.budget_mib
            ));
        }
        peak
    }

    /// Returns the current usage of each member.
    pub fn now(&self) -> Vec<(u64, Usage)> {
        let usage = |(id, pid): &(u64, u32)| Some((*id, Usage::of(*pid)?));
        self.pids.iter().filter_map(usage).collect()
    }

    /// Waits until each member has released the memory and files that an abuse used.
    pub async fn recovered(
        &self,
        what: &str,
        before: &[(u64, Usage)],
        figures: &Figures,
    ) -> Result<()> {
        let mut last = Vec::new();
        let recovered = within(RECOVERY, "memory and files as before", async || {
            last = self.now();
            let files_before = |id| before.iter().find(|(of, _)| *of == id).map(|(_, u)| u.files);
            let is_back = |(id, usage): &(u64, Usage)| {
                usage.memory_kib >> 10 <= MEMORY_AT_REST_MIB
                    && files_before(*id).is_some_and(|files| usage.files <= files + FILES_SLACK)
            };
            (last.len() == before.len() && last.iter().all(is_back)).then_some(())
        });
        if recovered.await.is_err() {
            figures.violation(format!("{what}: not given back: {before:?}, then {last:?}"));
        }
        figures.count("recoveries", 1);
        Ok(())
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.task.abort();
    }
}
