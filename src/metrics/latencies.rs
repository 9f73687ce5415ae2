//! Histogram of request latencies that takes no lock.
//!
//! The histogram of prometheus-client takes a mutex for each value. Every request is measured, so
//! all threads that serve clients would queue for it.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use prometheus_client::{
    encoding::{EncodeMetric, MetricEncoder, NoLabelSet},
    metrics::{MetricType, TypedMetric},
};

use super::{LATENCY_BUCKETS, latency_buckets};

/// Upper bound of the first bucket. Each further bound is twice the previous one.
const FIRST_BOUND: Duration = Duration::from_micros(100);

/// Durations of requests, in buckets from 0.1 ms to 105 s. Clones share the counts.
#[derive(Debug, Clone, Default)]
pub(super) struct Latencies(Arc<Counts>);

#[derive(Debug, Default)]
struct Counts {
    /// The last bucket has no upper bound.
    buckets: [AtomicU64; LATENCY_BUCKETS as usize + 1],
    /// Nanoseconds would overflow within a year of 1,000 open streams.
    sum_micros: AtomicU64,
}

impl Latencies {
    pub(super) fn observe(&self, elapsed: Duration) {
        let multiple = elapsed.as_nanos().div_ceil(FIRST_BOUND.as_nanos());
        let doublings = multiple.next_power_of_two().ilog2();
        self.0.buckets[doublings.min(LATENCY_BUCKETS.into()) as usize].fetch_add(1, Relaxed);
        let micros = (elapsed.as_nanos() + 500) / 1000;
        self.0.sum_micros.fetch_add(u64::try_from(micros).unwrap_or_default(), Relaxed);
    }
}

impl TypedMetric for Latencies {
    const TYPE: MetricType = MetricType::Histogram;
}

impl EncodeMetric for Latencies {
    fn encode(&self, mut encoder: MetricEncoder) -> fmt::Result {
        let bounds = latency_buckets(FIRST_BOUND.as_secs_f64()).chain([f64::INFINITY]);
        let counts = self.0.buckets.iter().map(|count| count.load(Relaxed));
        let buckets: Vec<_> = bounds.zip(counts).collect();
        // Follows from the buckets, so that both agree while other threads count.
        let count = buckets.iter().map(|(_, count)| count).sum();
        let sum = Duration::from_micros(self.0.sum_micros.load(Relaxed));
        encoder.encode_histogram::<NoLabelSet>(sum.as_secs_f64(), count, &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        Self::TYPE
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::{
        encoding::text,
        metrics::histogram::Histogram,
        registry::{Metric, Registry},
    };

    use super::*;

    /// Returns the sum of a histogram, and all other lines of its text.
    fn scrape(histogram: impl Metric) -> (f64, Vec<String>) {
        let mut registry = Registry::default();
        registry.register("took", "Duration", histogram);
        let mut encoded = String::new();
        text::encode(&mut encoded, &registry).unwrap();
        let sum = encoded.lines().find_map(|line| line.strip_prefix("took_sum ")).unwrap();
        let others = encoded.lines().filter(|line| !line.starts_with("took_sum"));
        (sum.parse().unwrap(), others.map(str::to_owned).collect())
    }

    #[test]
    fn a_scrape_equals_that_of_the_librarys_histogram() {
        let ours = Latencies::default();
        let theirs = Histogram::new(latency_buckets(100e-6));
        let near_bounds = (0..24).flat_map(|power| [(100 << power) - 1, (100 << power) + 1]);
        for micros in near_bounds.chain([0, 100, 200]) {
            let elapsed = Duration::from_micros(micros);
            ours.observe(elapsed);
            theirs.observe(elapsed.as_secs_f64());
        }
        let (our_sum, our_lines) = scrape(ours);
        let (their_sum, their_lines) = scrape(theirs);
        assert_eq!(our_lines, their_lines);
        assert!((our_sum - their_sum).abs() < 1e-6, "{our_sum} and {their_sum}");
    }
}
