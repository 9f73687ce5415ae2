//! Counts what the workload did in a period.

use std::{fmt, time::Duration};

use serde::Serialize;

use crate::{report::Figures, stats::Tally};

/// Seconds between two renewals of a node's lease: the default of Kubernetes' kubelet.
const RENEWAL_SECONDS: f64 = 10.0;

/// Counts of a period.
#[derive(Debug, Clone, Default)]
pub struct Activity {
    /// Time from the start of the run until the end of the period.
    pub end: Duration,
    /// Duration of the period.
    pub length: Duration,
    pub(super) writes: Tally,
    pub(super) pages: Tally,
    pub(super) counts: Counts,
}

/// Counts that are added up over periods.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct Counts {
    /// Renewals of node leases.
    pub renewals: u64,
    /// Bytes of the values that were written.
    pub written_bytes: u64,
    /// Writes that read instead, because the key had changed.
    pub conflicts: u64,
    /// Events that watches received and verified.
    pub watch_events: u64,
    /// Watches that went on after their stream broke.
    pub resumed_watches: u64,
    /// Lists that were read to their end.
    pub lists: u64,
    /// Compactions that succeeded.
    pub compactions: u64,
    /// Compactions that failed.
    pub failed_compactions: u64,
}

/// Result of a period. Its JSON has the same field names.
#[derive(Debug, Serialize)]
pub struct Summary {
    /// Time from the start of the run until the end of the period, in seconds.
    pub end_seconds: f64,
    /// Number of nodes that renew their leases as often as the workload did.
    pub nodes: u64,
    /// Writes of all kinds.
    pub writes: Figures,
    /// Pages of lists.
    pub pages: Figures,
    /// Everything else.
    #[serde(flatten)]
    pub counts: Counts,
}

impl Activity {
    /// Adds the period that follows this one.
    pub fn extend(&mut self, next: &Self) {
        self.end = next.end;
        self.length += next.length;
        self.writes.merge(&next.writes);
        self.pages.merge(&next.pages);
        self.counts.renewals += next.counts.renewals;
        self.counts.written_bytes += next.counts.written_bytes;
        self.counts.conflicts += next.counts.conflicts;
        self.counts.watch_events += next.counts.watch_events;
        self.counts.resumed_watches += next.counts.resumed_watches;
        self.counts.lists += next.counts.lists;
        self.counts.compactions += next.counts.compactions;
        self.counts.failed_compactions += next.counts.failed_compactions;
    }

    /// Returns the rates and latencies of the period.
    pub fn summary(&self) -> Summary {
        let seconds = self.length.as_secs_f64().max(f64::MIN_POSITIVE);
        Summary {
            end_seconds: self.end.as_secs_f64(),
            nodes: (self.counts.renewals as f64 / seconds * RENEWAL_SECONDS).round() as u64,
            writes: Figures::new(&self.writes, self.length),
            pages: Figures::new(&self.pages, self.length),
            counts: self.counts,
        }
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { end_seconds, nodes, writes, pages, counts } = self;
        write!(
            f,
            "{end_seconds:.0} s: {:.0} writes a second, as of {nodes} nodes, p50 {:.1} ms, p99 \
             {:.1} ms; {} watch events; {} lists, p99 of a page {:.1} ms; {} compactions",
            writes.per_second,
            writes.latency_us.p50 / 1e3,
            writes.latency_us.p99 / 1e3,
            counts.watch_events,
            counts.lists,
            pages.latency_us.p99 / 1e3,
            counts.compactions,
        )?;
        let rare = [
            ("failed compaction", counts.failed_compactions),
            ("resumed watch", counts.resumed_watches),
        ];
        let errors = writes.errors.iter().chain(&pages.errors);
        let errors = errors.map(|(kind, count)| (kind.as_str(), *count));
        for (kind, count) in rare.into_iter().chain(errors).filter(|(_, count)| *count > 0) {
            write!(f, "; {count} × {kind}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_renews_its_lease_every_ten_seconds() {
        let counts = Counts { renewals: 600_000, ..Counts::default() };
        let mut period = Activity { length: Duration::from_secs(60), counts, ..Default::default() };
        assert_eq!(period.summary().nodes, 100_000);
        period.extend(&Activity { length: Duration::from_secs(60), ..Default::default() });
        assert_eq!(period.summary().nodes, 50_000);
    }
}
