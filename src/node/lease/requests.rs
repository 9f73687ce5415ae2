//! Keep-alive and time-to-live requests. The leader answers them from memory, so they are sent to
//! it.

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::{mpsc::error::TrySendError, oneshot},
    time::{Instant, sleep_until, timeout_at},
};

use super::{
    feed::LeaseFeed,
    pump::{KeeperQuery, LeasePump},
};
use crate::{
    error::Rejected,
    lease::{Keeper, Options, Question, Reply},
    node::{Handle, Parts, forwarding::RETRY_PAUSE, handle::Running},
    proto::{
        Caller, ForwardRequest, LeaseTime, Renewer, forward_request::Request,
        forward_response::Result as Response,
    },
    transport::ForwardError,
};

/// Reason for a renewal that the asked member has permitted, and the leader has not. Peers recognize
/// the text, so it must not change.
const RENEWER_REFUSED: &str =
    "this member cannot check permissions until it has caught up; ask another";

/// Question about a lease.
#[derive(Debug, Clone)]
pub(in crate::node) struct LeaseQuery {
    pub id: i64,
    pub question: Question,
    /// Client whose permission to renew the lease is checked.
    pub renewer: Option<Renewer>,
}

impl Handle {
    /// Renews a lease, on whichever member leads. Once this returns, no leader change makes the
    /// lease expire before its full TTL, counted from this call.
    ///
    /// # Errors
    /// When the leader cannot be reached or did not confirm that it still leads. Retrying is always
    /// safe.
    pub async fn keep_lease_alive(&self, id: i64) -> Result<LeaseTime, Rejected> {
        self.ask_leader(LeaseQuery { id, question: Question::KeepAlive, renewer: None }).await
    }

    /// Renews a lease for the client that `permit` identifies and permits by this member's state. That
    /// state may be out of date, so the leader checks the client too. If it disagrees, this member catches
    /// up and calls `permit` again: valid credentials then go through, and others get the real reason.
    ///
    /// # Errors
    /// The outer error is that of `permit`. The inner one is as for [`Handle::keep_lease_alive`].
    pub async fn keep_lease_alive_for<E, F: Future<Output = Result<Option<Caller>, E>>>(
        &self,
        id: i64,
        permit: impl Fn() -> F,
    ) -> Result<Result<LeaseTime, Rejected>, E> {
        let mut has_caught_up = false;
        loop {
            let renewer = Some(Renewer { caller: permit().await? });
            let query = LeaseQuery { id, question: Question::KeepAlive, renewer };
            let answer = self.ask_leader(query).await;
            let is_refused =
                matches!(&answer, Err(Rejected::NotApplied(why)) if why == RENEWER_REFUSED);
            // Boxed, so that the wait does not enlarge the future of every renewal.
            if !is_refused || has_caught_up || Box::pin(self.catch_up()).await.is_err() {
                return Ok(answer);
            }
            has_caught_up = true;
        }
    }

    /// Returns the remaining time of a lease by the leader's clock, in whole seconds. 0 means that
    /// the lease is about to be revoked.
    ///
    /// # Errors
    /// As [`Handle::keep_lease_alive`].
    pub async fn lease_time(&self, id: i64) -> Result<LeaseTime, Rejected> {
        let query = LeaseQuery { id, question: Question::TimeToLive, renewer: None };
        self.ask_leader(query).await.map_err(|rejected| match rejected {
            Rejected::Unknown(why) => Rejected::NotApplied(why),
            other => other,
        })
    }

    /// Asks the present leader. Questions are idempotent, so this retries until there is an answer
    /// or the deadline has passed.
    async fn ask_leader(&self, query: LeaseQuery) -> Result<LeaseTime, Rejected> {
        self.check_sound()?;
        let deadline = self.deadline();
        let running = self.running(deadline).await?;
        let mut role = running.role.clone();
        let mut left_this_node = false;
        loop {
            let leader = role.borrow_and_update().leader_id;
            let mut why = "the cluster has no leader".to_owned();
            let answer = if leader == self.shared.id {
                self.ask_keeper(&running, &query, deadline).await
            } else if leader != 0 {
                let mut led = role.clone();
                let gone = led.wait_for(|role| role.leader_id != leader);
                tokio::select! {
                    answer = self.ask_member(leader, query.clone(), deadline) => answer,
                    _ = gone => Err(ForwardError::Unknown(format!("member {leader} lost its lead"))),
                }
            } else {
                Ok(Reply::NotLeader)
            };
            match answer {
                Ok(Reply::Lease(time)) => return Ok(time),
                Ok(Reply::Rejected(rejected)) => return Err(rejected),
                Ok(Reply::NotLeader) if leader == 0 => {}
                Ok(Reply::NotLeader) => why = format!("member {leader} is no longer the leader"),
                Err(ForwardError::Busy) => {
                    why = "too many requests wait for the leader; retry in a moment".to_owned();
                }
                Err(ForwardError::NeverSent(cause)) => {
                    why = format!("the leader, member {leader}, cannot be reached: {cause}");
                }
                Err(ForwardError::Unknown(cause)) => {
                    left_this_node = true;
                    why = cause;
                }
            }
            let pause = Instant::now() + RETRY_PAUSE;
            if pause >= deadline {
                let fate = if left_this_node { Rejected::Unknown } else { Rejected::NotApplied };
                return Err(fate(why));
            }
            tokio::select! {
                Ok(()) = role.changed() => {}
                () = sleep_until(pause) => {}
            }
        }
    }

