//! Seeded bugs for mutation testing, which prove that the tests find such bugs.
//!
//! Each [`Mutant`] changes one line of this program. The bugs exist only in builds with the feature
//! `mutants`, and no shipped binary has it. Without the feature, every `mutant!` is switched off
//! at compile time. `make mutants` runs the tests once for each mutant, and fails if the tests do
//! not find one.

/// `mutant!(Name)` returns whether this bug is active. `mutant!(Name, right, wrong)` is the operand
/// `right`, which the bug replaces with `wrong`.
#[macro_export]
macro_rules! mutant {
    ($name:ident) => {
        $crate::mutants::is_on($crate::mutants::Mutant::$name)
    };
    ($name:ident, $right:expr, $wrong:expr) => {
        if $crate::mutant!($name) { $wrong } else { $right }
    };
}

macro_rules! mutants {
    ($($(#[doc = $doc:literal])+ $name:ident,)+) => {
        /// Seeded bug that the tests must find.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Mutant {
            $($(#[doc = $doc])+ $name,)+
        }

        impl Mutant {
            /// All mutants.
            pub const ALL: &'static [Self] = &[$(Self::$name),+];
        }
    };
}

mutants! {
    // Users and roles.
    /// Only the first branch of a transaction is checked for permissions.
    CheckOneBranch,
    /// Permissions that changed after a request was authenticated do not refuse it.
    IgnoreAuthRevision,
    /// A watch is created without a check of the permissions.
    WatchUnchecked,
    /// A member without its first state takes authentication for disabled.
    OpenWithoutState,
    /// An open stream is not checked again when users or roles change.
    StreamOutlivesRights,
    /// `--cors *` also admits the credentials that a browser attaches by itself.
    WildcardCoversCredentials,
    /// An empty password logs in if the stored hash fits it.
    EmptyPasswordLogsIn,
    /// A signed token is accepted before its time.
    IgnoreNotBefore,
    /// A token remains valid after the password was changed.
    TokenSurvivesPassword,
    /// A peer without a certificate is admitted, although the members have an authority.
    AdmitAnonymousPeer,
    /// Every trusted certificate can issue others, whether or not it is a valid authority.
    TrustEveryIssuer,
    /// Open connections are not checked again when the revocation list or the authorities change.
    KeepRevokedConnections,
    // Consensus and the raft log.
    /// Entries are applied before they are committed.
    AcknowledgeBeforeCommit,
    /// The raft database is written without fsync.
    SkipFsync,
    /// A member sends its vote before the vote is durable.
    VoteBeforeDurable,
    /// A follower confirms entries before they are durable.
    ConfirmBeforeDurable,
    /// A follower answers a heartbeat before the term of that heartbeat is durable.
    AnswerBeforeTermDurable,
    /// A starting member takes its commit index from the raft log alone, and ignores that applied
    /// entries are committed.
    ForgetAppliedCommit,
    /// Entries that were replaced and then restored count as durable after the write that first
    /// contained them.
    TrustReplacedWrite,
    /// Entries that a new leader has replaced remain in the log after the new ones.
    KeepReplacedEntries,
    /// The log is truncated up to the applied index, even if the state is not durable.
    TruncatePastDurable,
    /// The applied index counts as durable without a check of the disk.
    TrustUndurable,
    /// A snapshot counts as durable without a flush.
    SnapshotWithoutFlush,
    /// Installing a snapshot keeps the previous state directory.
    InstallKeepsState,
    /// A new member receives a snapshot from before its addition.
    ReuseSnapshotForNewMember,
    /// Raft loses the list of members at a start.
    ForgetConfState,
    /// The leader proposes commands that another member does not understand.
    ProposeUnknown,
    /// A member that leads when its own removal is committed stops at once.
    LeaveBeforeOthersKnow,
    /// A leader announces the commit of its own removal.
    TellOfOwnRemoval,

    /// A learner is promoted even if it lags far behind.
    PromoteTooEarly,
    /// Membership changes are accepted even if too few working voters remain for a quorum.
    ChangeWithoutQuorum,
    /// A membership change is proposed while another one is pending.
    TwoChangesAtOnce,
    /// A member starts an election before it has installed a received snapshot.
    CampaignWhileRestoring,
    /// Messages of peers are not validated.
    BelieveMalformed,
    /// A member that still hears its leader votes for one that has lost it.
    AgreeWithoutEvidence,
    /// A message of the leader does not take back the report that its port refuses.
    KeepRefusalForEver,
    /// Two members that ask for pre-votes at once grant each other's requests.
    GrantToEveryRival,
    /// A member that was slow as a leader is taken for fast as soon as it follows.
    HandOverInCircles,
    /// A preferred member that keeps losing the lead gets it back as quickly each time.
    PreferWithoutBackoff,
    /// A leader with a stalled disk keeps its leadership.
    LeadDespiteStall,
    /// A leader with a stalled state machine keeps its leadership.
    LeadDespiteApplyStall,
    /// A leader that must transfer its leadership always asks the same member.
    AskOneSuccessor,
    /// A leader whose state has diverged keeps its leadership.
    LeadDespiteCorruption,
    /// Proposals are accepted without backpressure while the disk is behind.
    NoFlowControl,
    /// A peer that has lost its data is accepted as the former member.
    AcceptWrongIncarnation,
    /// A member that returns with an older copy of its data is accepted.
    AcceptOlderCopies,
    /// A member votes before it has its first snapshot.
    VoteWithoutState,
    /// A change of the members relies on a voter that has no state yet.
    CountJoiningVoter,
    /// The known durable state of the peers is stored only together with other writes.
    ForgetWhatWasHeard,

    // The life of a member.
    /// A member goes on beside a rival that has a quorum.
    ServeBesideRival,
    /// A member stops for a rival that has no quorum.
    YieldWithoutQuorum,
    /// A member ends for good because a rival's log has removed its id.
    ObeyRivalsRemoval,
    /// The member with the newest data cannot be forced while a rival with a quorum runs.
    RefuseForceBesideRival,
    /// A force takes the peers that a certificate hides for stopped ones.
    ForceBesideHiddenMember,
    /// A force takes the peers that call it, but cannot be called back, for stopped ones.
    ForceBesideCaller,
    /// A force overlooks the callers that it refuses for their addresses.
    ForceBesideUnprovenCaller,
    /// A force that was interrupted after it stored its members is taken for a flag left on.
    AbandonForce,
    /// A force goes ahead before an overlapping one of lower rank has deferred to it.
    OvertakeLowerClaim,
    /// A joining member takes its id from a leftover beside a quorum.
    TakeIdFromLeftover,
    /// A joining member takes its id from a member that lags.
    TakeIdFromOlderList,
    /// A joining member takes its id from a cluster that its flags do not name.
    TakeIdFromStranger,
    /// A member without usable data applies to a cluster that shares no machine with its own.
    HealInUnrelatedCluster,
    /// A joining member takes the binding from its own interrupted start for another's.
    DisownBinding,
    /// Members whose term histories have diverged count as one side.
    IgnoreOtherHistory,
    /// A real etcd with the same cluster id never counts as a rival.
    IgnoreEtcd,
    /// Empty founders ignore their cluster if its id is not the one from their flags.
    FoundBesideOtherId,
    /// A member that was restored a second time founds its cluster again with one that starts late.
    CountLateFounder,
    /// A founder completes a quorum before members that it does not list have had time to call.
    FoundBeforeCallers,
    /// A side without a quorum notifies its rivals.
    NotifyWithoutQuorum,
    /// A member in doubt does not name its rival to the others of its side.
    NameNoRival,
    /// A member serves beside a rival that only a peer of its side can call.
    IgnoreReportedRival,
    /// Two leaders of one term count as the same one.
    IgnoreLeaderNonce,
    /// A member follows a leader that lacks committed entries and has committed none of its own yet.
    FollowIncompleteLeader,
    /// A restart forgets the terms of truncated entries.
    ForgetTermHistory,
    /// A member that has lost its data comes back with its former id and incarnation, and so votes.
    KeepLostIdentity,
    /// Data that are set aside are deleted although the cluster lacks entries of their log.
    DeleteOnlyCopy,
    /// A member is replaced although it runs, because a second process has asked for that.
    DisplaceRunningMember,
    /// A member is replaced although the others have no quorum without it.
    ReplaceWithoutQuorum,
    /// A member is replaced while another one still copies the data.
    ReplaceTwoAtOnce,
    /// With `--auto-replace`, a majority of empty members founds a cluster while others are absent.
    FoundWithoutAll,
    /// With `--auto-replace`, an empty founder completes a quorum while a voter is absent.
    FollowWithoutAll,
    /// A member asks for admission before it has stored where its cluster is.
    ApplyWithoutContacts,
    /// An empty founder passes for a late one although damaged data know its earlier incarnation.
    IgnoreDamagedLineage,
    /// An empty founder takes part although it has waited for a restored one.
    ForgetRestoredFounder,
    /// A member knows incarnations only from its log, and not from the streams that it has read.
    ForgetStreamLineage,

    // Reads.
    /// The leader serves reads by its lease, without a confirmation of its leadership.
    LeaseBasedRead,
    /// Reads are served without a ReadIndex round.
    ReadWithoutRound,
    /// A read is served before its ReadIndex is applied.
    ReadBeforeApplied,
    /// A read joins a ReadIndex round that began before the read.
    ReadJoinsOldRound,
    /// A poll passes although another member has applied more.
    PollDespiteLag,
    /// A poll believes a member that may have applied more before its crash.
    PollWithoutFence,

    // Answers.
    /// A command gets the outcome of another command that was applied at its index.
    AnswerByIndex,
    /// The outcome of another member's command completes a waiter of this member.
    CompleteAnothersWaiter,
    /// A proposed command that times out is answered with "not applied".
    PromiseNotApplied,
    /// A command is proposed twice.
    ProposeTwice,
    /// A member answers a write before it has applied the write itself.
    AnswerBeforeApplied,

    // The state machine.
    /// The applied index is written one batch later than its data.
    IndexApartFromData,
    /// A membership change is applied without storing the new members.
    ForgetMembers,
    /// A key that is created again continues with the version from before its deletion.
    VersionSurvivesDeletion,
    /// Deleting a range leaves its first key.
    DeleteRangeLeavesOne,
    /// Readers see the intermediate steps of a large deletion.
    ShowHalfDeletion,
    /// A comparison takes the value of a missing key for empty.
    MissingValueIsEmpty,
    /// A refused transaction keeps the writes from before its refusal.
    RefusedTxnKeepsWrites,
    /// The count of a truncated range response is the number of returned keys.
    CountIsPage,
    /// Writes continue under the NOSPACE alarm.
    IgnoreNoSpace,
    /// An apply batch continues after a consistency check's mark, so that a later state is hashed.
    PassOverMark,
    /// A key that is attached to another lease also stays attached to the previous one.
    KeyStaysWithLease,
    /// An expiry ends a lease that was renewed after the leader had seen it.
    ExpireRenewed,
    /// An expiry proposed in a former leader's term still ends leases.
    ExpireOfFormerLeader,
    /// A lease checkpoint reverts a later renewal.
    CheckpointTakesBackRenewal,

    // History and compaction.
    /// A compaction also removes the changes of its own revision.
    CompactionDropsEvent,
    /// Garbage collection removes records that reads at the compacted revision still need.
    ForgetWhatIsNeeded,
    /// A change references its previous value although the change that holds the value is
    /// compacted.
    LeaveToForgotten,
    /// Garbage collection removes a change that still holds the value of a record.
    ForgetPointed,
    /// The conversion to format 6 leaves out the first key of each further step.
    IndexSkipsKey,
    /// Readers use the key index before the conversion has ended.
    TrustPartialIndex,
    /// A count at an old revision uses the newest count of a segment that has changed since.
    CountIgnoresRevision,
    /// Garbage collection starts before the compaction is durable, so that a crash can bring back
    /// references to removed data.
    ForgetBeforeDurable,
    /// A read at an old revision starts at the wrong sample of the key's history.
    WalkFromWrongSample,
    /// A page of the history ends in the middle of a revision.
    PageSplitsRevision,

    // The consistency check.
    /// The first reported state hash counts as the correct one.
    CorruptWithoutMajority,
    /// A member that is marked corrupt continues to serve.
    ServeDespiteCorruption,

    // Watches.
    /// A watch with a full queue skips the events that did not fit.
    ParkSkipsEvents,
    /// Changes that the hub has missed count as delivered.
    MissedCountsAsTold,
    /// A watch that has caught up receives events of its last page again.
    EventsTwice,
    /// A compaction ends watches that have missed nothing.
    CompactionEndsWatch,
    /// Streams with undelivered events get progress notifications.
    ProgressTooEarly,
    /// Watches with `prev_kv` receive changes that arrived without previous values.
    TakePartialChanges,
    /// The previous value of an event is its new value.
    WrongPrevious,

    // Leases.
    /// A keep-alive is answered without a confirmation of the leadership.
    KeepAliveWithoutRound,
    /// A member that becomes leader again keeps the lease clocks of its former term.
    KeepFormerClocks,
    /// A lease with a checkpointed remaining time is renewed only in memory.
    RenewAfterCheckpoint,
    /// A keep-alive is answered from the applied state although a later entry ends its lease.
    RenewPastRevocation,
    /// A lease is renewed only in memory although its expiry may already be in the log.
    RenewDespiteExpiry,

    // Standbys.
    /// A standby applies copied revisions without a check that they are the next ones.
    ApplyRevisionTwice,
    /// A read-only cluster ends a lease.
    StandbyEndsLease,
    /// A promotion goes on although an etcd has no fence. A metastore would refuse the handover.
    PromoteBeforeFence,
    /// A forced promotion continues with the next revision.
    ForceReusesRevisions,
    /// A standby resumes its watch at the next revision, whose deletions etcd 3.4 may have dropped.
    ResumeAtNext,
    /// A new copy leaves the keys whose deletion the source has compacted away.
    KeepVanishedKeys,
    /// The first copy becomes readable before its users.
    CopyBeforeUsers,
    /// A standby takes over from a stopped etcd whose fence it has not seen for long.
    TrustUnseenFence,
    /// A standby raises a fence again that the operator may have lifted.
    RaiseFenceAgain,

    // Continuous back-up.
    /// A new leader continues the archive one entry too late.
    SkipEntry,
    /// A leader continues a span whose last entry is not in its log.
    ContinueForeignSpan,
    /// A leader without a recipient continues an encrypted span.
    ContinueInPlainText,
    /// A restored cluster without a recipient begins a span beside an encrypted back-up.
    BeginInPlainText,
    /// Pruning deletes a base that the oldest kept moments need.
    DeleteNeededBase,
    /// Pruning deletes a chunk of an old base that a kept base reuses.
    DeleteSharedChunk,
}

/// Environment variable that selects a mutant by its name.
pub const VARIABLE: &str = "METASTORE_MUTANT";

/// Returns whether this bug is active in this process.
#[cfg(not(feature = "mutants"))]
#[inline]
pub const fn is_on(_mutant: Mutant) -> bool {
    false
}

/// Returns whether this bug is active in this process.
#[cfg(feature = "mutants")]
pub fn is_on(mutant: Mutant) -> bool {
    static CHOSEN: std::sync::LazyLock<Option<Mutant>> = std::sync::LazyLock::new(|| {
        let name = std::env::var(VARIABLE).ok()?;
        let named = |mutant: &&Mutant| format!("{mutant:?}") == name;
        Some(
            *Mutant::ALL.iter().find(named).unwrap_or_else(|| panic!("{VARIABLE}={name}: unknown")),
        )
    });
    *CHOSEN == Some(mutant)
}
