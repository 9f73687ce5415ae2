//! `status --watch`: a live screen of the cluster on a terminal, and a line a second in a pipe.

use metastore_client::{
    panel::{Panel, Sparkline},
    time::{local, now_ms, utc},
};
use serde_json::{Value, json};
use tokio::time::{Duration, Instant, MissedTickBehavior, interval, timeout};

use crate::{
    client::Client,
    error::Result,
    health,
    output::{Output, harmless, table_lines, unwritten},
    status::{self, PROBE},
};

const INTERVAL: Duration = Duration::from_secs(1);

/// Columns that fit a terminal of 80.
const COLUMNS: [&str; 7] = ["id", "role", "behind", "size", "uptime", "alarms", "url"];

/// State of the cluster at one time.
struct Sample {
    /// Rows of the members; none if no endpoint has answered.
    members: Vec<Value>,
    /// Duration of a linearizable read, or the reason why it failed.
    read: std::result::Result<Duration, String>,
    taken: Instant,
}

impl Sample {
    async fn take(client: &mut Client, reader: &mut Client) -> Self {
        let taken = Instant::now();
        let read = async {
            match timeout(PROBE, health::read(reader)).await {
                Ok(outcome) => outcome.map(|_| taken.elapsed()).map_err(|error| error.what),
                Err(_) => Err(format!("no answer within {PROBE:?}")),
            }
        };
        let (members, read) = tokio::join!(timeout(2 * PROBE, status::rows(client)), read);
        Self { members: members.ok().and_then(Result::ok).unwrap_or_default(), read, taken }
    }

    fn leader(&self) -> Option<&str> {
        self.members.iter().find(|row| row["role"] == "leader")?["id"].as_str()
    }

    fn highest(&self, field: &str) -> Option<u64> {
        self.members.iter().filter_map(|row| row[field].as_u64()).max()
    }

    fn members_up(&self) -> usize {
        self.members.iter().filter(|row| status::is_up(row)).count()
    }

    /// Returns the revisions a second since an earlier sample.
    fn rate_since(&self, earlier: &Self) -> Option<u64> {
        let growth = self.highest("revision")?.checked_sub(earlier.highest("revision")?)?;
        Some((growth as f64 / (self.taken - earlier.taken).as_secs_f64()).round() as u64)
    }

    /// Returns a sentence for each change of a role since an earlier sample.
    fn changes_since(&self, earlier: &Self) -> Vec<String> {
        let is_new = |row: &&Value| {
            !earlier.members.iter().any(|old| old["id"] == row["id"] && old["role"] == row["role"])
        };
        let describe = |row: &Value| {
            let [id, role] = ["id", "role"].map(|field| row[field].as_str().unwrap_or_default());
            status::absence(row).unwrap_or_else(|| format!("member {id} is now {role}"))
        };
        self.members.iter().filter(is_new).map(describe).collect()
    }
}

/// Figures over all samples.
#[derive(Default)]
struct Totals {
    rates: Sparkline,
    reads: u64,
    failed_reads: u64,
    slowest_read: Duration,
}

/// Shows the cluster until the command is interrupted. Fails only if the first attempt does.
pub async fn watch(client: &mut Client, out: &mut Output) -> Result<()> {
    let members = status::rows(client).await?;
    // The screen is needed most when the only endpoint that was named has died.
    let named = client.each().into_iter().map(|it| it.endpoint().to_string());
    let advertised = members.iter().filter_map(|row| row["url"].as_str().map(str::to_owned));
    let urls: Vec<_> = named.chain(advertised).collect();
    let mut client = client.at(&urls).unwrap_or_else(|| client.fork());
    client.timeout = client.timeout.min(PROBE);
    let mut reader = client.fork();

    let mut panel = Panel::open().filter(|_| !out.is_json);
    let mut totals = Totals::default();
    let mut earlier: Option<Sample> = None;
    let mut ticks = interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let sample = Sample::take(&mut client, &mut reader).await;
        let rate = earlier.as_ref().and_then(|earlier| sample.rate_since(earlier));
        totals.rates.push(rate.unwrap_or_default());
        totals.reads += 1;
        totals.failed_reads += u64::from(sample.read.is_err());
        totals.slowest_read = totals.slowest_read.max(sample.read.clone().unwrap_or_default());
        if let Some(panel) = &mut panel {
            for change in earlier.iter().flat_map(|earlier| sample.changes_since(earlier)) {
                panel
                    .print(&harmless(&format!("{} {change}", local(now_ms()))))
                    .map_err(unwritten)?;
            }
            panel.show(&screen(&sample, rate, &totals)).map_err(unwritten)?;
        } else {
            print_line(out, &sample, rate)?;
        }
        earlier = Some(sample);
    }
}

fn screen(sample: &Sample, rate: Option<u64>, totals: &Totals) -> Vec<String> {
    let leader = sample.leader().map_or("no member".into(), |id| format!("member {id}"));
    let mut lines = vec![match sample.members.len() {
        0 => "no member answers".to_owned(),
        all => format!("{leader} leads; {} of {all} members answer", sample.members_up()),
    }];
    let mut rows = sample.members.clone();
    rows.iter_mut().for_each(status::add_readable_cells);
    lines.extend(table_lines(&COLUMNS, &rows));
    let rate = rate.map_or("-".into(), |rate| rate.to_string());
    lines.push(format!("revisions/s  {rate:<7} {}", totals.rates.bars()));
    let Totals { reads, failed_reads, slowest_read, .. } = totals;
    lines.push(format!(
        "test reads   {failed_reads} of {reads} failed, the slowest success took {} ms",
        slowest_read.as_millis()
    ));
    lines.extend(sample.read.as_ref().err().map(|why| format!("reads fail   {why}")));
    lines
}

fn print_line(out: &mut Output, sample: &Sample, rate: Option<u64>) -> Result<()> {
    let read_ms = sample.read.as_ref().ok().map(Duration::as_millis);
    let or_dash = |figure: Option<u64>| figure.map_or("-".into(), |it| it.to_string());
    let text = format!(
        "{} leader={} up={}/{} behind={} revisions/s={} read={}",
        local(now_ms()),
        sample.leader().unwrap_or("-"),
        sample.members_up(),
        sample.members.len(),
        or_dash(sample.highest("behind")),
        or_dash(rate),
        read_ms.map_or("failed".into(), |it| format!("{it}ms")),
    );
    let object = json!({
        "time": utc(now_ms()), "leader": sample.leader(), "revisions_per_second": rate,
        "read_ms": read_ms, "read_error": sample.read.as_ref().err(), "members": sample.members,
    });
    out.report(&text, &object).and_then(|()| out.flush())
}
