//! Replicated state of a read-only cluster, and of a standby.
//!
//! | module | job |
//! |---|---|
//! | [`roles`] | freezing, fencing, following and the steps of a promotion |
//! | [`copying`] | applies the source's revisions and leases |
//! | [`installation`] | applies staged changes in steps, and shows them at once |
//!
//! [`standby`](crate::standby) decides which commands to propose. The rules here make each of them
//! safe when it is repeated or late.

pub(super) mod copying;
pub(super) mod installation;
pub(super) mod roles;

pub use copying::is_placeholder;

use crate::proto::{SetAlarm, etcdserverpb::AlarmType};

/// Raises the alarm of a standby whose keys differ from its source's. It names no member, so all of
/// them go on serving.
pub const DIFFERENCE_ALARM: SetAlarm =
    SetAlarm { member: 0, alarm: AlarmType::Corrupt as i32, active: true };

/// Result of a command that the role of the cluster may not allow. The error says why.
pub(super) type Allowed<T> = Result<T, String>;
