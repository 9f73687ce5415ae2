//! Meaning of the replication record, for members and for clients.

use serde_json::{Value, json};

use crate::{Replication, StandbyStatus, promotion::Step};

impl Replication {
    /// Returns whether the cluster refuses writes and changes of users, and ends no lease.
    pub fn is_read_only(&self) -> bool {
        self.is_frozen || !self.fences.is_empty() || !self.renews_leases()
    }

    /// Returns whether the cluster answers keep-alives. A lease that two clusters renew could have
    /// two holders.
    pub fn renews_leases(&self) -> bool {
        self.following.is_none() && self.successor.is_none()
    }

    /// Returns whether a cluster at this revision has never had data, and so becomes a standby if it
    /// is started with a source.
    pub fn is_empty_cluster(&self, revision: u64, has_users: bool) -> bool {
        revision == 1 && !has_users && self.promotions == 0 && self.following.is_none()
    }

    /// Returns the end of the line of shell that starts a new member, which is empty except on a standby.
    /// Nothing is copied while a member without `--follow` leads.
    pub fn follow_option(&self) -> String {
        let urls = self.following.as_ref().and_then(|it| shlex::try_quote(&it.urls).ok());
        urls.map(|urls| format!(" --follow {urls}")).unwrap_or_default()
    }

    /// Returns the step of the planned promotion.
    pub fn step(&self) -> Step {
        let promotion = self.following.as_ref().and_then(|following| following.promotion.as_ref());
        promotion.map_or(Step::None, |promotion| promotion.step())
    }

    /// Returns the role of the cluster in one word, as the status shows it.
    pub fn role(&self) -> &'static str {
        match self {
            Self { following: Some(_), .. } => "standby",
            Self { successor: Some(_), .. } => "superseded",
            Self { fences, .. } if !fences.is_empty() => "fenced",
            Self { is_frozen: true, .. } => "frozen",
            _ => "primary",
        }
    }

    /// Returns why the cluster is read-only and where to write instead, if it is read-only.
    pub fn read_only_reason(&self) -> Option<String> {
        Some(match self {
            Self { following: Some(following), .. } => {
                format!("it is a standby of {}; write there", following.urls)
            }
            Self { successor: Some(successor), .. } => {
                format!("its standby has taken over; use {}", successor.urls)
            }
            Self { fences, .. } if !fences.is_empty() => {
                "its standby is being promoted; `metastore follow status` there shows the step"
                    .to_owned()
            }
            Self { is_frozen: true, .. } => "it is frozen until `metastore unfreeze`".to_owned(),
            _ => return None,
        })
    }
}

impl Step {
    /// Returns the name of the step, as the status shows it.
    pub fn name(self) -> String {
        self.as_str_name().to_ascii_lowercase()
    }
}

impl StandbyStatus {
    /// Returns what keeps a standby from following: the leader's problems, and this member's.
    pub fn problems(&self) -> Vec<&str> {
        let following = self.replication.iter().flat_map(|state| &state.following);
        let of_leader = following.flat_map(|it| &it.problems).map(|problem| problem.text.as_str());
        let own = self.lag.iter().map(|lag| lag.problem.as_str());
        let mut problems: Vec<_> = of_leader.chain(own).filter(|text| !text.is_empty()).collect();
        problems.sort_unstable();
        problems.dedup();
        problems
    }

    /// Returns the status in JSON. The names of the fields are part of the HTTP API and of the
    /// output of `metastore follow status`.
    pub fn json(&self) -> Value {
        let state = self.replication.clone().unwrap_or_default();
        let Some(following) = &state.following else {
            return json!({
                "role": state.role(),
                "revision": self.revision,
                "promotions": state.promotions,
                "successor": state.successor.as_ref().map(|successor| &successor.urls),
            });
        };
        let lag = self.lag.clone().unwrap_or_default();
        let known = |revision: u64| Some(revision).filter(|revision| *revision != 0);
        json!({
            "role": state.role(),
            "revision": self.revision,
            "promotions": state.promotions,
            "source": following.urls,
            "has_copy": following.has_copy,
            "source_revision": known(lag.source_revision),
            "lag_revisions": lag.revisions,
            "lag_seconds": lag.seconds,
            "equal_revision": known(following.equal_at),
            "different_revision": known(following.differs_at),
            "promotion": following.promotion.as_ref().map(|promotion| promotion.step().name()),
            "problems": self.problems(),
        })
    }
}
