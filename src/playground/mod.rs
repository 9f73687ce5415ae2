//! `metastore playground`: a cluster on this machine, to try and to break.
//!
//! The members are child processes of this program. The playground uses them as any client does,
//! over HTTP, and ends by reading back every write that they acknowledged to it.
//!
//! | module | job |
//! |---|---|
//! | `layout` | ids and ports, kept in the data directory |
//! | `member`, `cluster` | one process; all of them |
//! | `port` | ports that no other process is given |
//! | `relay` | the network between the members |
//! | `etcd` | a real etcd to move from |
//! | `input`, `actions` | keys and lines; their effects |
//! | `load`, `http` | the writing client and the final count; requests |
//! | `screen` | the output, and its live part on a terminal |

/// Prints a line, above the live screen if there is one.
macro_rules! say {
    ($($text:tt)*) => {
        $crate::playground::screen::print(&format!($($text)*))
    };
}

mod actions;
mod cluster;
mod etcd;
mod http;
mod input;
mod layout;
mod load;
mod member;
mod port;
mod relay;
mod screen;

use std::{
    fmt::Display,
    path::Path,
    time::{Duration, Instant},
};

use tokio::time::sleep;

use crate::{error::Fatal, signals::Signals};

use cluster::Cluster;
use etcd::Etcd;
use input::{Action, Input};
use layout::Layout;
use load::Load;
use screen::Screen;

/// Maximum number of members, and the highest id: one digit selects a member.
pub const MAX_MEMBERS: u16 = 9;

/// Interval at which processes and conditions are polled.
const POLL: Duration = Duration::from_millis(50);

/// Interval at which the playground looks for members that a client has removed.
const REMOVAL_POLL: Duration = Duration::from_millis(500);

/// Maximum wait for a cluster that has a majority. It is generous, because machines may be busy.
const PATIENCE: Duration = Duration::from_secs(60);

/// Runs a playground until a command or a signal ends it.
///
/// # Errors
/// Fails if the cluster does not start, or if an acknowledged write is missing at the end.
pub fn run(members: Option<u16>, port: Option<u16>, dir: Option<&Path>) -> Result<(), Fatal> {
    run_with(members, port, dir, false)
}

/// Like [`run`], with a cluster that begins as the standby of a real etcd.
///
/// # Errors
/// As [`run`], and if no etcd is installed.
pub fn run_from_etcd(members: Option<u16>, port: Option<u16>) -> Result<(), Fatal> {
    run_with(members, port, None, true)
}

fn run_with(
    members: Option<u16>,
    port: Option<u16>,
    dir: Option<&Path>,
    from_etcd: bool,
) -> Result<(), Fatal> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(refused("start a runtime"))?.block_on(async {
        let mut signals = Signals::listen().map_err(refused("listen for signals"))?;
        let temporary;
        let dir = match dir {
            Some(dir) => dir,
            None => {
                temporary = tempfile::TempDir::with_prefix("metastore-playground-")
                    .map_err(refused("create a temporary directory"))?;
                temporary.path()
            }
        };
        let _lock = layout::lock(dir)?;
        let mut cluster = Cluster::new(dir, Layout::open(dir, members, port)?)?;
        let load = Load::start(cluster.http.clone());
        tokio::select! {
            outcome = play(&mut cluster, &load, from_etcd) => outcome?,
            () = signals.next() => {}
        }
        let outcome = tokio::select! {
            outcome = count(&mut cluster, &load) => outcome,
            () = signals.repeated() => {
                Err(Fatal::new("the writes were not counted", "interrupt only once to get the count"))
            }
        };
        cluster.stop().await;
        outcome
    })
}

/// Starts the cluster, and carries out commands until `quit`.
async fn play(cluster: &mut Cluster, load: &Load, from_etcd: bool) -> Result<(), Fatal> {
    if from_etcd {
        let etcd = Etcd::start(&cluster.dir).await?;
        load.set_etcd(Some(etcd.url.clone()));
        cluster.etcd = Some(etcd);
    }
    cluster.start().await?;
    let mut input = Input::open().map_err(refused("read standard input"))?;
    cluster.print_status().await;
    print_first_commands(cluster);
    input.print_help();
    say!("\nready: {} of {} members run", cluster.running().count(), cluster.members.len());
    let screen = Screen::open(input.has_keys(), cluster.http.clone(), load.progress());
    let mut polled = Instant::now();
    loop {
        screen.set_members(cluster.members.values());
        let command = tokio::select! {
            command = input.next() => Some(command),
            () = sleep(POLL) => None,
        };
        cluster.report_exits();
        let outcome = match command {
            None => {
                if polled.elapsed() >= REMOVAL_POLL && cluster.has_majority() {
                    cluster.forget_removed().await?;
                    polled = Instant::now();
                }
                continue;
            }
            Some(Ok((Action::Quit, _))) => return Ok(()),
            Some(Ok((Action::Help, _))) => {
                input.print_help();
                Ok(())
            }
            Some(Ok((action, id))) => actions::perform(cluster, load, &screen, action, id).await,
            Some(Err(mistake)) => Err(mistake),
        };
        match outcome {
            Ok(()) if input.has_keys() => say!(""),
            Ok(()) => say!("ok"),
            Err(error) => say!("error: {error}"),
        }
    }
}

fn print_first_commands(cluster: &Cluster) {
    let urls: Vec<_> = cluster.running().map(|member| member.url.as_str()).collect();
    let (Some(first), Some(last)) = (urls.first(), urls.last()) else { return };
    // The name as it was typed also works for a program that is not on the PATH.
    let program = std::env::args_os().next().unwrap_or_else(|| "metastore".into());
    let program = program.display();
    say!("\nData and logs are in {}. Try in another terminal:", cluster.dir.display());
    let primary = cluster.etcd.as_ref().map_or(*first, |etcd| &etcd.url);
    say!("  {program} put greeting hello --endpoints {primary}");
    if cluster.etcd.is_some() {
        say!("  {program} follow status --endpoints {first}");
    }
    say!("  {program} get greeting --endpoints {last}");
    say!("  {program} status --endpoints {}", urls.join(","));
    say!("  curl {first}/greeting");
    say!("In a browser: {first}/-/ui\n");
}

/// Reads back all acknowledged writes, and prints how many of them are there.
async fn count(cluster: &mut Cluster, load: &Load) -> Result<(), Fatal> {
    let mut missing = load.finish();
    let acknowledged = missing.len();
    if acknowledged > 0 {
        say!("reading the writes back");
        cluster.revive();
        load.strike_present(&cluster.urls(), &mut missing).await.map_err(|cause| {
            let what = format!("cannot read {acknowledged} acknowledged writes back: {cause}");
            Fatal::new(what, "see the members' logs, which --data-dir keeps")
        })?;
    }
    say!("{acknowledged} writes acknowledged, {} of them are there", acknowledged - missing.len());
    let Some(first) = missing.first() else { return Ok(()) };
    Err(Fatal::new(
        format!("the acknowledged write of {}{first} is missing", load.prefix),
        "unless a client deleted or changed that key, this is a defect: please report it",
    ))
}

/// Returns a function that describes an action which the operating system refused.
fn refused<E: Display>(action: impl Display) -> impl FnOnce(E) -> Fatal {
    move |cause| {
        Fatal::new(format!("cannot {action}: {cause}"), "check permissions, free space and limits")
    }
}
