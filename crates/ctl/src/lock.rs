//! `lock`: runs a command under a lock.
//!
//! The protocol is that of etcd's clients, so both exclude each other: every contender writes
//! `NAME/LEASE`, and the oldest key holds the lock.

use std::{
    ffi::OsString,
    fs,
    future::{pending, poll_fn},
    io,
    os::unix::process::{CommandExt as _, ExitStatusExt as _},
    pin::pin,
    process::{Child, Command},
    task::Poll,
};

use bytes::Bytes;
use metastore_proto::{
    etcdserverpb::{
        PutRequest, RangeRequest, TxnResponse,
        range_request::{SortOrder, SortTarget},
        request_op::Request,
    },
    mvccpb::event::EventType,
};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tokio::{
    select,
    signal::unix::{self, SignalKind},
    time::{Duration, Instant, sleep, timeout},
};

#[cfg(target_os = "linux")]
use crate::kill_switch::KillSwitch;
use crate::{
    args::{self, Raw, View},
    client::{Client, Mode, PAUSE},
    error::{Error, Exit, Result, local},
    lease,
    output::{is_interactive, note, shown},
    quantity::parse_duration,
    scan::{Span, revision_of},
    txn::{guarded, unchanged},
    watch::Watcher,
};

/// Maximum time between SIGTERM and SIGKILL.
const MAX_GRACE: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, clap::Args)]
pub struct Lock {
    /// Name of the lock. Its keys begin with NAME/.
    name: Raw,
    /// Time after which the lock is free if its holder dies; a bare number is seconds.
    #[arg(long, value_name = "DURATION", default_value = "15s", value_parser = args::ttl)]
    ttl: i64,
    /// Give up if the lock is still held after this time; 0 does not wait [default: no limit].
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    wait: Option<Duration>,
    /// Command to run, with its arguments.
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

impl Lock {
    pub(crate) async fn run(self, client: &mut Client) -> Result<()> {
        let prefix = [&self.name.key()?[..], b"/"].concat();
        // Connects and logs in before the time of the lease begins.
        client.revision(&Span::prefix(&prefix), View::default()).await?;
        let mut signals = Signals::new().map_err(local("handle signals"))?;
        // Reads the clock before the leader can, so that the lease ends here first.
        let mut asked = Instant::now();
        let lease = lease::grant_for_key(client, self.ttl).await?;
        let id = lease.id;
        let ttl = lease::seconds(lease.ttl);
        // A grant that was repeated during an election seems older than it is.
        if asked.elapsed() > ttl / 5 {
            asked = Instant::now();
            lease::renew(client, id)
                .await
                .map_err(|error| Error { exit: Exit::Failed, ..error })?;
        }
        let key = Bytes::from([&prefix, format!("{id:x}").as_bytes()].concat());
        let mut renewals = pin!(lease::keep_alive(client.fork(), id, ttl, asked));
        let holding = async {
            let revision = select! {
                biased;
                error = &mut renewals => return Err(Error { exit: Exit::Failed, ..error }),
                signal = signals.next() => return Err(Error::silent(128 + signal.as_raw())),
                revision = self.acquire(client, &prefix, &key, id) => revision?,
            };
            let job = Job::start(&self.command, revision)?;
            // The command may have any effect, so no later failure may promise that nothing has changed.
            client.has_written = true;
            let lost = async {
                select! {
                    error = renewals => error.what,
                    () = deletion(client, &key, revision) => "its key was deleted".into(),
                }
            };
            job.supervise(lost, &mut signals, MAX_GRACE.min(ttl / 10)).await
        };
        let outcome = holding.await;
        client.disconnect();
        client.timeout = client.timeout.min(ttl);
        if lease::release(client, id).await.is_err() && outcome.is_ok() {
            note(&format!("the lock could not be released; it ends with its lease of {ttl:?}"));
        }
        outcome
    }

