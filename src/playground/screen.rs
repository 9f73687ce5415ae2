//! Live screen of the playground on a terminal: the members, and how the client fares.

use std::{
    collections::VecDeque,
    io::{self, Write as _},
    sync::{Arc, LazyLock},
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use metastore_client::panel::{Panel, Sparkline};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::{
    task::JoinHandle,
    time::{MissedTickBehavior, interval, timeout},
};

use super::{
    http::Http,
    load::{Outcomes, Progress},
    member::Member,
};

/// Interval between two pictures, and longest wait for a member's status.
const INTERVAL: Duration = Duration::from_millis(250);

/// Number of pictures over which the rate is averaged.
const RATE_PICTURES: usize = 4;

const KEYS: &str = "w load  k kill  f freeze  c cut  e erase  r restart  a add  h help  q quit";

/// The panel, if standard output is a terminal. There is one for the process, as there is one output.
static PANEL: LazyLock<Option<Mutex<Panel>>> = LazyLock::new(|| Panel::open().map(Mutex::new));

/// Prints a line above the screen. A closed output must not keep the playground from stopping its
/// members.
pub fn print(line: &str) {
    let _unheard = match &*PANEL {
        Some(panel) => panel.lock().print(line),
        None => writeln!(io::stdout(), "{line}"),
    };
}

fn show(lines: &[String]) {
    let _unseen = PANEL.as_ref().map(|panel| panel.lock().show(lines));
}

/// A member as the playground has left it.
#[derive(Clone)]
struct Row {
    id: u16,
    url: String,
    fault: Option<&'static str>,
}

/// Handle of the task that draws. Dropping it removes the screen.
pub struct Screen {
    rows: Arc<Mutex<Vec<Row>>>,
    drawing: Option<JoinHandle<()>>,
}

impl Screen {
    /// Begins to draw, if a person is at the keys.
    pub fn open(has_keys: bool, http: Http, progress: Progress) -> Self {
        let rows = Arc::default();
        let is_live = has_keys && PANEL.is_some();
        let drawing = is_live.then(|| tokio::spawn(draw(http, Arc::clone(&rows), progress)));
        Self { rows, drawing }
    }

    pub fn set_members<'a>(&self, members: impl Iterator<Item = &'a Member>) {
        let row = |it: &Member| Row { id: it.id, url: it.url.clone(), fault: it.fault() };
        *self.rows.lock() = members.map(row).collect();
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        self.drawing.iter().for_each(JoinHandle::abort);
        show(&[]);
    }
}

async fn draw(http: Http, rows: Arc<Mutex<Vec<Row>>>, progress: Progress) {
    let mut ticks = interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut counts = VecDeque::new();
    let mut rates = Sparkline::default();
    loop {
        ticks.tick().await;
        let rows = rows.lock().clone();
        let ask = |row: &Row| {
            let (http, url) = (http.clone(), row.url.clone());
            async move { timeout(INTERVAL, http.page(&url, "status")).await.ok().flatten() }
        };
        let statuses = join_all(rows.iter().map(ask)).await;

        let outcomes = progress.outcomes();
        let rate_since = |earlier: Option<&(Instant, u64)>| {
            earlier.map_or(0, |(time, count)| {
                ((outcomes.acknowledged - count) as f64 / time.elapsed().as_secs_f64()) as u64
            })
        };
        rates.push(rate_since(counts.back()));
        let rate = rate_since(counts.front());
        counts.push_back((Instant::now(), outcomes.acknowledged));
        counts.drain(..counts.len().saturating_sub(RATE_PICTURES));

        let mut lines = vec!["─".repeat(KEYS.len())];
        lines.extend(member_lines(&rows, &statuses));
        lines.push(format!("writes/s  {rate:<4} {}", rates.bars()));
        lines.push(client_line(&outcomes));
        lines.push(KEYS.to_owned());
        show(&lines);
    }
}

fn member_lines(rows: &[Row], statuses: &[Option<Value>]) -> Vec<String> {
    let committed = statuses.iter().flatten().filter_map(|it| it["commit_index"].as_u64()).max();
    let line = |(row, status): (&Row, &Option<Value>)| {
        let Row { id, url, fault } = row;
        let Some(status) = status else {
            return format!("member {id}  {url}  {}", fault.unwrap_or("silent"));
        };
        let role = status["role"].as_str().unwrap_or_default();
        let applied = status["applied_index"].as_u64().unwrap_or_default();
        let behind = committed.unwrap_or_default().saturating_sub(applied);
        // A member that is restarted answers before its action has ended.
        let cut = fault.filter(|fault| *fault == "cut off").unwrap_or_default();
        format!("member {id}  {url}  {role:<9}  term {}  {behind} behind  {cut}", status["term"])
    };
    rows.iter().zip(statuses).map(line).collect()
}

fn client_line(outcomes: &Outcomes) -> String {
    match outcomes.acknowledged + outcomes.refused + outcomes.unknown {
        0 => "client    no writes yet: press w".to_owned(),
        _ => format!("client    {outcomes}"),
    }
}
