//! Rounds in which bits of stored files flip.

use rand::RngExt;

use super::bench::{Bench, END_LIMIT, add_member, endpoint, replace};
use crate::{
    Failure, Result,
    faults::damage::{self, Victim},
    floor::{Floor, Standing},
    ledger::Ledger,
    process::{DEADLINE, Group, POLL, eventually, orderly_end},
    report::During,
};

/// Flips a bit in a file of a stopped member, in a cluster of one or three. After its restart the
/// member must report the damage, or serve only correct data.
pub(super) async fn while_down(bench: &mut Bench<'_>, kind: Victim, size: u64) -> Result<()> {
    let log = matches!(kind, Victim::RaftWal | Victim::RaftWalTail);
    let mut group = bench.group(size)?;
    if log && bench.dice.random() {
        // The state is then far behind the log, so it cannot reveal that the log is truncated.
        group.set("--snapshot-count", "10000");
    }
    group.start_all().await?;
    // Only large values are stored in blob files, or as a pointer to their change instead of a
    // copy.
    let large = kind == Victim::StateBlob || kind == Victim::StateSst && bench.dice.random();
    let ledger = Ledger::new(if large { 6000 } else { 300 });
    // Earlier runs create SST files of both databases. Without them the raft log still has its
    // first entries.
    let lives: &[u64] = if log && bench.dice.random() { &[] } else { &[120, 170] };
    for writes in lives {
        let writers = ledger.start_writers(4, &group.endpoints());
        ledger.wait_more(*writes, DEADLINE).await?;
        writers.stop().await?;
        group.members_mut().iter_mut().for_each(|member| member.kill());
        group.start_all().await?;
    }
    let writers = ledger.start_writers(4, &group.endpoints());
    ledger.wait_more(60, DEADLINE).await?;
    let victim = bench.any_role(&group).await?;
    let dir = group.member(victim)?.data();
    let floor = Floor::find(victim, &dir, &group.endpoints()).await?;
    if kind == Victim::StateBlob {
        // Large values are copied out of their changes when these are compacted. A follower may
        // defragment before it has applied the compaction, so one attempt is not always enough.
        for _ in 0..10 {
            group.compact().await?;
            endpoint(&group, victim)?.defragment().await?;
            if damage::exists(&dir, kind) {
                break;
            }
            ledger.wait_more(20, DEADLINE).await?;
        }
    }
    // Half of the time a graceful stop, which flushes the state. It also deletes the snapshots.
    if kind != Victim::Snapshot && bench.dice.random() {
        group.member_mut(victim)?.stop(END_LIMIT).await?;
    } else {
        group.member_mut(victim)?.kill();
    }
    if size > 1 {
        ledger.wait_more(20, DEADLINE).await.during("the majority")?;
        bench.figures.count("majorities that went on", 1);
    }
    writers.stop().await?;
    let flip = damage::flip(&dir, kind, &mut bench.dice)?;
    let flip = flip.ok_or_else(|| Failure::failed(format!("member {victim} has no {kind}")))?;
    eprintln!("diskfaults: member {victim}: {flip}");
    bench.figures.count("bit flips", 1);
    let before = bench.figures.violations();
    let outcome = start_damaged(bench, &mut group, &ledger, victim, floor).await;
    outcome.during(format_args!("after a flip of {flip}"))?;
    if bench.figures.violations() > before {
        eprintln!("diskfaults: the violations above are after a flip of {flip}");
    }
    Ok(())
}

/// Starts a damaged member, at first while the others are paused. At the end all members of the
/// group are healthy.
async fn start_damaged(
    bench: &mut Bench<'_>,
    group: &mut Group,
    ledger: &std::sync::Arc<Ledger>,
    victim: u64,
    floor: Option<Floor>,
) -> Result<()> {
    let others = group.live();
    for id in &others {
        group.member_mut(*id)?.pause()?;
    }
    let standing = Standing::of_started(group.member_mut(victim)?).await;
    for id in &others {
        group.member_mut(*id)?.resume()?;
    }
    if let (Some(standing), Some(floor)) = (standing?, floor) {
        floor.check_standing(victim, standing, bench.figures);
    }
    if suspect_serves(bench, group, ledger, victim).await? {
        bench.figures.count("harmless flips", 1);
        ledger.check(&endpoint(group, victim)?, 0, bench.figures).await?;
        return group.check_same_state().await;
    }
    let data = group.member(victim)?.data();
    let line = orderly_end(group.member_mut(victim)?, END_LIMIT, bench.figures).await?;
    check_named(bench, &line, &data);
    bench.figures.count("damage detected", 1);
    if group.members().len() == 1 {
        return Ok(());
    }
    replace(bench, group, victim).await?;
    for endpoint in group.endpoints() {
        ledger.check(&endpoint, 0, bench.figures).await?;
    }
    group.check_same_state().await
}

