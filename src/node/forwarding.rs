//! Forwarding of requests that only the leader can carry out.

use std::{sync::Arc, time::Duration};

use slog::{Logger, info, warn};
use tokio::time::{Instant, sleep, sleep_until};

use super::{
    Handle,
    corruption::is_served,
    handle::{Phase, Running, not_running},
    lease::requests::LeaseQuery,
    waiters::WaiterGuard,
};
use crate::{
    error::{Rejected, UNHEALTHY},
    lease::Question,
    metrics::LeaderWait,
    proto::{
        Command, ForwardRequest, ForwardResponse, RequestId, forward_request, forward_response,
    },
    replica::{Answer, Event, Role},
    transport::{Directory, ForwardError, Forwarder, OUTCOME_TOO_LARGE},
};

/// Pause before the next attempt of a request that found no leader or could not reach it. A change
/// of the leader ends the pause early.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Which member is asked first to carry out a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Start {
    /// This member's replica. It names the leader if another member leads.
    Here,
    /// The leader, if another member is known to lead. This member's replica would only name the
    /// same leader, one turn of the raft task later.
    WithLeader,
}

/// Gives the handle a new [`Forwarder`] for each leader and term. Belongs to the raft task.
pub(super) struct LeaderTracker {
    handle: Handle,
    directory: Directory,
    /// Newest term whose leader is known.
    term: u64,
    /// Forwarder to that leader, unless it is this member.
    forwarder: Option<Arc<Forwarder>>,
    /// Whether the log's last word on forwarding is that it fails.
    has_logged_failure: bool,
}

impl LeaderTracker {
    pub fn new(handle: Handle, directory: Directory) -> Self {
        Self { handle, directory, term: 0, forwarder: None, has_logged_failure: false }
    }

    /// Logs when forwarding begins and ceases to fail. etcd's clients are told only "leader changed".
    pub fn log_failure(&mut self, logger: &Logger) {
        let forwarding = self.handle.check_forwarding();
        match &forwarding {
            Err(why) if !self.has_logged_failure => {
                warn!(logger, "forwarding fails"; "error" => why)
            }
            Ok(()) if self.has_logged_failure => info!(logger, "forwarding no longer fails"),
            _ => {}
        }
        self.has_logged_failure = forwarding.is_err();
    }

    /// Tells the forwarder of each message that shows its leader to be alive.
    pub fn observe(&self, event: &Event) {
        if let (Event::Message(message), Some(forwarder)) = (event, &self.forwarder)
            && message.from == forwarder.leader()
            && message.term == self.term
        {
            forwarder.note_message();
        }
    }

    /// Replaces the forwarder if the role names the leader of a new term, and returns the former
    /// one. A leader that is only lost keeps its forwarder, because it may be heard of again.
    pub fn follow(&mut self, role: &Role) -> Option<Arc<Forwarder>> {
        if role.leader_id == 0 || role.term == self.term {
            return None;
        }
        let node = &self.handle.shared;
        self.term = role.term;
        self.forwarder = (role.leader_id != node.id).then(|| {
            let directory = self.directory.clone();
            Forwarder::new(role.leader_id, node.client.clone(), directory, node.election_timeout)
        });
        std::mem::replace(&mut *node.forwarder.lock(), self.forwarder.clone())
    }
}

impl Handle {
    /// Carries out a request that the member `from` forwarded. Never forwards it again.
    pub(super) async fn serve_forwarded(
        &self,
        from: u64,
        request: ForwardRequest,
    ) -> ForwardResponse {
        use forward_response::Result as Response;
        let timeout = Duration::from_millis(request.timeout_ms).min(self.shared.request_timeout);
        let deadline = Instant::now() + timeout;
        let running = match &*self.shared.phase.borrow() {
            Phase::Running(running) => Arc::clone(running),
            phase => {
                let why = not_running(phase).to_string();
                return ForwardResponse { result: Some(Response::NotApplied(why)) };
            }
        };
        if is_served(&request) && self.is_marked_corrupt() {
            // This member is about to transfer its leadership.
            return ForwardResponse { result: Some(Response::NotLeader(0)) };
        }
        let answer = match request.request {
            Some(forward_request::Request::Command(command)) => {
                let named = command.id.filter(|id| id.member == from);
                let event = |id| Event::ProposeFor(from, Command { id: Some(id), ..command });
                let (waiters, inbox) = (&running.waiters, &running.inbox);
                // Only older versions send a command without an id.
                let id = named.unwrap_or_else(|| waiters.next_id());
                waiters.ask_as(id, inbox, deadline, event).await
            }
            Some(forward_request::Request::TransferLeader(target)) => {
                let event = |id| Event::TransferLeader(id, target);
                running.waiters.ask(&running.inbox, deadline, event).await
            }
            Some(forward_request::Request::KeepAlive(id)) => {
                let query =
                    LeaseQuery { id, question: Question::KeepAlive, renewer: request.renewer };
                let result = self.answer_forwarded(&running, query, deadline).await;
                return ForwardResponse { result: Some(result) };
            }
            Some(forward_request::Request::TimeToLive(id)) => {
                let query = LeaseQuery { id, question: Question::TimeToLive, renewer: None };
                let result = self.answer_forwarded(&running, query, deadline).await;
                return ForwardResponse { result: Some(result) };
            }
            Some(forward_request::Request::StateReport(report)) => {
                let result = self.take_report(&running, from, report);
                return ForwardResponse { result: Some(result) };
            }
            None => Answer::Rejected(Rejected::NotApplied("an empty request".to_owned())),
        };
        ForwardResponse { result: Some(to_response(answer)) }
    }

