//! Fuzzes a member with whole requests. The member runs in a separate process or in this one.

mod credentials;
mod gateway;
mod grpc;
mod handshake;
mod http;
mod inside;
mod peer;
mod send;
mod site;
mod wire;

use std::{
    ops::Range,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Instant,
};

use metastore_proof::{Failure, Result};
use tokio::task::JoinSet;

pub use inside::Inside;

use crate::{
    dice::Dice,
    run::{Finding, SHOWN_FAILURES, Tally, Verdict},
};
use send::{Sender, Waits};
use site::{Known, Site};

/// Number of concurrent requests.
const WORKERS: u64 = 64;

/// Number of inputs between health checks.
const CHECK_INTERVAL: u64 = 100;

/// Number of inputs in a round. All of them are answered before the next round. If the member
/// fails, each input of the round is tried alone.
const ROUND: u64 = 500;

/// How often the input of an earlier failure is sent again, since the failure may depend on timing.
const TIMES: usize = 5;

/// Sends the input of an earlier failure to the client port of a member that runs the program
/// `binary`.
///
/// # Errors
/// When the input still causes a failure, or the member cannot be started.
pub async fn again(binary: &Path, bytes: &[u8]) -> Result<()> {
    let site = Site::start(Requests::Wire, binary).await?;
    for _ in 0..TIMES {
        let bytes = bytes.to_vec();
        site.sender().send(Shot::Raw { port: Port::Client, bytes }).await?;
        site.watch().check().await?;
    }
    site.end().await.map_err(Failure::failed)
}

/// Kind of requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Requests {
    /// HTTP/1.1 to the client port.
    Http,
    /// JSON to the paths of etcd's gateway.
    Gateway,
    /// gRPC calls of every method.
    Grpc,
    /// Raw bytes, including HTTP/2 frames, to either port.
    Wire,
    /// Requests between members, to the peer port.
    Peer,
    /// First messages of TLS, to either port.
    Handshake,
    /// Credentials in every place where a request may have them.
    Credentials,
}

/// Request to send.
#[derive(Debug, Clone)]
enum Shot {
    /// Bytes on a separate connection.
    Raw { port: Port, bytes: Vec<u8> },
    /// A gRPC call on a shared connection.
    Call {
        path: String,
        headers: Vec<(&'static str, Vec<u8>)>,
        body: Vec<u8>,
        /// Whether the call may be a stream, which is accepted if it does not end.
        may_last: bool,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Port {
    Client,
    /// The client port, called from an address of its own.
    ClientApart,
    Peer,
}

impl Requests {
    /// All kinds of requests.
    pub const ALL: [Self; 7] = [
        Self::Http,
        Self::Gateway,
        Self::Grpc,
        Self::Wire,
        Self::Peer,
        Self::Handshake,
        Self::Credentials,
    ];

    /// Returns the name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Gateway => "gateway",
            Self::Grpc => "grpc",
            Self::Wire => "wire",
            Self::Peer => "peer",
            Self::Handshake => "handshake",
            Self::Credentials => "credentials",
        }
    }

    /// Returns the options of the member that receives these requests, each as `--name=value`.
    fn options(self) -> &'static [&'static str] {
        match self {
            Self::Handshake => &handshake::OPTIONS,
            Self::Credentials => &credentials::OPTIONS,
            _ => &[],
        }
    }

    /// Checks what an input may achieve.
    fn check(self, input: &[u8], verdict: Verdict) -> Result<Verdict> {
        let is_right = self != Self::Credentials
            || verdict == Verdict::Refused
            || credentials::may_pass(input);
        if is_right { Ok(verdict) } else { Err(Failure::failed("wrong credentials were accepted")) }
    }

    /// Generates an input. Any mutation of its bytes is a valid input too.
    fn input(self, dice: &mut Dice, known: Known) -> Vec<u8> {
        match self {
            Self::Http => http::bytes(dice),
            Self::Gateway => gateway::bytes(dice),
            Self::Grpc => grpc::input(dice),
            Self::Wire | Self::Handshake => {
                let port = dice.byte();
                let mut bytes =
                    if self == Self::Wire { wire::bytes(dice) } else { handshake::bytes(dice) };
                bytes.insert(0, port);
                bytes
            }
            Self::Credentials => credentials::bytes(dice),
            Self::Peer => peer::bytes(dice, known),
        }
    }

    /// Decodes the request of an input.
    fn shot(self, input: &[u8]) -> Shot {
        let (port, bytes) = match self {
            Self::Grpc => return grpc::call(input),
            Self::Credentials => return credentials::shot(input),
            Self::Http | Self::Gateway => (Port::Client, input),
            Self::Peer => (Port::Peer, input),
            Self::Wire | Self::Handshake => match input.split_first() {
                Some((first, rest)) if first % 2 == 0 => (Port::Client, rest),
                Some((_, rest)) => (Port::Peer, rest),
                None => (Port::Client, input),
            },
        };
        Shot::Raw { port, bytes: bytes.to_vec() }
    }

