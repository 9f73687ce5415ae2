//! Task that surveys the other members for the [`Lifecycle`], and carries out its calls to them.

use std::{
    collections::{BTreeSet, VecDeque},
    slice,
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use crate::{
    config::is_https,
    error::Fatal,
    lifecycle::{Effect, Event, Lifecycle, Presence, Report, Survey, Unanswered},
    node::{Parts, handle::Running, replacement},
    proto::{FoundingHello, FoundingRecord, JoinRequest},
    transport::CallError,
};

/// Pause between two surveys until this member runs.
const FORMING_PAUSE: Duration = Duration::from_millis(100);

/// Pause between two surveys from then on. It is half the default election timeout, so that a
/// member that missed a peer at its start asks again before it votes.
const RUNNING_PAUSE: Duration = Duration::from_millis(500);

/// Minimum time for which a founder or a force awaits callers. A member that misses a peer tries
/// to open a stream to it at least once a second.
const CALLER_WAIT: Duration = Duration::from_millis(1500);

/// Time within which a rival repeats its notice, even if dead members delay several rounds of its survey.
const NOTICE_PERIOD: Duration = Duration::from_secs(10);

/// Maximum time for an answer to the first survey of a member with data. When all members start at
/// once, the cluster must not wait for itself.
const FIRST_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum time for an answer to any other survey.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum time for an answer before a force, however long the election timeout is.
const MAX_FORCE_TIMEOUT: Duration = Duration::from_secs(10);

/// Asks the other members on behalf of this member's lifecycle.
pub(in crate::node) struct Surveyor {
    pub parts: Arc<Parts>,
}

impl Surveyor {
    /// Makes the first survey of a member with data. A force is complete when this returns, because
    /// scripts take its flag off as soon as the member answers.
    pub async fn survey_at_start(&self) -> Result<(), Fatal> {
        let Parts { lifecycle, logger, config, acceptor, .. } = &*self.parts;
        if !lifecycle.ask(Lifecycle::needs_force) {
            return self.survey(FIRST_TIMEOUT).await;
        }
        // A late peer counts as stopped, and a first answer with TLS takes three round trips. The
        // election timeout tells how slow the operator expects those to be.
        let time_limit = (2 * config.election_timeout).clamp(TIMEOUT, MAX_FORCE_TIMEOUT);
        let caller_wait = CALLER_WAIT.max(time_limit / 2);
        let wait = caller_wait + time_limit;
        slog::info!(logger, "forcing a cluster in about {wait:?}, unless a majority runs");
        sleep(caller_wait).await;
        lifecycle.handle(Event::CallersAwaited)?;
        // Later claims may be this member's own: it asks its own URLs, and may share a certificate.
        let peer_claims = acceptor.unproven_claims();
        loop {
            let mut survey = self.ask_all(time_limit).await;
            if let Some(claim) = peer_claims.intersection(&acceptor.unproven_claims()).next() {
                survey.note_unproven_caller(claim.to_string());
            }
            self.decide(survey).await?;
            if !lifecycle.ask(Lifecycle::needs_force) {
                return Ok(());
            }
            // Another force has the turn.
            sleep(FORMING_PAUSE).await;
        }
    }

    /// Surveys the others whenever that may change something.
    pub async fn keep_surveying(&self) -> Result<(), Fatal> {
        let listens_since = Instant::now();
        let mut period_start = listens_since;
        loop {
            if period_start.elapsed() >= NOTICE_PERIOD {
                period_start = Instant::now();
                self.parts.lifecycle.handle(Event::NoticePeriodEnded)?;
            }
            let Ok(running) = self.parts.handle.joined() else {
                if listens_since.elapsed() >= CALLER_WAIT {
                    self.parts.lifecycle.handle(Event::CallersAwaited)?;
                }
                self.survey(TIMEOUT).await?;
                sleep(FORMING_PAUSE).await;
                continue;
            };
            let wanted =
                timeout(RUNNING_PAUSE, self.parts.lifecycle.survey_wanted.notified()).await;
            if wanted.is_ok()
                || !is_settled(&running)
                || self.parts.lifecycle.ask(Lifecycle::is_watchful)
            {
                self.survey(TIMEOUT).await?;
            }
        }
    }

    /// Makes one survey, and acts on it.
    async fn survey(&self, time_limit: Duration) -> Result<(), Fatal> {
        self.decide(self.ask_all(time_limit).await).await
    }

    /// Asks all URLs that the lifecycle names.
    async fn ask_all(&self, time_limit: Duration) -> Survey {
        let reached = match self.parts.handle.joined() {
            Ok(running) => running.directory.peers(),
            Err(_) => Vec::from_iter(self.parts.stored_reached_urls()),
        };
        let of_peers = reached.into_iter().filter(|(id, _)| *id != self.parts.config.id);
        let mut survey = Survey::new(of_peers.map(|(_, url)| url).collect());
        let mut urls = self.parts.lifecycle.ask(|lifecycle| lifecycle.to_ask(&survey));
        while !urls.is_empty() {
            let answers = join_all(urls.iter().map(|url| self.await_report(url, time_limit))).await;
            urls.into_iter().zip(answers).for_each(|(url, answer)| survey.add(url, answer));
            urls = self.parts.lifecycle.ask(|lifecycle| lifecycle.to_ask(&survey));
        }
        survey
    }

    /// Gives a survey to the lifecycle, and carries out everything that follows from it.
    async fn decide(&self, survey: Survey) -> Result<(), Fatal> {
        let mut effects = VecDeque::from(self.parts.lifecycle.handle(Event::Surveyed(survey))?);
        while let Some(effect) = effects.pop_front() {
            if let Some(answer) = self.carry_out(effect).await? {
                effects.extend(self.parts.lifecycle.handle(answer)?);
            }
        }
        Ok(())
    }

    async fn carry_out(&self, effect: Effect) -> Result<Option<Event>, Fatal> {
        match effect {
            Effect::Run => self.parts.run(self.parts.lifecycle.take_opened()?)?,
            Effect::Learn(members) => {
                // A member that lags behind may lack the leader's URL. One that has a leader gets
                // the members from it.
                let running = self.parts.handle.joined().ok();
                if let Some(running) = running.filter(|it| it.role.borrow().leader_id == 0) {
                    running.directory.learn_from_peer(members);
                }
            }
            Effect::ReadCopies => {
                let dir = self.parts.dir.clone();
                let read =
                    tokio::task::spawn_blocking(move || replacement::read_copies(&dir)).await;
                let copies = read.map_err(|cause| Fatal::storage("read the copies", cause))??;
                return Ok(Some(Event::CopiesRead(copies)));
            }
            Effect::AskToDecline(record, founders) => {
                let declined = self.ask_to_decline(&record, founders).await;
                return Ok(Some(Event::Declined(record, declined)));
            }
            Effect::AskToBind(url, incarnation) => {
                let request = JoinRequest { member_id: self.parts.config.id, incarnation };
                let answer = self.unless_silent(&url, self.parts.client.join(&url, &request)).await;
                return Ok(Some(Event::BindAnswered(url, answer)));
            }
            Effect::AskForAdmission(url, application) => {
                let call = self.parts.client.apply(&url, &application);
                return Ok(Some(Event::AdmissionAnswered(self.unless_silent(&url, call).await)));
            }
            Effect::NotifyRival(url, hello) => {
                // A former member's machine may be dead, and must not delay the next survey.
                let client = self.parts.client.clone();
                tokio::spawn(async move { client.notify_rival(&url, &hello).await });
            }
            _ => {}
        }
        Ok(None)
    }

    /// Awaits a call for which the peer has to write, as long as that peer still answers hellos. No survey
    /// runs meanwhile, so a peer that has died would hide its successor until the call's long timeout.
    ///
    /// The call may take effect all the same, as after any lost answer. The lifecycle repeats it safely.
    async fn unless_silent<T>(
        &self,
        url: &str,
        call: impl Future<Output = Result<T, CallError>>,
    ) -> Result<T, String> {
        let silence = async {
            loop {
                sleep(RUNNING_PAUSE).await;
                let answer = self.parts.client.hello(url).await;
                if let Err(error @ (CallError::NotConnected(_) | CallError::Failed(_))) = answer {
                    return format!("it has stopped answering: {error}");
                }
            }
        };
        tokio::select! {
            biased;
            answer = call => answer.map_err(|error| error.to_string()),
            why = silence => Err(why),
        }
    }

    /// Asks for a report. Before a force, asks an absent peer again until the time is over: a packet may
    /// have been lost, or the peer may start while this member waits for another.
    async fn await_report(&self, url: &str, time_limit: Duration) -> Result<Report, Unanswered> {
        let deadline = Instant::now() + time_limit;
        let asks_again = self.parts.lifecycle.ask(Lifecycle::needs_force);
        let is_absent = |answer: &Result<Report, Unanswered>| {
            self.parts.lifecycle.ask(|lifecycle| lifecycle.shows_no_peer(url, answer))
        };
        let first = self.ask_for_report(url, time_limit).await;
        while asks_again && is_absent(&first) && Instant::now() + FORMING_PAUSE < deadline {
            sleep(FORMING_PAUSE).await;
            let answer = self.ask_for_report(url, deadline - Instant::now()).await;
            if !is_absent(&answer) {
                return answer;
            }
        }
        // A later question has had less time, so its failure may say only that.
        first
    }

    async fn ask_for_report(&self, url: &str, time_limit: Duration) -> Result<Report, Unanswered> {
        let question = async {
            let hello = match self.hello(url, time_limit).await {
                // An older copy may be from before the members changed to https.
                Err(refusal @ CallError::Refused { status: 400, .. }) if !is_https(url) => {
                    let secure_url = url.replacen("http", "https", 1);
                    self.hello(&secure_url, time_limit).await.map_err(|_| refusal)?
                }
                Err(refusal @ CallError::Refused { status: 404, .. }) => {
                    let members = self.parts.client.etcd_members(url).await.ok_or(refusal)?;
                    return Ok(Report::of_etcd(url, members));
                }
                answer => answer?,
            };
            // Only founders that wait for all others compare their lists.
            let list = if hello.members.is_none() {
                self.parts.client.founders(url).await.ok()
            } else {
                None
            };
            Ok(Report::new(hello, list))
        };
        let answer = timeout(time_limit, question).await;
        let answer = answer.unwrap_or_else(|_| Err(CallError::Failed("no answer".to_owned())));
        answer.map_err(|error| Unanswered {
            why: error.to_string(),
            presence: self.presence(url, &error),
        })
    }

    /// Returns what a failed hello shows of another process at its URL.
    fn presence(&self, url: &str, error: &CallError) -> Presence {
        // A port with TLS answers a plain request with 400.
        let is_untrusted =
            matches!(error, CallError::Untrusted(_) | CallError::Refused { status: 400, .. });
        if error.is_stranger() {
            Presence::Stranger
        } else if is_untrusted && !self.is_own_port(url) {
            Presence::Untrusted
        } else {
            Presence::Absent
        }
    }

    /// Returns whether the last call to a URL has reached this member itself, as with a disk on a former
    /// peer's machine.
    fn is_own_port(&self, url: &str) -> bool {
        let Some(port) = self.parts.peer_port.get() else { return false };
        self.parts.client.last_addresses(url).into_iter().any(|address| port.listens_at(address))
    }

    /// Asks for a report. A running member and a restored founder introduce themselves, so that the peer
    /// can ask back.
    async fn hello(&self, url: &str, time_limit: Duration) -> Result<FoundingHello, CallError> {
        let client = self.parts.client.with_hello_timeout(time_limit);
        let Ok(running) = self.parts.handle.joined() else {
            return match self.parts.lifecycle.ask(Lifecycle::introduction) {
                Some((cluster_id, urls)) => client.hello_from_founder(url, cluster_id, urls).await,
                None => client.hello(url).await,
            };
        };
        let directory = &running.directory;
        let hello = client.hello_from(url, directory).await?;
        // The list may have a wrong URL for a member that has moved since this one reached it.
        if hello.cluster_id == running.identity.cluster_id {
            for (id, url) in &hello.reached_urls {
                directory.hear_of(*id, slice::from_ref(url));
            }
        }
        Ok(hello)
    }

    /// Returns the founders that have promised never to take part in the cluster of a record.
    async fn ask_to_decline(
        &self,
        record: &FoundingRecord,
        founders: BTreeSet<(u64, String)>,
    ) -> BTreeSet<u64> {
        let questions = founders.into_iter().map(|(id, url)| async move {
            let answer = self.parts.client.decline(&url, record).await;
            answer.is_ok_and(|hello| hello.member_id == id).then_some(id)
        });
        join_all(questions).await.into_iter().flatten().collect()
    }
}

/// Returns whether this member has a leader and hears no rival, and all its peers have admitted its
/// streams.
fn is_settled(running: &Running) -> bool {
    let is_linked = |(id, _): &(u64, String)| running.directory.connected_for(*id).is_some();
    running.role.borrow().leader_id != 0
        && !running.status.borrow().hears_rival
        && running.directory.peers().iter().all(is_linked)
}
