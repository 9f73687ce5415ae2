//! Gathers the evidence for [`Admissions`], and carries out its steps.

use std::sync::Arc;

use parking_lot::Mutex;
use slog::Logger;
use tokio_util::sync::CancellationToken;

use super::{Handle, handle::Running, start::driver::Driver};
use crate::{
    config::{Config, member_urls},
    lifecycle::{AdmissionStep, Admissions, Evidence},
    proto::{Admission, Alarms, Application, command::Op, outcome},
    transport::PeerClient,
};

/// Maximum number of commands for one call. A replacement takes a removal, an addition, and the
/// disarming of alarms. The applicant asks again if more are needed.
const MAX_STEPS: usize = 8;

/// Answers the applications of members that heal themselves.
pub(super) struct AdmissionDesk {
    // A lock because one task follows the members while others decide. Held for one decision.
    admissions: Mutex<Admissions>,
    /// Held during a whole admission, so that each decides on the result of the one before.
    turn: Arc<tokio::sync::Mutex<()>>,
    /// Whether applicants must show a certificate, even while the port accepts plain connections.
    needs_certificate: bool,
    client: PeerClient,
    /// Ends an admission when the node stops.
    cancel: CancellationToken,
    logger: Logger,
}

impl AdmissionDesk {
    pub fn new(
        config: &Config,
        client: PeerClient,
        cancel: CancellationToken,
        logger: Logger,
    ) -> Self {
        Self {
            admissions: Mutex::new(Admissions::new(config.healing.as_ref().map(|it| it.limit))),
            turn: Arc::default(),
            needs_certificate: config.tls.peer.trusted_ca_file.is_some(),
            client,
            cancel,
            logger,
        }
    }

    /// Shows each change of the members to the admissions.
    pub async fn follow_members(&self, handle: &Handle, running: &Running) {
        let mut changes = running.directory.subscribe();
        loop {
            self.admissions
                .lock()
                .observe(&running.directory.applied(), handle.shared.started.elapsed());
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Gives an applicant a place in the cluster. The error says why not.
    pub async fn admit(
        self: Arc<Self>,
        handle: Handle,
        lifecycle: Arc<Driver>,
        application: Application,
        has_certificate: bool,
    ) -> Result<Admission, String> {
        let peer_urls = member_urls(&application.peer_urls)?;
        let application = Application { peer_urls, ..application };
        self.admissions.lock().check_open_to(&application, &handle.members())?;
        if self.needs_certificate && !has_certificate {
            let why = "the leader admits only members with a peer certificate, which they can show \
                       only if its peer URL is an https one";
            return Err(why.to_owned());
        }
        let ticket_at_url = self.ticket_at(&application.peer_urls[0]).await?;

        // A caller that hangs up drops this future, so the steps get a task of their own. After the removal
        // alone, nobody would call the applicant's URL, and a start without data there could found a
        // second cluster. The turn comes first, so that there is only one such task.
        let turn = Arc::clone(&self.turn).lock_owned().await;
        let admission = tokio::spawn(async move {
            let _turn = turn;
            let steps = self.take_steps(&handle, &lifecycle, &application, ticket_at_url);
            self.cancel.run_until_cancelled(steps).await
        });
        admission.await.ok().flatten().ok_or("the leader is stopping")?
    }

    /// Carries out the steps of an admission, until the applicant is admitted or refused.
    async fn take_steps(
        &self,
        handle: &Handle,
        lifecycle: &Driver,
        application: &Application,
        ticket_at_url: u64,
    ) -> Result<Admission, String> {
        for _ in 0..MAX_STEPS {
            handle.catch_up().await.map_err(|why| why.to_string())?;
            let evidence = evidence(handle, lifecycle, ticket_at_url)?;
            let step = self.admissions.lock().decide(application, &evidence);
            match step {
                AdmissionStep::Propose(op) => self.propose(handle, application, op).await?,
                AdmissionStep::Refuse(why) => return Err(why),
                AdmissionStep::Admit(member_id) => {
                    let members = Some(evidence.members);
                    return Ok(Admission { member_id, members, ..Admission::default() });
                }
            }
        }
        Err("the members are changing".to_owned())
    }

    /// Returns the ticket of the process that answers at a URL. The error does not repeat the answer,
    /// because the applicant has chosen the URL.
    async fn ticket_at(&self, url: &str) -> Result<u64, String> {
        match self.client.hello(url).await {
            Ok(hello) if hello.ticket != 0 => Ok(hello.ticket),
            Ok(_) => Err(format!("another member runs at {url}")),
            Err(_) => Err(format!("the leader reaches no member at {url}")),
        }
    }

    async fn propose(&self, handle: &Handle, by: &Application, op: Op) -> Result<(), String> {
        let url = by.peer_urls.join(",");
        let change = match &op {
            Op::RemoveMember(remove) => format!("removing member {:#x}", remove.id),
            Op::AddMember(add) => format!("adding member {:#x}", add.id),
            Op::SetAlarm(alarm) if alarm.active => {
                "it has joined too often within an hour: raising the CORRUPT alarm".to_owned()
            }
            _ => "disarming the CORRUPT alarm of a removed member".to_owned(),
        };
        slog::warn!(self.logger, "the member at {url} asks for a new id; {change}");
        match handle.submit(op).await.map_err(|why| why.to_string())?.result {
            Some(outcome::Result::Conflict(why)) => Err(why),
            _ => Ok(()),
        }
    }
}

/// Returns what this member knows now. Fails unless it leads: only the leader's turn keeps
/// admissions apart.
fn evidence(handle: &Handle, lifecycle: &Driver, ticket_at_url: u64) -> Result<Evidence, String> {
    let leadership = handle.leadership();
    if leadership.leader_id != leadership.member_id {
        return Err("the leader has changed".to_owned());
    }
    let members = lifecycle.ask(|lifecycle| lifecycle.lineage().complete(&handle.members()));
    let ids = members.members.iter().map(|member| member.id);
    let running =
        ids.filter(|id| *id == leadership.member_id || handle.connected_for(*id).is_some());
    Ok(Evidence {
        running: running.collect(),
        members,
        alarms: Alarms::clone(&handle.alarms()),
        ticket_at_url,
        now: handle.shared.started.elapsed(),
        seed: rand::random(),
    })
}