    /// Sends a request to this member's replica or to the leader until one of them accepts it as
    /// leader. `start` says which is asked first.
    ///
    /// A request is sent again only if it provably was not proposed. Once a request has left this
    /// node, its failure is never reported as "not applied".
    pub(super) async fn lead_or_forward(
        &self,
        start: Start,
        deadline: Instant,
        event: impl Fn(RequestId) -> Event,
        forward: impl Fn(RequestId) -> forward_request::Request,
    ) -> Result<Answer, Rejected> {
        let _wait = LeaderWait::begin();
        let running = self.running(deadline).await?;
        let mut role = running.role.clone();
        let mut left_this_node = false;
        loop {
            let known = role.borrow_and_update().leader_id;
            let leader = if start == Start::WithLeader && known != 0 && known != self.shared.id {
                known
            } else {
                match running.waiters.ask(&running.inbox, deadline, &event).await {
                    Answer::NotLeader(leader) => leader,
                    Answer::Rejected(rejected) => return Err(fate(left_this_node, rejected)),
                    answer => return Ok(answer),
                }
            };
            let mut why = "the cluster has no leader".to_owned();
            if leader != 0 && leader != self.shared.id {
                let waiting = running.waiters.passed_on();
                let request = forward(waiting.id);
                // Boxed, so that the future of requests that are not forwarded stays small: it is
                // moved with every request.
                match Box::pin(self.pass_on(&running, leader, request, waiting, deadline)).await {
                    Ok(Answer::NotLeader(_)) => {
                        left_this_node = true;
                        why = format!("member {leader} is no longer the leader");
                    }
                    Ok(Answer::Rejected(rejected)) => return Err(fate(true, rejected)),
                    Ok(answer) => return Ok(answer),
                    Err(ForwardError::Busy) => {
                        why = "too many requests wait for the leader; retry in a moment".to_owned();
                        if !left_this_node {
                            return Err(Rejected::Overloaded(why));
                        }
                    }
                    Err(ForwardError::NeverSent(cause)) => {
                        why = format!("the leader, member {leader}, cannot be reached: {cause}");
                    }
                    Err(ForwardError::Unknown(cause)) => return Err(Rejected::Unknown(cause)),
                }
            }
            let pause = Instant::now() + RETRY_PAUSE;
            if pause >= deadline {
                return Err(fate(left_this_node, Rejected::NotApplied(why)));
            }
            // A change of the role is a reason to try again at once. Other changes, such as the
            // leader's address or state, are not visible here, so try again after a pause.
            tokio::select! {
                changed = role.changed() => if changed.is_err() { sleep(RETRY_PAUSE).await },
                () = sleep_until(pause) => {}
            }
        }
    }

    /// Forwards a request, and returns its outcome as soon as the leader reports it or this member
    /// has applied it.
    async fn pass_on(
        &self,
        running: &Running,
        leader: u64,
        request: forward_request::Request,
        mut waiting: WaiterGuard<'_>,
        deadline: Instant,
    ) -> Result<Answer, ForwardError> {
        let term = running.role.borrow().term;
        let applied_here = async {
            let answer = waiting.answer().await;
            if running.corruption_mark.check().is_err() {
                // This member must not serve from its state.
                std::future::pending::<()>().await;
            }
            answer
        };
        let answered = async {
            let request = ForwardRequest { request: Some(request), ..ForwardRequest::default() };
            let forwarded = self.forward(leader, request, deadline).await;
            let role = *running.role.borrow();
            let has_new_leader = role.leader_id != 0 && role.term > term;
            if has_new_leader && matches!(forwarded, Err(ForwardError::Unknown(_))) {
                // The new leader commits all that it has of the former one's entries. If the command
                // is among them, it is applied here before this returns. If not, its outcome stays
                // unknown: the former leader may still find the request, and be elected again.
                let _unknown_anyway = Box::pin(self.caught_up(deadline, Event::Read)).await;
            }
            let answer = forwarded.map(to_answer)?;
            if matches!(&answer, Answer::Rejected(Rejected::Unknown(why)) if why == OUTCOME_TOO_LARGE)
            {
                // The command is committed, so this member will have its outcome too.
                sleep_until(deadline).await;
            }
            Ok(answer)
        };
        tokio::select! {
            biased;
            answer = applied_here => Ok(answer),
            answer = answered => answer,
        }
    }

