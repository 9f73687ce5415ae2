//! Options of `metastore bench`.

use std::{
    fmt::Display,
    io::{self, Write},
    time::Duration,
};

use clap::Args;
use metastore_bench::{
    Access, Api, Consistency, Content, Options, Workload,
    kubernetes::{self, Shape},
};
use metastore_client::Format;
use metastore_ctl::{ClusterOption, FormatOption};
use serde::Serialize;

use super::ClientArgs;
use crate::{
    config::{parse_count, parse_duration, parse_length, too_short},
    error::{Fatal, of_client},
};

/// Default of `--duration`, the measured time.
const DURATION: Duration = Duration::from_secs(10);

/// Default of `--warm-up`, the time before the measurement.
const WARM_UP: Duration = Duration::from_secs(1);

/// Default of `--watchers` in the workload `watch`.
const WATCHERS: u64 = 1_000;

/// Minimum duration for meaningful results.
const MIN_DURATION: Duration = Duration::from_millis(100);

/// Options of `bench`.
#[derive(Debug, Clone, Args)]
pub struct BenchArgs {
    /// Workload to run.
    #[arg(value_enum)]
    pub workload: Workload,

    /// Cluster to measure.
    #[command(flatten)]
    pub cluster: ClusterOption,

    /// API to measure: etcd's gRPC API, which also works with etcd, or metastore's own over
    /// HTTP/1.1 or HTTP/2.
    #[arg(long, value_enum, default_value_t = Api::Grpc)]
    pub api: Api,

    /// Number of connections that the clients share, spread over the endpoints; over HTTP/1.1 each
    /// client has its own.
    #[arg(long, value_name = "N", default_value = "8")]
    #[arg(value_parser = parse_count::<u64>)]
    pub connections: u64,

    /// Number of concurrent clients, each with one request at a time.
    #[arg(long, value_name = "N", default_value = "64")]
    #[arg(value_parser = parse_count::<u64>)]
    pub clients: u64,

    /// Number of client threads [default: half the number of processors].
    #[arg(long, value_name = "N", default_value = "0", hide_default_value = true)]
    #[arg(value_parser = parse_count::<usize>)]
    pub threads: usize,

    /// Duration of the measurement [default: 10s].
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub duration: Option<Duration>,

    /// Duration of the warm-up before the measurement [default: 1s].
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub warm_up: Option<Duration>,

    /// Number of requests to send, instead of a duration.
    #[arg(long, value_name = "N", conflicts_with_all = ["duration", "warm_up"])]
    #[arg(value_parser = parse_count::<u64>)]
    pub total: Option<u64>,

    /// Requests per second of all clients together; latency then counts from the time at which a
    /// request was due [default: each client sends its next request at once].
    #[arg(long, value_name = "N", value_parser = parse_count::<u64>)]
    pub rate: Option<u64>,

    /// Size of each key.
    #[arg(long, value_name = "SIZE", default_value = "18", value_parser = parse_length)]
    pub key_size: usize,

    /// Size of each value.
    #[arg(long, value_name = "SIZE", default_value = "256", value_parser = parse_length)]
    pub value_size: usize,

    /// Write values that compress to about a third, instead of random bytes.
    #[arg(long)]
    pub compressible: bool,

    /// Number of different keys. Workloads that read keys first write all of them, unless they
    /// exist.
    #[arg(long, value_name = "N", default_value = "100000")]
    #[arg(value_parser = parse_count::<u64>)]
    pub key_space: u64,

    /// Consistency of reads: linearizable, or stale as the contacted member knows the data.
    #[arg(long, value_enum, default_value_t = Consistency::Linearizable)]
    pub consistency: Consistency,

    /// Number of keys in each list; a power of ten.
    #[arg(long, value_name = "N", default_value = "10000")]
    #[arg(value_parser = parse_count::<u64>)]
    pub list_keys: u64,

    /// Percentage of reads in the workload mixed.
    #[arg(long, value_name = "PERCENT", default_value = "90", value_parser = parse_percent)]
    pub read_percent: u32,

    /// Number of watches, each on the common prefix of all keys [default: 1000]; in the
    /// workload kubernetes, for each kind of object [default: 6].
    #[arg(long, value_name = "N", value_parser = parse_count::<u64>)]
    pub watchers: Option<u64>,

    /// Format of the result.
    #[command(flatten)]
    pub format: FormatOption,

    /// Short for --output json.
    #[arg(long)]
    pub json: bool,

    /// TLS settings and user of the clients.
    #[command(flatten)]
    pub client: ClientArgs,

    /// Options of the workload `kubernetes`.
    #[command(flatten)]
    pub kubernetes: KubernetesArgs,
}

/// Options of the workload `kubernetes`.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Workload kubernetes")]
pub struct KubernetesArgs {
    /// Number of node leases.
    #[arg(long, value_name = "N", default_value = "100000", value_parser = parse_count::<u64>)]
    pub nodes: u64,

    /// Number of pods.
    #[arg(long, value_name = "N", default_value = "10000", value_parser = parse_count::<u64>)]
    pub pods: u64,