    /// Queues for the lock and waits. Returns the revision of the key, which is a fencing token.
    async fn acquire(
        &self,
        client: &mut Client,
        prefix: &[u8],
        key: &Bytes,
        id: i64,
    ) -> Result<i64> {
        let revision = enqueue(client, key, id).await?;
        let request = RangeRequest {
            limit: 1,
            max_create_revision: revision - 1,
            sort_order: SortOrder::Descend.into(),
            sort_target: SortTarget::Create.into(),
            ..Span::prefix(prefix).request(View::default())
        };
        let mut patience = pin!(async {
            match self.wait {
                Some(wait) => sleep(wait).await,
                None => pending().await,
            }
        });
        while let Some(ahead) = client.range(request.clone()).await?.kvs.pop() {
            let held = format!("the lock is taken by `{}`", shown(&ahead.key));
            if is_interactive() {
                note(&format!("waiting: {held}"));
            }
            select! {
                () = deletion(client, &ahead.key, ahead.create_revision) => {}
                () = &mut patience => {
                    return Err(Error::new(Exit::Conflict, held, "try later, or raise --wait"));
                }
            }
        }
        match client.get(key, View::default()).await? {
            Some(own) if own.create_revision == revision => Ok(revision),
            _ => Err(lost_place()),
        }
    }
}

/// Creates the key of this contender, and returns its revision. The key is named after the lease, so
/// only an earlier attempt can have created it. Hence the write is repeated like a read.
async fn enqueue(client: &mut Client, key: &Bytes, lease: i64) -> Result<i64> {
    let put = PutRequest { key: key.clone(), lease, ..PutRequest::default() };
    let request = guarded(vec![unchanged(key, 0)], [Request::RequestPut(put)]);
    let answer: TxnResponse = client.call(Mode::Read, "KV/Txn", request).await?;
    if answer.succeeded {
        return Ok(revision_of(answer.header));
    }
    let own = client.get(key, View::default()).await?.filter(|found| found.lease == lease);
    own.map(|own| own.create_revision).ok_or_else(lost_place)
}

fn lost_place() -> Error {
    Error::failed("the place in the lock's queue was lost", "try again")
}

/// Waits until the key that was created at this revision is gone. Outlasts all errors, because the
/// renewals of the lease decide when the cluster has been away for too long.
async fn deletion(client: &mut Client, key: &Bytes, created: i64) {
    let span = Span::key(key.clone());
    loop {
        if let Ok(found) = client.range(span.request(View::default())).await {
            if found.kvs.iter().all(|kv| kv.create_revision != created) {
                return;
            }
            let mut watcher = Watcher::new(span.clone(), revision_of(found.header) + 1);
            watcher.needs_history = false;
            while let Ok(events) = watcher.events(client).await {
                if events.iter().any(|event| event.r#type() == EventType::Delete) {
                    return;
                }
            }
        }
        sleep(PAUSE).await;
    }
}

/// Signals that ask this process to end.
struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    /// Catches the signals, except those that are ignored, as SIGHUP is under `nohup`.
    fn new() -> io::Result<Self> {
        let heeded = [Signal::INT, Signal::TERM, Signal::HUP].into_iter().filter(is_heeded);
        let caught = heeded.map(|signal| Ok((signal, unix::signal(signal.as_raw().into())?)));
        caught.collect::<io::Result<_>>().map(Self)
    }