    async fn ask_member(
        &self,
        leader: u64,
        query: LeaseQuery,
        deadline: Instant,
    ) -> Result<Reply, ForwardError> {
        let request = Some(match query.question {
            Question::KeepAlive => Request::KeepAlive(query.id),
            Question::TimeToLive => Request::TimeToLive(query.id),
        });
        let request =
            ForwardRequest { request, renewer: query.renewer, ..ForwardRequest::default() };
        let response = self.forward(leader, request, deadline).await?;
        Ok(Reply::Rejected(match response.result {
            Some(Response::Lease(time)) => return Ok(Reply::Lease(time)),
            Some(Response::NotLeader(_)) => return Ok(Reply::NotLeader),
            Some(Response::NotApplied(why)) => Rejected::NotApplied(why),
            Some(Response::Overloaded(why)) => Rejected::Overloaded(why),
            Some(Response::Unknown(why)) => Rejected::Unknown(why),
            Some(Response::ReadOnly(why)) => Rejected::ReadOnly(why),
            _ => Rejected::Unknown("the leader's response is invalid".to_owned()),
        }))
    }

    /// Answers a question that another member forwarded, if this member leads.
    pub(in crate::node) async fn answer_forwarded(
        &self,
        running: &Running,
        query: LeaseQuery,
        deadline: Instant,
    ) -> Response {
        match self.ask_keeper(running, &query, deadline).await {
            Ok(Reply::Lease(time)) => Response::Lease(time),
            Ok(Reply::NotLeader) => Response::NotLeader(running.role.borrow().leader_id),
            Ok(Reply::Rejected(Rejected::Overloaded(why))) => Response::Overloaded(why),
            Ok(Reply::Rejected(Rejected::NotApplied(why))) => Response::NotApplied(why),
            Ok(Reply::Rejected(Rejected::ReadOnly(why))) => Response::ReadOnly(why),
            Ok(Reply::Rejected(other)) => Response::Unknown(other.to_string()),
            Err(ForwardError::Busy) => Response::Overloaded("too many requests wait".to_owned()),
            Err(ForwardError::NeverSent(why)) => Response::NotApplied(why),
            Err(ForwardError::Unknown(why)) => Response::Unknown(why),
        }
    }

    /// Asks the lease keeper of this member, unless this member's state does not permit the renewer.
    async fn ask_keeper(
        &self,
        running: &Running,
        query: &LeaseQuery,
        deadline: Instant,
    ) -> Result<Reply, ForwardError> {
        let stopping = || "this node is stopping; ask another".to_owned();
        let LeaseQuery { id, question, .. } = *query;
        // Checked here and not in the keeper's task, where a wait for the disk would delay all leases.
        if let Some(renewer) = query.renewer.as_ref().filter(|_| self.auth_stamp() != 0) {
            let view = running.view.read().view.clone();
            let checked = self.report(view.check_renewal(renewer, id));
            if checked.ok_or_else(|| ForwardError::NeverSent(stopping()))?.is_err() {
                // A member that lags may have ignored valid credentials, so this is no final denial.
                return Ok(Reply::Rejected(Rejected::NotApplied(RENEWER_REFUSED.to_owned())));
            }
        }
        let (reply, answer) = oneshot::channel();
        match running.leases.try_send(KeeperQuery { id, question, reply }) {
            Ok(()) => {}
            Err(TrySendError::Full(_)) => {
                let why = "too many leases are being renewed; try again later".to_owned();
                return Ok(Reply::Rejected(Rejected::Overloaded(why)));
            }
            Err(TrySendError::Closed(_)) => return Err(ForwardError::NeverSent(stopping())),
        }
        match timeout_at(deadline, answer).await {
            // Checked after the keeper's round, which has applied every earlier handover.
            Ok(Ok(reply @ Reply::Lease(_))) => {
                Ok(running.replication.check_renews().map_or_else(Reply::Rejected, |()| reply))
            }
            Ok(Ok(reply)) => Ok(reply),
            Ok(Err(_)) => Err(ForwardError::Unknown(stopping())),
            Err(_) => {
                let why = "the leader did not hear from a majority of the members in time";
                Err(ForwardError::Unknown(why.to_owned()))
            }
        }
    }
}

impl Parts {
    /// Starts the task that runs the lease keeper. Its error stops the node.
    pub(in crate::node) fn start_lease_keeper(
        self: &Arc<Self>,
        running: Arc<Running>,
        feed: LeaseFeed,
        questions: tokio::sync::mpsc::Receiver<KeeperQuery>,
    ) {
        let options = Options {
            tick: self.config.heartbeat_interval.max(Duration::from_nanos(1)),
            election_ticks: self.config.election_ticks() as u64,
        };
        let handle = self.handle.clone();
        let keeper = Keeper::new(&options);
        let metrics = self.metrics.clone();
        let pump = LeasePump::new(keeper, feed, questions, running, handle.clone(), metrics);
        let cancel = self.cancel.clone();
        // On the runtime for clients: loading many leases takes a while, and no heartbeat may wait
        // for it.
        self.clients.spawn(async move {
            if let Some(Err(fatal)) = cancel.run_until_cancelled(pump.run()).await {
                handle.fail(fatal);
            }
        });
    }
}
