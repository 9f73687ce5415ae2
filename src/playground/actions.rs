//! Carries out commands, and reports their effect on a client.

use std::{fs, time::Instant};

use super::{cluster::Cluster, input::Action, load::Load, member::Member, refused, screen::Screen};
use crate::error::Fatal;

/// Carries out an action on the member `id`, or on the action's default member.
pub async fn perform(
    cluster: &mut Cluster,
    load: &Load,
    screen: &Screen,
    action: Action,
    id: Option<u16>,
) -> Result<(), Fatal> {
    cluster.forget_removed().await?;
    load.set_urls(cluster.urls());
    match action {
        Action::Kill => observe(cluster, load, screen, id, kill).await?,
        Action::Freeze => observe(cluster, load, screen, id, freeze).await?,
        Action::Cut => observe(cluster, load, screen, id, cut).await?,
        Action::Erase => observe(cluster, load, screen, id, erase).await?,
        Action::Restart => observe(cluster, load, screen, id, restart).await?,
        Action::Add => observe(cluster, load, screen, id, add).await?,
        Action::Lead => observe(cluster, load, screen, id, lead).await?,
        Action::Move => {
            observe(cluster, load, screen, id, async |it, _| take_over(it, load).await).await?
        }
        Action::Write => {
            if load.toggle() {
                load.await_write(cluster.has_majority()).await;
            }
            load.print_status();
        }
        Action::Status => {
            cluster.print_status().await;
            load.print_status();
        }
        Action::Help | Action::Quit => {}
    }
    Ok(())
}

/// Makes a change while a client writes, and prints the outcomes of those writes.
async fn observe(
    cluster: &mut Cluster,
    load: &Load,
    screen: &Screen,
    id: Option<u16>,
    change: impl AsyncFnOnce(&mut Cluster, Option<u16>) -> Result<(), Fatal>,
) -> Result<(), Fatal> {
    load.begin_observation();
    let outcome = change(cluster, id).await;
    screen.set_members(cluster.members.values());
    let can_write = outcome.is_ok() && load.await_write(cluster.has_majority()).await;
    let summary = load.end_observation();
    outcome?;
    say!("clients: {summary}");
    if !can_write {
        let (running, all) = (cluster.ids(Member::takes_part).len(), cluster.members.len());
        say!("writes fail: {running} of {all} members run, and a majority is {}", all / 2 + 1);
    } else if let Some(leader) = cluster.find_leader().await {
        say!("member {} leads", leader.id);
    }
    Ok(())
}

/// Returns the named member, or else the leader, or else any that runs. It must have a process.
async fn target(cluster: &mut Cluster, id: Option<u16>) -> Result<&mut Member, Fatal> {
    let id = match id {
        Some(id) => id,
        None => cluster.leader().await.or_else(|error| cluster.running().next().ok_or(error))?.id,
    };
    let member = cluster.member(id)?;
    match member.pid() {
        Some(_) => Ok(member),
        None => Err(Fatal::new(format!("member {id} is down"), "`restart` starts it")),
    }
}

async fn kill(cluster: &mut Cluster, id: Option<u16>) -> Result<(), Fatal> {
    let member = target(cluster, id).await?;
    member.kill();
    say!("killed member {}", member.id);
    Ok(())
}

async fn freeze(cluster: &mut Cluster, id: Option<u16>) -> Result<(), Fatal> {
    let id = id.or(cluster.ids(|member| member.is_frozen).pop());
    let member = target(cluster, id).await?;
    let (id, was_frozen) = (member.id, member.is_frozen);
    member.set_frozen(!was_frozen);
    say!("{} member {id}", if was_frozen { "thawed" } else { "froze" });
    if was_frozen { cluster.wait_ready(id).await } else { Ok(()) }
}