    async fn next(&mut self) -> Signal {
        poll_fn(|cx| {
            let mut all = self.0.iter_mut();
            let came = all.find_map(|(signal, at)| at.poll_recv(cx).is_ready().then_some(*signal));
            came.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

fn is_heeded(signal: &Signal) -> bool {
    // SAFETY: zeroes are a valid `sigaction`, and without a new action the call only fills it in.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(signal.as_raw(), std::ptr::null(), &raw mut action);
        action.sa_sigaction != libc::SIG_IGN
    }
}

/// The running command.
struct Job {
    child: Child,
    /// Whether the command has its own process group, so that signals reach its children too. On a
    /// terminal it has none, because only the foreground group may read there.
    has_group: bool,
    /// The command and its known descendants, for lack of a group. They are remembered because the
    /// end of a parent cuts the way to its children.
    family: Vec<Pid>,
    exits: unix::Signal,
}

impl Job {
    fn start(words: &[OsString], revision: i64) -> Result<Self> {
        let exits = unix::signal(SignalKind::child()).map_err(local("handle signals"))?;
        let program = words.first().cloned().unwrap_or_default();
        let mut command = Command::new(&program);
        command.args(words.iter().skip(1)).env("LOCK_REVISION", revision.to_string());
        let has_group = !is_interactive();
        if has_group {
            command.process_group(0);
        }
        // If this process is killed, nothing renews the lease, so the command must end too.
        #[cfg(target_os = "linux")]
        {
            let tie = || Ok(rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?);
            // SAFETY: the closure makes one system call, and neither allocates nor takes a lock.
            unsafe { command.pre_exec(tie) };
        }
        let child = command.spawn().map_err(|cause| {
            let what = format!("cannot run {}: {cause}", program.display());
            Error::failed(what, "name a program after --; for a line of shell, write sh -c '…'")
        })?;
        Ok(Self { family: vec![Pid::from_child(&child)], child, has_group, exits })
    }

    /// Waits for the command, passes signals on, and stops it if the lock is lost.
    async fn supervise(
        mut self,
        lost: impl Future<Output = String>,
        signals: &mut Signals,
        grace: Duration,
    ) -> Result<()> {
        // A sandbox may refuse the switch. The command itself then still dies with this process.
        #[cfg(target_os = "linux")]
        let _switch = self.has_group.then(|| KillSwitch::arm(Pid::from_child(&self.child)));
        let mut lost = pin!(lost);
        let cause = loop {
            select! {
                biased;
                cause = &mut lost => break cause,
                code = self.wait() => return match code? {
                    0 => Ok(()),
                    code => Err(Error::silent(code)),
                },
                // The terminal has sent its Ctrl-C to the command as well.
                signal = signals.next() => if self.has_group || signal != Signal::INT {
                    self.signal(signal);
                },
            }
        };
        self.signal_all(Signal::TERM);
        let _killed_otherwise = timeout(grace, self.wait()).await;
        self.signal_all(Signal::KILL);
        self.wait().await?;
        let remedy = "the command was stopped, so check how far it got";
        Err(Error::new(Exit::Unknown, format!("the lock was lost: {cause}"), remedy))
    }

    /// Returns the exit code as a shell reports it.
    async fn wait(&mut self) -> Result<i32> {
        loop {
            if let Some(status) = self.child.try_wait().map_err(local("wait for the command"))? {
                return Ok(status.code().unwrap_or(128 + status.signal().unwrap_or(0)));
            }
            self.exits.recv().await;
        }
    }

    /// Sends a signal to the command and to the processes that it has started.
    fn signal_all(&mut self, signal: Signal) {
        if self.has_group {
            return self.signal(signal);
        }
        add_descendants(&mut self.family);
        for pid in &self.family {
            let _may_have_ended = kill_process(*pid, signal);
        }
    }

    fn signal(&self, signal: Signal) {
        let send = if self.has_group { kill_process_group } else { kill_process };
        let _may_have_ended = send(Pid::from_child(&self.child), signal);
    }
}

/// Adds the descendants of these processes. Finds none without Linux's `/proc`.
fn add_descendants(family: &mut Vec<Pid>) {
    let pid = |text: &str| Pid::from_raw(text.trim().parse().ok()?);
    let with_parent = |entry: fs::DirEntry| {
        let child = pid(entry.file_name().to_str()?)?;
        let status = fs::read(entry.path().join("status")).ok()?;
        let status = String::from_utf8_lossy(&status);
        Some((child, pid(status.lines().find_map(|line| line.strip_prefix("PPid:"))?)?))
    };
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let mut others: Vec<_> = entries.filter_map(with_parent).collect();
    others.retain(|(child, _)| !family.contains(child));
    while let Some(at) = others.iter().position(|(_, parent)| family.contains(parent)) {
        family.push(others.swap_remove(at).0);
    }
}