    /// Sends the inputs with these numbers to a member that runs the program `binary`. Calls
    /// `progress` at intervals.
    ///
    /// # Errors
    /// When the member cannot be started or monitored. Failures that inputs cause are in the tally.
    pub async fn run(
        self,
        binary: &Path,
        seed: u64,
        inputs: Range<u64>,
        progress: &mut dyn FnMut(&Tally),
    ) -> Result<Tally> {
        let started = Instant::now();
        let asked = inputs.end.saturating_sub(inputs.start);
        let mut tally = Tally::new(self.name(), seed, asked);
        let mut site = Site::start(self, binary).await?;
        let mut from = inputs.start;
        while from < inputs.end && tally.findings.len() < SHOWN_FAILURES {
            let to = inputs.end.min(from + ROUND);
            match self.round(&site, seed, from..to).await {
                Ok(counts) => counts.into_iter().for_each(|verdict| tally.count(verdict)),
                Err(why) => {
                    let why = site.fate(&why);
                    site = self.each(binary, seed, from..to, &why, &mut tally).await?;
                }
            }
            from = to;
            progress(&tally);
        }
        if let Err(why) = site.end().await {
            let what = format!("after all inputs: {why}");
            tally.fail(Finding { input: from.saturating_sub(1), what, minimal: String::new() });
        }
        tally.seconds = started.elapsed().as_secs_f64();
        Ok(tally)
    }

    /// Sends the inputs of a round concurrently.
    async fn round(self, site: &Site, seed: u64, inputs: Range<u64>) -> Result<Vec<Verdict>> {
        let (next, done) = (Arc::new(AtomicU64::new(inputs.start)), Arc::new(AtomicU64::new(0)));
        let mut workers = JoinSet::new();
        for _ in 0..WORKERS {
            let (next, done) = (Arc::clone(&next), Arc::clone(&done));
            let (watch, sender, end) = (site.watch(), site.sender(), inputs.end);
            workers.spawn(async move {
                let mut verdicts = Vec::new();
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if number >= end {
                        return Ok(verdicts);
                    }
                    let input = self.input(&mut Dice::new(seed, number), watch.known());
                    let verdict = sender.send(self.shot(&input)).await?;
                    verdicts.push(self.check(&input, verdict)?);
                    if (done.fetch_add(1, Ordering::Relaxed) + 1).is_multiple_of(CHECK_INTERVAL) {
                        watch.check().await?;
                    }
                }
            });
        }
        let mut verdicts = Vec::new();
        while let Some(joined) = workers.join_next().await {
            let worked: Result<Vec<Verdict>> =
                joined.map_err(|error| Failure::failed(error.to_string()))?;
            verdicts.extend(worked?);
        }
        Ok(verdicts)
    }

    /// Sends inputs one after another to find the one that causes the failure. Returns a healthy
    /// member.
    async fn each(
        self,
        binary: &Path,
        seed: u64,
        inputs: Range<u64>,
        why: &str,
        tally: &mut Tally,
    ) -> Result<Site> {
        let mut site = Site::start(self, binary).await?;
        let (first, last) = (inputs.start, inputs.end.saturating_sub(1));
        let before = tally.failures;
        for number in inputs {
            let input = self.input(&mut Dice::new(seed, number), site.watch().known());
            let shot = self.shot(&input);
            let sent = site.sender().send(shot.clone()).await;
            let sent = match sent.and_then(|verdict| self.check(&input, verdict)) {
                Ok(verdict) => site.watch().check().await.map(|()| verdict),
                Err(failure) => Err(failure),
            };
            match sent {
                Ok(verdict) => tally.count(verdict),
                Err(failure) => {
                    let what = site.fate(&failure);
                    tally.fail(Finding { input: number, what, minimal: shot.shown() });
                    site = Site::start(self, binary).await?;
                }
            }
        }
        if tally.failures == before {
            // No single input caused the failure, but all of them together did.
            let minimal = format!("all of the inputs {first}-{last} together");
            tally.failures += 1;
            tally.findings.push(Finding { input: first, what: why.to_owned(), minimal });
        }
        Ok(site)
    }
}

impl Shot {
    fn shown(&self) -> String {
        match self {
            Self::Raw { port, bytes } => {
                format!("{} at the {port:?} port", crate::run::shown(bytes))
            }
            Self::Call { path, headers, body, .. } => {
                let shown =
                    |(name, value): &(_, Vec<u8>)| format!("{name}: {}", value.escape_ascii());
                let headers: Vec<_> = headers.iter().map(shown).collect();
                format!("{} to {path} with {headers:?}", crate::run::shown(body))
            }
        }
    }
}