async fn cut(cluster: &mut Cluster, id: Option<u16>) -> Result<(), Fatal> {
    let id = id.or(cluster.ids(Member::is_cut).pop());
    let member = target(cluster, id).await?;
    let id = member.id;
    if let Some(relay) = member.relay.as_ref().filter(|relay| relay.is_cut()) {
        relay.reconnect();
        say!("connected member {id} again");
        return if member.is_frozen { Ok(()) } else { cluster.wait_ready(id).await };
    }
    let present_id = cluster.present_id(id).await?;
    if let Some(relay) = &cluster.member(id)?.relay {
        relay.cut(present_id);
    }
    say!("cut member {id} off from the others");
    Ok(())
}

async fn erase(cluster: &mut Cluster, id: Option<u16>) -> Result<(), Fatal> {
    let id = match id {
        Some(id) => cluster.member(id)?.id,
        None => cluster.leader().await?.id,
    };
    let others = cluster.ids(|member| member.takes_part() && member.id != id);
    if others.len() <= cluster.members.len() / 2 {
        let what = format!("member {id} could not heal: no majority runs without it");
        return Err(Fatal::new(what, "bring the others back, or `add` members"));
    }
    cluster.member(id)?.kill();
    let data = cluster.dir.join(id.to_string());
    fs::remove_dir_all(&data).map_err(refused(format!("delete {}", data.display())))?;
    let begun = Instant::now();
    cluster.spawn(id)?;
    print_start("erased", cluster.member(id)?);
    cluster.wait_ready(id).await?;
    let took = begun.elapsed().as_secs_f64();
    let new_id = cluster.present_id(id).await?;
    say!("member {id} votes again after {took:.1} s, with the id {new_id:x}");
    Ok(())
}

async fn restart(cluster: &mut Cluster, id: Option<u16>) -> Result<(), Fatal> {
    let mut ids = id.map_or_else(|| cluster.ids(|member| !member.is_running()), |id| vec![id]);
    if ids.is_empty() {
        ids.push(cluster.leader().await?.id);
    }
    for &id in &ids {
        cluster.member(id)?.kill();
        cluster.spawn(id)?;
        print_start("restarted", cluster.member(id)?);
    }
    for id in ids {
        cluster.wait_ready(id).await?;
    }
    Ok(())
}

async fn add(cluster: &mut Cluster, id: Option<u16>) -> Result<(), Fatal> {
    let id = cluster.add(id).await?;
    print_start("added", cluster.member(id)?);
    cluster.wait_ready(id).await
}

fn print_start(verb: &str, member: &Member) {
    say!("{verb} member {}  {}  pid {}", member.id, member.url, member.pid().unwrap_or_default());
}

async fn lead(cluster: &mut Cluster, id: Option<u16>) -> Result<(), Fatal> {
    let leader = cluster.leader().await?;
    let others = cluster.ids(|member| member.takes_part() && member.id != leader.id);
    let next = others.iter().find(|&&other| other > leader.id).or(others.first()).copied();
    let id = id.or(next).ok_or_else(|| Fatal::new("no other member runs", "`add` starts one"))?;
    let leader_url = leader.url.clone();
    if !cluster.member(id)?.is_running() {
        return Err(Fatal::new(format!("member {id} does not run"), "`restart` starts it"));
    }
    let url = format!("{leader_url}/-/leader/{}", cluster.present_id(id).await?);
    cluster.http.post(url, String::new()).await.map_err(|cause| {
        Fatal::new(format!("member {id} did not take the lead: {cause}"), "see `status`")
    })?;
    say!("moved the lead to member {id}");
    Ok(())
}

async fn take_over(cluster: &mut Cluster, load: &Load) -> Result<(), Fatal> {
    let urls = cluster.urls();
    let Some(etcd) = &mut cluster.etcd else {
        let remedy = "a playground that is started with --from-etcd can move once";
        return Err(Fatal::new("the cluster follows no etcd", remedy));
    };
    etcd.hand_over_to(&urls).await?;
    cluster.etcd = None;
    load.set_etcd(None);
    Ok(())
}