    /// Waits until this member has applied an entry that the leader has applied, so that reads from
    /// this member show it.
    ///
    /// # Errors
    /// [`Rejected::Unknown`] when the entry is not applied here in time, or the node stops first.
    /// Never "not applied", because the leader has applied it.
    pub(super) async fn applied_here(&self, index: u64, deadline: Instant) -> Result<(), Rejected> {
        let running = match &*self.shared.phase.borrow() {
            // Always the case on the leader.
            Phase::Running(running) if running.applied.has(index) => return Ok(()),
            Phase::Running(running) => Some(Arc::clone(running)),
            Phase::Forming(_) | Phase::Removed | Phase::Stopping => None,
        };
        if let Some(running) = running {
            let mut phase = self.shared.phase.subscribe();
            tokio::select! {
                biased;
                () = running.applied.reaches(index) => return Ok(()),
                _ = phase.wait_for(|phase| !matches!(phase, Phase::Running(_))) => {}
                () = sleep_until(deadline) => {}
            }
        }
        let why = "the leader applied the request, but this member did not apply it in time";
        Err(Rejected::Unknown(why.to_owned()))
    }

    /// Fails if writes or keep-alives cannot reach the leader. Reads do not show that, because they take
    /// raft's streams, which stay open when new connections are refused.
    pub(crate) fn check_forwarding(&self) -> Result<(), String> {
        let Some(forwarder) = self.shared.forwarder.lock().clone() else { return Ok(()) };
        let Some(why) = forwarder.failure() else { return Ok(()) };
        Err(format!(
            "requests cannot be forwarded to the leader, member {}: {why}",
            forwarder.leader()
        ))
    }

    /// Forwards a request to the leader, with the time that is left for it.
    pub(super) async fn forward(
        &self,
        leader: u64,
        request: ForwardRequest,
        deadline: Instant,
    ) -> Result<ForwardResponse, ForwardError> {
        let forwarder = self.shared.forwarder.lock().clone();
        let Some(forwarder) = forwarder.filter(|forwarder| forwarder.leader() == leader) else {
            return Err(ForwardError::NeverSent("the leader is changing".to_owned()));
        };
        let timeout = deadline.saturating_duration_since(Instant::now());
        let timeout_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        let request = ForwardRequest { timeout_ms, ..request };
        // Wait longer than the leader: it keeps to the deadline itself, and its answer says more
        // than a connection that is cut at the same moment.
        let time_limit = timeout + Duration::from_secs(1);
        forwarder.forward(request, time_limit).await
    }
}

/// Returns the error to report for a failed request. A request that left this node may have taken
/// effect, so "not applied" becomes "unknown".
fn fate(left_this_node: bool, rejected: Rejected) -> Rejected {
    match rejected {
        Rejected::NotApplied(why) if left_this_node => Rejected::Unknown(why),
        other => other,
    }
}

fn to_response(answer: Answer) -> forward_response::Result {
    use forward_response::Result as Response;
    match answer {
        Answer::Outcome(outcome) => Response::Outcome(outcome),
        Answer::Led => Response::Done(crate::proto::Unit {}),
        Answer::NotLeader(leader) => Response::NotLeader(leader),
        Answer::Readable | Answer::Renewed(_) => {
            Response::Unknown("reads and renewals are not forwarded".to_owned())
        }
        Answer::Rejected(rejected) => match rejected {
            Rejected::NotApplied(why) => Response::NotApplied(why),
            Rejected::Unknown(why) => Response::Unknown(why),
            Rejected::Overloaded(why) => Response::Overloaded(why),
            Rejected::Conflict(why) => Response::Conflict(why),
            // Sent as a conflict with a recognizable text, so that older members understand it too.
            Rejected::Unhealthy(_) => Response::Conflict(rejected.to_string()),
            Rejected::MemberNotFound(id) => Response::MemberNotFound(id),
            Rejected::ReadOnly(why) => Response::ReadOnly(why),
            Rejected::Corrupt(_) => Response::NotApplied(rejected.to_string()),
        },
    }
}

fn to_answer(response: ForwardResponse) -> Answer {
    use forward_response::Result as Response;
    Answer::Rejected(match response.result {
        Some(Response::Outcome(outcome)) => return Answer::Outcome(outcome),
        Some(Response::Done(_)) => return Answer::Led,
        Some(Response::NotLeader(leader)) => return Answer::NotLeader(leader),
        Some(Response::NotApplied(why)) => Rejected::NotApplied(why),
        Some(Response::Unknown(why)) => Rejected::Unknown(why),
        Some(Response::Overloaded(why)) => Rejected::Overloaded(why),
        Some(Response::Conflict(why)) => match why.strip_prefix(UNHEALTHY) {
            Some(why) => Rejected::Unhealthy(why.to_owned()),
            None => Rejected::Conflict(why),
        },
        Some(Response::ReadOnly(why)) => Rejected::ReadOnly(why),
        Some(Response::MemberNotFound(id)) => Rejected::MemberNotFound(id),
        Some(Response::Lease(_)) | None => {
            Rejected::Unknown("the leader's response is invalid".to_owned())
        }
    })
}