    /// Size of a node lease.
    #[arg(long, value_name = "SIZE", default_value = "500", value_parser = parse_length)]
    pub lease_size: usize,

    /// Size of a pod.
    #[arg(long, value_name = "SIZE", default_value = "15KB", value_parser = parse_length)]
    pub pod_size: usize,

    /// Size of an event.
    #[arg(long, value_name = "SIZE", default_value = "700", value_parser = parse_length)]
    pub event_size: usize,

    /// Percentage of writes that change a pod.
    #[arg(long, value_name = "PERCENT", default_value = "10", value_parser = parse_percent)]
    pub pod_percent: u32,

    /// Percentage of writes that create an event; all others renew a node lease.
    #[arg(long, value_name = "PERCENT", default_value = "10", value_parser = parse_percent)]
    pub event_percent: u32,

    /// Time after which an event expires.
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse_duration)]
    pub event_ttl: Duration,

    /// Number of keys in a page of a list.
    #[arg(long, value_name = "N", default_value = "500", value_parser = parse_count::<u64>)]
    pub page_keys: u64,

    /// Pause between lists of all node leases and of --list-keys pods.
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_duration)]
    pub list_interval: Duration,

    /// Interval between compactions, which discard the history of all keys of the store.
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_duration)]
    pub compact_interval: Duration,

    /// Interval between reports.
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_duration)]
    pub report_interval: Duration,
}

impl KubernetesArgs {
    fn shape(&self) -> Shape {
        Shape {
            nodes: self.nodes,
            pods: self.pods,
            lease_size: self.lease_size,
            pod_size: self.pod_size,
            event_size: self.event_size,
            pod_percent: self.pod_percent,
            event_percent: self.event_percent,
            event_ttl: self.event_ttl,
            page_keys: self.page_keys,
            list_interval: self.list_interval,
            compact_interval: self.compact_interval,
            report_interval: self.report_interval,
        }
    }
}

/// Prints a report as text or as one line of JSON.
fn print(report: &(impl Display + Serialize), is_json: bool) -> Result<(), Fatal> {
    let text = if is_json {
        serde_json::to_string(report).map_err(|cause| {
            Fatal::new(format!("cannot write the report: {cause}"), "leave out --json")
        })?
    } else {
        report.to_string()
    };
    // A closed standard output is not an error.
    let _unheard = writeln!(io::stdout(), "{text}");
    Ok(())
}

/// Parses a percentage, with or without a percent sign.
fn parse_percent(text: &str) -> Result<u32, String> {
    let number = text.strip_suffix('%').unwrap_or(text).trim_end();
    let share = parse_count(number).ok().filter(|share| *share <= 100);
    share.ok_or_else(|| "write a number from 0 to 100".into())
}

impl BenchArgs {
    /// Runs the benchmark and prints its report.
    ///
    /// # Errors
    /// Returns the reason why there is no report.
    pub fn run(self) -> Result<(), Fatal> {
        if let Some(warning) = self.warning() {
            // If standard error cannot be written, there is nowhere to report that.
            let _unheard = writeln!(io::stderr(), "metastore: warning: {warning}");
        }
        let is_json = self.json || self.format.output == Format::Json;
        let access = self.client.clone().into_access(&self.cluster.urls())?;
        let report = metastore_bench::run_with_periods(self.into_options(access), |period| {
            // The report at the end has the same fields, and fails in the same way.
            let _repeated = print(&period.summary(), is_json);
        });
        print(&report.map_err(of_client)?, is_json)
    }

    /// Returns a warning if the given times have no effect, or were probably meant in seconds.
    fn warning(&self) -> Option<String> {
        if self.workload == Workload::Fill {
            let is_given = self.duration.or(self.warm_up).is_some();
            let text = "--duration and --warm-up have no effect on fill, which ends with the last \
                        key";
            return is_given.then(|| text.to_owned());
        }
        if self.workload == Workload::Kubernetes && self.warm_up.is_some() {
            return Some("--warm-up has no effect on kubernetes, which reports each period".into());
        }
        let short = self.duration.filter(|duration| *duration < MIN_DURATION)?;
        Some(too_short("--duration", short))
    }

    fn into_options(self, access: Access) -> Options {
        let is_kubernetes = self.workload == Workload::Kubernetes;
        let watchers = if is_kubernetes { kubernetes::WATCHERS } else { WATCHERS };
        Options {
            workload: self.workload,
            endpoints: self.cluster.urls(),
            access,
            api: self.api,
            connections: self.connections,
            clients: self.clients,
            threads: self.threads,
            total: self.total,
            duration: self.duration.unwrap_or(DURATION),
            warm_up: self.warm_up.unwrap_or(WARM_UP),
            rate: self.rate,
            key_size: self.key_size,
            value_size: self.value_size,
            content: if self.compressible { Content::Compressible } else { Content::Random },
            key_space: self.key_space,
            is_filled: false,
            consistency: self.consistency,
            list_keys: self.list_keys,
            read_percent: self.read_percent,
            watchers: self.watchers.unwrap_or(watchers),
            kubernetes: self.kubernetes.shape(),
        }
    }
}
