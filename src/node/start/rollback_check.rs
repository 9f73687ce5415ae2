//! Rollback check: before a member takes part again, it asks its peers whether its data is an older
//! copy.
//!
//! Somebody may have restored an old copy of the data directory, without knowing that the member
//! would then vote a second time and acknowledge other entries in place of those it lost. The
//! streams to its peers would detect that too, but one peer may accept its vote before another has
//! refused it. So the member asks all peers before it takes part. Peers that do not answer are
//! ignored: when all members start at once, the cluster must not wait for itself.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use tokio::time::timeout;

use crate::{
    config::is_https,
    error::Fatal,
    machine::StateMachine,
    node::Parts,
    proto::Identity,
    raftlog::{DurableState, FOUNDING_POSITION, Recovered},
    storage::rocks::RocksEngine,
    transport::{CallError, Dismissal, OnDismissed},
};

/// Maximum time that a start waits for peers that do not answer.
const TIMEOUT: Duration = Duration::from_secs(1);

impl Parts {
    /// Fails if the peers belong to another founding, or know of newer data of this member.
    pub(in crate::node) async fn check_with_peers(
        &self,
        identity: Identity,
        recovered: &Recovered,
        stored: &StateMachine<RocksEngine>,
    ) -> Result<(), Fatal> {
        let members = stored.members();
        if let Some(lineage) = &self.lineage {
            lineage.load(&identity, &members)?;
        }
        let (founding, rollback) = tokio::join!(
            self.check_founding(&members, true),
            self.check_rollback(identity, recovered, stored)
        );
        // A founder with an empty log is judged while it waits for a majority.
        if recovered.last == FOUNDING_POSITION { rollback } else { founding.and(rollback) }
    }

    /// Asks every peer whether this member once had newer data.
    ///
    /// # Errors
    /// When a peer says so.
    async fn check_rollback(
        &self,
        identity: Identity,
        recovered: &Recovered,
        stored: &StateMachine<RocksEngine>,
    ) -> Result<(), Fatal> {
        let durable_state = recovered.durable_state();
        let members = stored.members();
        let others = members.members.iter().filter(|member| member.id != identity.member_id);
        let questions = others.map(|peer| async move {
            let ask = |url: String| async move {
                self.client.members(&url, &identity, &durable_state, peer.id).await
            };
            let question = async {
                match ask(peer.peer_url.clone()).await {
                    // An older copy may be from before the members changed to https.
                    Err(CallError::Refused { status: 400, .. }) if !is_https(&peer.peer_url) => {
                        ask(peer.peer_url.replacen("http", "https", 1)).await
                    }
                    answer => answer,
                }
            };
            match timeout(TIMEOUT, question).await {
                Ok(Err(CallError::Outdated(known))) if durable_state.are_behind(&known) => {
                    Err(outdated(identity.member_id, peer.id, &durable_state, &known))
                }
                _ => Ok(()),
            }
        });
        join_all(questions).await.into_iter().collect()
    }

    /// Returns the callback for a peer's message that this member must stop.
    pub(in crate::node) fn on_dismissed(&self) -> OnDismissed {
        let removed = Arc::clone(&self.removed);
        let (handle, id) = (self.handle.clone(), self.config.id);
        Arc::new(move |why| match why {
            Dismissal::Removed => removed(),
            Dismissal::Outdated { peer, present, known } => {
                handle.fail(outdated(id, peer, &present, &known));
            }
        })
    }
}

fn outdated(id: u64, peer: u64, present: &DurableState, known: &DurableState) -> Fatal {
    Fatal::new(
        format!(
            "the data directory of member {id} is an older copy: it holds {present}, but member \
             {peer} knows that it held {known}"
        ),
        format!(
            "its newer votes or log entries are lost: remove member {id} and add it again under a \
             new id, then start it with that --id and --join"
        ),
    )
}
