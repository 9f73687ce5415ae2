//! Result of a run, as text and as JSON.

use std::{collections::BTreeMap, fmt, time::Duration};

use rustix::time::{ClockId, clock_gettime};
use serde::Serialize;

use crate::{kubernetes::Summary, plan::Plan, stats::Tally};

/// Result of a run. Its JSON has the same field names.
#[derive(Debug, Serialize)]
pub struct Report {
    /// Workload of the clients.
    pub workload: &'static str,
    /// API that the clients used.
    pub api: &'static str,
    /// Client URLs of the members.
    pub endpoints: Vec<String>,
    /// Number of connections.
    pub connections: u64,
    /// Number of clients.
    pub clients: u64,
    /// Number of client threads.
    pub threads: usize,
    /// Size of a key, in bytes.
    pub key_size: usize,
    /// Size of a value, in bytes.
    pub value_size: usize,
    /// Number of different keys.
    pub key_space: u64,
    /// Successful requests; for the watch workload, delivered events.
    #[serde(flatten)]
    pub figures: Figures,
    /// For the watch workload, the writes that caused the events.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub puts: Option<Figures>,
    /// Number of transactions that read instead of writing, because the key had changed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub conflicts: Option<u64>,
    /// For the workload `kubernetes`, everything that it did.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kubernetes: Option<Summary>,
    /// CPU time that this program used, in seconds. Includes the time before the measurement, such
    /// as filling.
    pub client_cpu_seconds: f64,
    /// The same CPU time, as a share of one processor over the whole run.
    pub client_cpu_share: f64,
}

/// Throughput, latency and errors.
#[derive(Debug, Serialize)]
pub struct Figures {
    /// Number of successes.
    pub operations: u64,
    /// Duration of the measurement, in seconds.
    pub seconds: f64,
    /// Successes per second.
    pub per_second: f64,
    /// Latencies in microseconds.
    pub latency_us: Latencies,
    /// Number of failures, by error message.
    pub errors: BTreeMap<String, u64>,
}

/// Latencies of successes, in microseconds.
#[derive(Debug, Serialize)]
pub struct Latencies {
    /// Median.
    pub p50: f64,
    /// 90th percentile.
    pub p90: f64,
    /// 99th percentile.
    pub p99: f64,
    /// 99.9th percentile.
    pub p999: f64,
    /// Maximum.
    pub max: f64,
}

impl Figures {
    /// Summarizes the statistics of a measurement of this duration.
    pub fn new(tally: &Tally, measured: Duration) -> Self {
        let seconds = measured.as_secs_f64();
        Self {
            operations: tally.count(),
            seconds,
            per_second: tally.count() as f64 / seconds.max(f64::MIN_POSITIVE),
            latency_us: Latencies {
                p50: tally.percentile_us(50.0),
                p90: tally.percentile_us(90.0),
                p99: tally.percentile_us(99.0),
                p999: tally.percentile_us(99.9),
                max: tally.longest_us(),
            },
            errors: tally.errors().clone(),
        }
    }
}

impl Report {
    /// Creates the report of a run. `took` is its total duration, and `cpu_before` the CPU time
    /// that this process had used before it.
    pub fn new(plan: &Plan, figures: Figures, (took, cpu_before): (Duration, Duration)) -> Self {
        let options = &plan.options;
        let cpu = process_cpu().saturating_sub(cpu_before);
        Self {
            workload: options.workload.name(),
            api: options.api.name(),
            endpoints: options.endpoints.clone(),
            connections: plan.connections_used(),
            clients: options.clients,
            threads: options.threads,
            key_size: options.key_size,
            value_size: options.value_size,
            key_space: options.key_space,
            figures,
            puts: None,
            conflicts: None,
            kubernetes: None,
            client_cpu_seconds: cpu.as_secs_f64(),
            client_cpu_share: cpu.as_secs_f64() / took.as_secs_f64().max(f64::MIN_POSITIVE),
        }
    }

    /// Returns whether any request succeeded.
    pub fn has_result(&self) -> bool {
        self.figures.operations > 0
    }
}

/// Returns the CPU time that this process has used so far.
pub fn process_cpu() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    let seconds = u64::try_from(time.tv_sec).unwrap_or_default();
    Duration::new(seconds, u32::try_from(time.tv_nsec).unwrap_or_default())
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { workload, api, clients, connections, .. } = self;
        let endpoints = self.endpoints.join(", ");
        write!(
            f,
            "{workload} over {api}: {clients} clients on {connections} connections to {endpoints}"
        )?;
        let Self { key_size, key_space, value_size, .. } = self;
        match &self.kubernetes {
            Some(summary) => writeln!(f, "\nall {summary}")?,
            None => writeln!(
                f,
                "; keys of {key_size} bytes, {key_space} of them; values of {value_size} bytes"
            )?,
        }
        match &self.puts {
            Some(puts) => {
                write!(f, "writes:      {puts}")?;
                write!(f, "deliveries:  {}", self.figures)?;
            }
            None => write!(f, "{}", self.figures)?,
        }
        if let Some(conflicts) = self.conflicts {
            writeln!(f, "conflicts:   {conflicts} of them read, since the key had changed")?;
        }
        write!(
            f,
            "client:      {:.2} s of processor time, {:.0} % of one processor",
            self.client_cpu_seconds,
            self.client_cpu_share * 100.0
        )
    }
}

impl fmt::Display for Figures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { operations, seconds, per_second, latency_us, errors } = self;
        let ms = |micros: f64| micros / 1e3;
        writeln!(f, "{per_second:.0} a second ({operations} in {seconds:.2} s)")?;
        writeln!(
            f,
            "latency:     p50 {:.3} ms, p90 {:.3}, p99 {:.3}, p99.9 {:.3}, max {:.3}",
            ms(latency_us.p50),
            ms(latency_us.p90),
            ms(latency_us.p99),
            ms(latency_us.p999),
            ms(latency_us.max),
        )?;
        for (kind, count) in errors {
            writeln!(f, "errors:      {count} × {kind}")?;
        }
        Ok(())
    }
}