/// Checks that the error names the database or file, and the remedy.
fn check_named(bench: &Bench<'_>, line: &str, data: &std::path::Path) {
    let names = [data.display().to_string(), "raft log".to_owned(), "raft database".to_owned()];
    let named = names.iter().any(|name| line.contains(name.as_str()));
    if !named || !line.contains("damaged: remove this member") {
        bench.figures.violation(format!("damage is not named as such: {line}"));
    }
}

/// Reads everything from a member that may be damaged, in every way. Returns whether it still runs
/// afterwards.
async fn suspect_serves(
    bench: &mut Bench<'_>,
    group: &mut Group,
    ledger: &Ledger,
    victim: u64,
) -> Result<bool> {
    for number in 0..ledger.next() {
        if !group.member_mut(victim)?.is_up()? {
            return Ok(false);
        }
        let client = endpoint(group, victim)?;
        ledger.probe(&client, number, true, bench.figures).await;
        ledger.probe(&client, number, false, bench.figures).await;
    }
    survives_hashing(group, victim).await
}

/// Makes a member read all its data for a hash. Returns whether it still runs afterwards.
///
/// A running process alone proves nothing: on a busy machine it may still be on its way out.
async fn survives_hashing(group: &mut Group, victim: u64) -> Result<bool> {
    eventually("a hash or an end", async || {
        let member = group.member_mut(victim).ok()?;
        if !member.is_up().unwrap_or(false) {
            return Some(false);
        }
        member.endpoint().state().await.map(|_| true)
    })
    .await
    .map(drop)?;
    // After an error response the member may need a moment to exit.
    tokio::time::sleep(POLL).await;
    Ok(group.member_mut(victim)?.is_up()?)
}

/// Flips a bit in an SST file that the leader is about to send to a joining member. The joining
/// member must end up with correct data, even if the leader stops.
pub(super) async fn sent(bench: &mut Bench<'_>) -> Result<()> {
    let mut group = bench.group(3)?;
    group.start_all().await?;
    let ledger = Ledger::new(300);
    let writers = ledger.start_writers(4, &group.endpoints());
    ledger.wait_more(300, DEADLINE).await?;
    writers.stop().await?;
    let leader = group.leader().await?;
    let dir = group.member(leader)?.data();
    // The leader runs, so it may delete a file or a snapshot that was just listed.
    let try_flip = async || {
        let flipped = damage::flip(&dir, Victim::StateSst, &mut bench.dice);
        flipped.inspect_err(|error| eprintln!("diskfaults: member {leader}: {error}")).ok()?
    };
    let flip = eventually("a flipped bit in a table of the leader", try_flip).await?;
    eprintln!("diskfaults: member {leader}: {flip}");
    bench.figures.count("bit flips", 1);
    let outcome = join_damaged(bench, &mut group, &ledger, leader).await;
    outcome.during(format_args!("after a flip of {flip}"))
}

async fn join_damaged(
    bench: &mut Bench<'_>,
    group: &mut Group,
    ledger: &std::sync::Arc<Ledger>,
    leader: u64,
) -> Result<()> {
    let mut joiner = add_member(bench, group, 4).await?;
    joiner.start()?;
    joiner.wait_ready().await.during("a joiner of a damaged leader")?;
    group.adopt(joiner);
    for number in 0..ledger.next() {
        for endpoint in group.endpoints() {
            ledger.probe(&endpoint, number, true, bench.figures).await;
        }
    }
    if survives_hashing(group, leader).await? {
        bench.figures.count("harmless flips", 1);
    } else {
        orderly_end(group.member_mut(leader)?, END_LIMIT, bench.figures).await?;
        bench.figures.count("damage detected", 1);
        replace(bench, group, leader).await?;
    }
    group.check_running()?;
    for endpoint in group.endpoints() {
        ledger.check(&endpoint, 0, bench.figures).await?;
    }
    group.check_same_state().await
}
