//! Rounds in which disks are slow, or write less than requested.

use std::time::{Duration, Instant};

use rand::RngExt;
use reqwest::Method;
use tokio::{task::JoinSet, time::timeout};

use super::{
    Turn,
    bench::{Bench, END_LIMIT, disk, endpoint},
};
use crate::{
    Failure, Result,
    faults::disk::{Action, Calls, FaultyDisk, Files, Rule},
    ledger::Ledger,
    process::{DEADLINE, Endpoint, POLL, within},
    report::During,
};

/// Maximum time until another member leads: ten election timeouts, as members are configured here.
/// Writes must succeed again within twice this time.
const HAND_OVER_LIMIT: Duration = Duration::from_secs(5);

/// Makes every sync of the leader take 1 to 30 s, until another member leads.
pub(super) async fn leader(bench: &mut Bench<'_>, turn: Turn) -> Result<()> {
    let mut group = bench.group(3)?;
    let disks = bench.faulty(&mut group)?;
    group.start_all().await?;
    let ledger = Ledger::new(500);
    let writers = ledger.start_writers(4, &group.endpoints());
    ledger.wait_more(30, DEADLINE).await?;
    let leader = group.leader().await?;
    let disk = disk(&disks, leader)?;
    // First the maximum, then the minimum, then random delays.
    let seconds = match turn.number {
        0 => 30,
        1 => 1,
        _ => bench.dice.random_range(1..=30),
    };
    let delay = Action::Delay(Duration::from_secs(seconds));
    disk.set(Rule::always(delay, Calls::SYNC, Files::RAFT));
    within(DEADLINE, "a sync that waits", async || (disk.waiting() > 0).then_some(())).await?;
    let begun = Instant::now();
    let handed_over = within(HAND_OVER_LIMIT, "another leader", async || {
        for endpoint in group.endpoints().iter().filter(|endpoint| endpoint.id != leader) {
            let status = endpoint.status().await?;
            if status["role"] == "leader" {
                return Some(());
            }
        }
        None
    });
    let what = format!("a leader whose syncs take {seconds} s");
    handed_over.await.during(&what)?;
    let milliseconds = u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX);
    eprintln!("diskfaults: {what}: another one led after {milliseconds} ms");
    ledger.wait_more(20, 2 * HAND_OVER_LIMIT).await.during("the majority")?;
    bench.figures.count("stalled leaders", 1);
    bench.figures.count("majorities that went on", 1);
    disk.clear();
    writers.stop().await?;
    group.start_all().await?;
    for endpoint in group.endpoints() {
        ledger.check(&endpoint, 0, bench.figures).await?;
    }
    group.check_same_state().await
}

/// Number of keys that clients request at once and that the member has not cached.
const COLD_KEYS: usize = 64;

/// Minimum number of concurrent disk reads then: more than a member has threads that answer
/// requests, here and on most machines.
const READS_TOGETHER: u64 = 16;

/// Makes every read of the state database slow, with nothing cached. Checks that clients do not
/// wait for one another.
pub(super) async fn reads(bench: &mut Bench<'_>) -> Result<()> {
    let mut group = bench.group(1)?;
    let disks = bench.faulty(&mut group)?;
    let disk = disk(&disks, 1)?;
    group.start_all().await?;
    let client = endpoint(&group, 1)?;
    let keys: Vec<String> = (0..3 * COLD_KEYS).map(|number| format!("/cold-{number:03}")).collect();
    // Each value fills a block of its SST file. It is also too short to be stored as a pointer to
    // its change: otherwise a write would find everything it needs in a few blocks.
    let value = |which: &str, key: &str| format!("{which} {key} ").repeat(280);
    let find = |which, key: &String| (Method::GET, key.clone(), String::new(), value(which, key));
    let write = |which, key: &String| (Method::PUT, key.clone(), value(which, key), String::new());
    together(&client, disk, keys.iter().map(|key| write("old", key))).await?;
    // A member reads its key index when it starts. A write needs more than that only if the value
    // that it replaces is no longer in the history.
    group.compact().await?;
    // A graceful stop flushes everything to SST files, so that the next start replays nothing.
    group.member_mut(1)?.stop(END_LIMIT).await?;
    group.start_all().await?;
    disk.set(Rule::always(Action::Delay(Duration::from_millis(100)), Calls::READ, Files::STATE));
    let (first, rest) = keys.split_at(COLD_KEYS);
    let (read, written) = rest.split_at(COLD_KEYS);
    // These reads let the member detect that the disk is slow.
    for key in &first[..5] {
        together(&client, disk, [find("old", key)]).await?;
    }
    let reads = read.iter().map(|key| find("old", key));
    let for_reads = together(&client, disk, reads).await?;
    let writes = written.iter().map(|key| write("new", key));
    let for_writes = together(&client, disk, writes).await?;
    for (requests, waited) in [("reads", for_reads), ("writes", for_writes)] {
        if waited < READS_TOGETHER {
            bench.figures.violation(format!("{requests} wait for one another: {waited} at once"));
        }
    }
    bench.figures.count("slow reads", disk.hits());
    disk.clear();
    let left = first.iter().chain(read).map(|key| find("old", key));
    together(&client, disk, left.chain(written.iter().map(|key| find("new", key)))).await?;
    Ok(())
}

/// Sends requests with known responses at once. Returns how many disk reads waited at the same time
/// until all responses had arrived.
async fn together(
    client: &Endpoint,
    disk: &FaultyDisk,
    requests: impl IntoIterator<Item = (Method, String, String, String)>,
) -> Result<u64> {
    let mut answers = JoinSet::new();
    for (method, path, body, expected) in requests {
        let client = client.clone();
        answers.spawn(async move {
            let reply = client.request(method, &path, body).await.during(&path)?;
            match (reply.status, reply.text() == expected) {
                (200 | 204, true) => Ok(()),
                (status, _) => Err(Failure::failed(format!("{path}: a wrong answer, {status}"))),
            }
        });
    }
    let mut most = 0;
    let begun = Instant::now();
    while begun.elapsed() < DEADLINE {
        most = most.max(disk.waiting());
        match timeout(POLL, answers.join_next()).await {
            Ok(None) => return Ok(most),
            Ok(Some(answer)) => answer??,
            Err(_) => {}
        }
    }
    Err(Failure::failed("requests that have no answer while the disk is slow"))
}

/// Makes every write on every member write only half of the given bytes.
pub(super) async fn short_writes(bench: &mut Bench<'_>) -> Result<()> {
    let mut group = bench.group(3)?;
    let disks = bench.faulty(&mut group)?;
    for disk in &disks {
        disk.set(Rule::always(Action::Short, Calls::WRITE, Files::ALL));
    }
    group.start_all().await?;
    let ledger = Ledger::new(500);
    let writers = ledger.start_writers(4, &group.endpoints());
    ledger.wait_more(120, DEADLINE).await?;
    writers.stop().await?;
    group.members_mut().iter_mut().for_each(|member| member.kill());
    group.start_all().await?;
    for (endpoint, disk) in group.endpoints().iter().zip(&disks) {
        ledger.check(endpoint, 0, bench.figures).await?;
        bench.figures.count("short writes", disk.hits());
    }
    group.check_same_state().await
}
