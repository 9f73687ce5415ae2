//! Messages for the operator of a member that cannot take part.
//!
//! None of them advises deleting data: only the operator knows whether another copy exists.

use super::{Damage, Mark, Report, Survey};
use crate::{
    error::Fatal,
    machine,
    proto::{FoundingHello, Member, id_text, is_small_id},
    raftlog::DurableState,
};

/// Remedy for a member whose id the cluster knows with other data.
const REPLACE: &str = "remove it from the cluster and add it again under a new id, then start it \
    as the addition prints it, with an empty data directory";

/// Way for a member in doubt to the other side.
const CHANGE_SIDES: &str = "to let it join the other side, remove its id there if it is listed, and \
    add it under a new id, with another directory (but if that side is a real etcd, import its members)";

/// Ways to read the data of a member in doubt.
const KEEP: &str = "keep its data directory, which may hold writes that the others lack (stale \
    reads and `snapshot save` show its state)";

/// Way to continue from a single member. A restore of its snapshot would lack the last writes of its
/// log, and would not stop its former peers. The member that a message names may lag behind others.
const RECOVER: &str = "recover from the member with the newest data (start it once with \
    --force-new-cluster, then check its status)";

/// Way to end the wait of an empty founder. A restart forgets the data that the founder has met, so
/// with `new` it could found an empty cluster.
const REJOIN: &str = "restart this member with --initial-cluster-state=existing";

/// Reason why a cluster binds no joining member. Its refusal does not tell doubt from a lost quorum.
pub(super) const JOIN_UNAVAILABLE: &str = "it takes no writes at the moment, and this member counts \
    only once it has joined; if the member there is in doubt, follow the remedy in its log or status; \
    otherwise it reaches no quorum: check the network, and start the members that are down; \
    if they are lost, start the one with the newest data once with --force-new-cluster, and add this \
    member again";

/// End of a message about members that a member without data may know only as its contacts.
pub(super) const HAS_APPLIED: &str = "this member has stored the members of a cluster that it has asked \
    for a place; to forget them, keep this member's directory aside, and start it with an empty one";

/// Reason why a peer reports no cluster although it may have the last copy.
pub(crate) const DAMAGED_PEER: &str = "it has damaged data; keep them, and see its log";

/// Reason why a real etcd does not count. Only the operator knows whether its cluster is the one meant.
pub(crate) const ETCD_PEER: &str = "a real etcd runs there, which cannot be a peer; to move its \
    cluster to metastore, stop all members, keep their data, and import each into a new directory with \
    `metastore snapshot import`";

/// Returns the start of a remedy for an id whose digits name another member in hexadecimal.
fn hexadecimal_hint(id: u64) -> String {
    match id >= 10 && is_small_id(id) {
        true => format!("if etcdctl printed {id}, that is hexadecimal: write 0x{id}. Otherwise "),
        false => String::new(),
    }
}

/// Returns a member's id with its peer URL.
pub(super) fn place(member: &Report) -> String {
    let id = member.hello.member_id;
    match machine::member(member.members(), id) {
        Some(listed) => format!("member {} at {}", id_text(id), listed.peer_url),
        None => format!("member {}", id_text(id)),
    }
}

/// Begins with etcd's words, because start scripts look for them.
pub(super) fn already_bootstrapped(id: u64) -> Fatal {
    let hint = hexadecimal_hint(id);
    let id = id_text(id);
    Fatal::new(
        format!("member {id} has already been bootstrapped with another data directory"),
        format!("{hint}keep that directory if it exists; if it is lost, {REPLACE}"),
    )
}

pub(super) fn removed_before(id: u64) -> Fatal {
    let hint = hexadecimal_hint(id);
    let id = id_text(id);
    Fatal::new(
        format!("member {id} has already been bootstrapped and removed; ids are never reused"),
        format!(
            "{hint}keep any data that it has aside; add this node under a new id, then start it as \
             the addition prints it"
        ),
    )
}

pub(super) fn other_origin(id: u64) -> Fatal {
    Fatal::new(
        format!("the cluster started from other data or other names than member {}", id_text(id)),
        "keep any data of this member, which may be newer than the cluster's: compare the revisions of \
         the imports or restores; to replace that cluster, stop all its members first; to join it, start \
         with an empty directory and --initial-cluster-state=existing (if this member has run there, \
         remove it and add it again first)",
    )
}

pub(super) fn data_of_other_founder(owner: &Member, in_flags: &str) -> Fatal {
    Fatal::new(
        format!(
            "the data are those of member {:?} at {}, but the flags are those of member {in_flags:?}",
            owner.name, owner.peer_url
        ),
        "give each member its own data: import its own directory and --wal-dir, or restore with its \
         own --name; a member without any starts empty, with --initial-cluster-state=existing",
    )
}

pub(super) fn at_url_of_other_founder(url: &str) -> String {
    format!(
        "the cluster is forming without this member: it answers at {url}, the URL of another founder, \
         and not at its own; correct --name and --initial-advertise-peer-urls, or --listen-peer-urls"
    )
}

pub(super) fn cluster_without_quorum(id: u64, witness: &Report) -> String {
    format!(
        "member {} has already been bootstrapped: {} belongs to an earlier founding, which has no \
         quorum; keep its data, and start its peers or {RECOVER}; to found an empty cluster instead, stop \
         it and its peers, and start the waiting members again",
        id_text(id),
        place(witness)
    )
}

pub(super) fn restored_again(id: u64, witness_url: &str) -> String {
    format!(
        "the cluster is forming: member {} has run before on the same restored or imported data, and \
         the member at {witness_url} may have later writes; keep its data, and start its peers or \
         {RECOVER}; to go back to the restored data instead, first stop that member and all that \
         follow it, and keep their data aside; then start this one again, and restore or import the others",
        id_text(id)
    )
}

pub(super) fn empty_beside_other_id(peer: &Report) -> String {
    let by_token = match peer.ids_show_token() {
        true => "give all founders another --initial-cluster-token, or ",
        false => "",
    };
    format!(
        "cluster ID mismatch: {} runs in cluster {}, which may be this member's; keep its data; if \
         this member has never run, correct --initial-cluster or its state; otherwise \
         {REPLACE}; if that cluster has no quorum, first start its members or {RECOVER}; \
         to found an empty cluster instead, {by_token}stop that cluster and start the \
         waiting members again",
        place(peer),
        id_text(peer.hello.cluster_id)
    )
}

pub(super) fn empty_beside_etcd(id: u64, etcd: &Report) -> String {
    format!(
        "member {} has already been bootstrapped: {} belongs to its cluster, and {ETCD_PEER}; to found \
         an empty cluster instead, stop every etcd and start the waiting members again",
        id_text(id),
        place(etcd)
    )
}

/// Names a damaged member and the remedies that do not end in an empty store.
fn damaged_member(url: &str) -> String {
    format!(
        "the member at {url} has reported damaged data, which may be of this member's cluster; keep \
         them, and start that cluster's members with their data, or restore a back-up"
    )
}

pub(super) fn empty_beside_damaged(url: &str) -> String {
    format!(
        "{}; to go on without their writes, perhaps with an empty store, stop that member and start the \
         waiting members again without --auto-replace",
        damaged_member(url)
    )
}

/// Advises a start of the damaged member, because a unanimous founding cannot do without it.
pub(super) fn damaged_founder(url: &str) -> String {
    format!(
        "{} on that member alone (give the restore its --id, and only its URL in --cluster); to found an \
         empty cluster instead, stop that member, keep its directory aside, and start it with an empty one",
        damaged_member(url)
    )
}

/// Explains why a listed member that answers does not count for the founding of `own`.
pub(super) fn only_joins(own: &Report) -> &'static str {
    if own.is_blank_founding() {
        "it is no founder like this one: if it waits to join a cluster, start that cluster's members; \
         otherwise keep any data that it has aside, and start it as etcd, with \
         --initial-cluster-state=new"
    } else {
        "it is no founder, and can join only a quorum: keep any data that it has aside, and restore \
         or import that member too, in the same way"
    }
}

pub(super) fn founder_in_cluster(founder: &FoundingHello, url: &str) -> String {
    format!(
        "member {} at {url} belongs to cluster {}, which this member has not joined: add this member \
         there unless it is listed, and start it with --join, or correct --cluster",
        founder.member_id, founder.cluster_id
    )
}

pub(super) fn dropping_founding(awaited: &str) -> String {
    format!(
        "dropping a founding that this member agreed to before --cluster changed or a founder lost its \
         data: waiting for {awaited} to drop it too"
    )
}

/// Explains the wait for founders that were wiped or taken off the list, and so cannot answer.
pub(super) fn founders_missing(count: usize) -> String {
    format!(
        "{}; they may have founded that cluster and written to it, so start them with their former data; \
         to found an empty cluster instead, keep this member's directory aside, and start it with an \
         empty one",
        dropping_founding(&format!("{count} more of its founders"))
    )
}

pub(super) fn silent_voters(silent: &str) -> String {
    format!(
        "the cluster is forming: waiting for {silent}; with --auto-replace, a member without data \
         completes a quorum only if all voters answer, because one may have writes that the others \
         lack; to go on without those writes, start this member once without that flag"
    )
}

/// Advises moving the directory, because it may hold an empty founding, and the flag is then ignored.
pub(super) fn empty_beside_restored(url: &str) -> String {
    format!(
        "the cluster is forming: waiting for {url} (it has restored or imported data: restore or \
         import this member too, in the same way; if that was taken back, start only the members that \
         have the former cluster's data, then move this member's directory aside, {REJOIN}, and do so \
         with each other member that lacks them; to found an empty cluster instead, stop that member, \
         keep its data aside, and start the waiting members again without --auto-replace)"
    )
}

pub(super) fn withdrawn_beside_quorum(met: &str) -> String {
    format!(
        "this member has met {met}, and the other founders have since had a quorum without those data, \
         perhaps with an empty store; keep those data, and check what the others serve; if theirs is \
         the side to keep, {REJOIN} while they have a quorum; otherwise stop them, keep their data \
         aside, and restore (with etcdutl) or import all members before you start any"
    )
}

pub(super) fn older_copy(id: u64, peer: u64, copied: &DurableState, known: &DurableState) -> Fatal {
    Fatal::new(
        format!(
            "the data directory of member {} is an older copy: it went back to {copied}, but \
             member {} knows that it had {known}",
            id_text(id),
            id_text(peer)
        ),
        format!("keep it aside; if the others have a quorum, {REPLACE}; otherwise {RECOVER}"),
    )
}

/// Explains the mark of a member whose side has lost to a rival.
pub(super) fn outranked(own: &Report, mark: Mark) -> String {
    let id = id_text(own.hello.member_id);
    let (what, remedy) = match mark {
        Mark::FoundedTwice => (
            format!(
                "the cluster was founded twice: the side of member {id} was founded empty, and has lost to another"
            ),
            "start each member of this side again without its file `founded-twice`; if those are no \
             quorum, start this one once with --force-new-cluster",
        ),
        _ => (
            format!(
                "member {id} is not part of the cluster that another member has made with --force-new-cluster"
            ),
            "start this member with --force-new-cluster; if it is a cluster of one, start it \
             again without its file `superseded` instead",
        ),
    };
    let leave = format!("{what}; {}; {CHANGE_SIDES}", what_to_keep(own));
    if own.has_state() {
        format!("{leave}; to go on from these data, stop the other side and {remedy}")
    } else {
        leave
    }
}

/// Names the data that a member in doubt should keep.
fn what_to_keep(own: &Report) -> &'static str {
    if own.has_state() {
        KEEP
    } else {
        "this member has not received the data, so it cannot be read or forced; keep the data of its \
         former peers, which may hold writes that the other side lacks"
    }
}

/// Describes a rival, and how it has parted from this member.
fn two_sides(rival: &Report, own: &Report) -> String {
    let parted = parting(rival, own);
    format!("the cluster was {parted}: {} has another log than this member", place(rival))
}

fn parting(rival: &Report, own: &Report) -> &'static str {
    if rival.is_etcd() {
        "split between metastore and a real etcd"
    } else if rival.lineage.fits(&own.lineage) {
        "split by older copies of data directories"
    } else if rival.lineage.shares_founding(&own.lineage) {
        "split by a force"
    } else {
        "founded twice"
    }
}

/// Names the `reporter` of a rival that this member cannot call, so that an operator knows where to look.
pub(super) fn rival_with_quorum(rival: &Report, own: &Report, reporter: Option<&Report>) -> String {
    let source = reporter.map_or_else(String::new, |peer| format!(", says {}", place(peer)));
    // A force does nothing to a cluster of one, which needs none.
    let alone = match own.members().members.len() {
        1 => "",
        _ => "to go on from this member alone, start it once with --force-new-cluster; ",
    };
    format!(
        "{}, and a quorum{source}; this member acknowledges nothing meanwhile; {KEEP}; stop all members \
         of the side that is wrong, and the other side serves by itself if it has a quorum; \
         {alone}{CHANGE_SIDES}",
        two_sides(rival, own)
    )
}

/// Names the address that a notice came from, because a copy lists the URLs of its original.
pub(super) fn notified(rival: &Report, own: &Report, address: &str) -> String {
    format!(
        "the cluster was {}: a side with another log has a quorum, says a member that calls from \
         {address}; that member belongs to that side, unless it is in doubt itself; this member \
         acknowledges nothing meanwhile; {KEEP}; stop all members of the side that is wrong; {CHANGE_SIDES}",
        parting(rival, own)
    )
}

pub(super) fn listed_elsewhere(peer: &Report, own: &Report) -> String {
    format!(
        "{} belongs to another cluster, which has a quorum and lists this member's URL; this member \
         acknowledges nothing meanwhile; {}; if it has left that cluster on purpose, remove its \
         URL there",
        place(peer),
        what_to_keep(own)
    )
}

pub(super) fn harmless_rival(rival: &Report, own: &Report) -> String {
    format!("{}; keep the data of both, and stop the side that is wrong", two_sides(rival, own))
}

/// `new_cluster_id` is set if a rival keeps the former one.
pub(super) fn forced(new_cluster_id: Option<u64>) -> String {
    let renamed = new_cluster_id.map(|id| {
        format!(", with the new cluster id {id:x}, because another side with the former id serves")
    });
    format!(
        "forced a cluster of this member alone{}; start it without --force-new-cluster from now on",
        renamed.unwrap_or_default()
    )
}

pub(super) fn force_interrupted() -> Fatal {
    Fatal::new(
        "a start with --force-new-cluster was interrupted",
        format!("repeat it, unless a majority runs: then keep this directory aside, {REPLACE}"),
    )
}

pub(super) fn force_beside_quorum(member: &Report) -> Fatal {
    Fatal::new(
        format!(
            "a majority of the cluster runs, with {}, and --force-new-cluster would lose its writes",
            place(member)
        ),
        "start this member without that flag, or stop the others first",
    )
}

/// Returns the refusal of a force beside a process that may belong to a healthy majority.
fn force_beside_hidden(process: &str, correction: &str, stop: &str) -> Fatal {
    Fatal::new(
        format!(
            "a majority of the cluster may run, and --force-new-cluster would lose its writes: \
             {process}"
        ),
        format!(
            "if a majority runs, correct {correction}, and start this member without that flag; to force \
             it anyway, {stop}"
        ),
    )
}

pub(super) fn force_beside_hidden_member(url: &str, why: &str) -> Fatal {
    force_beside_hidden(
        &format!("a process at {url} cannot be asked ({why})"),
        "the peer certificates, the URL's scheme or the version",
        "stop the members or proxies at its peers' URLs first, or cut it off from them",
    )
}

pub(super) fn force_beside_caller(id: u64, url: &str, why: &str) -> Fatal {
    let id = id_text(id);
    force_beside_hidden(
        &format!(
            "member {id} has called during this start, but cannot be called back at {url} ({why})"
        ),
        "the network, the URL's scheme or this machine's DNS",
        "repeat this start once that member is stopped, wherever it runs, or cut off",
    )
}

pub(super) fn force_beside_unproven_caller(caller: &str) -> Fatal {
    force_beside_hidden(
        &format!("a process has called from {caller}, and its address was not confirmed"),
        "that certificate or this machine's DNS",
        "repeat this start after that correction, with a longer --election-timeout if DNS is slow, or \
         once that process is stopped or cut off",
    )
}

pub(super) fn stopped_peer(peer: &Member, why: &str) -> String {
    let id = id_text(peer.id);
    format!("the force counts member {id} as stopped: no answer from {} ({why})", peer.peer_url)
}

pub(super) fn awaiting_other_force(member: &Report) -> String {
    format!(
        "waiting for {}, which has --force-new-cluster too; each will make a cluster of its own",
        place(member)
    )
}

pub(super) fn force_without_data(id: u64) -> Fatal {
    Fatal::new(
        format!("member {} has not received the cluster's data yet", id_text(id)),
        "use --force-new-cluster on another member",
    )
}

pub(super) fn added_elsewhere(id: u64, added: &str, listed: &str) -> Fatal {
    Fatal::new(
        format!("member {id} was added as {added}, but --cluster says {listed}"),
        format!(
            "start it with {id}={added} in --cluster, and with --peer-host if it listens \
             elsewhere; or correct the cluster: PUT /-/members/{id} with \
             {{\"peer_url\":\"{listed}\"}}"
        ),
    )
}

/// Names the members that were added but have not started, as a hint for a member that uses the
/// wrong id: `etcdctl` prints ids in hexadecimal.
pub(super) fn not_added(id: u64, url: &str, member: &Report) -> String {
    let unbound = member.members().members.iter().filter(|member| member.incarnation == 0);
    let newcomers: Vec<_> =
        unbound.map(|member| format!("{0} (0x{0:x}) at {1}", member.id, member.peer_url)).collect();
    let mut text = format!(
        "joining: waiting to be added: the cluster at {url} has no member {id} yet (POST /-/members)"
    );
    if !newcomers.is_empty() {
        text += &format!("; members added but not yet started: {}", newcomers.join(", "));
    }
    text
}

pub(super) fn removed_and_applying(id: u64) -> String {
    format!(
        "member {} was removed; it joins again once a quorum runs (--auto-replace)",
        id_text(id)
    )
}

pub(super) fn older_copy_and_applying(older_copy: &Fatal) -> String {
    format!(
        "{}; this member replaces itself once a quorum runs without it and admits it (its log says why \
         not); without a quorum, keep its data, and {RECOVER}",
        older_copy.what
    )
}

/// Names the silent members, because the cluster may work, and only be out of this member's reach.
pub(super) fn no_quorum_to_join(
    witness: &Report,
    survey: &Survey,
    damage: Option<&Damage>,
) -> String {
    let silence = |member: &Member| {
        let failure = survey.answer(&member.peer_url)?.err()?;
        Some(format!("; no answer from {} ({})", member.peer_url, failure.why))
    };
    let silent: String = witness.members().members.iter().filter_map(silence).collect();
    let what = damage.map_or("this member has no data".to_owned(), |damage| {
        format!("{} (its next start tries the data again)", damage.what)
    });
    format!(
        "{what}; it joins once a quorum runs, but reaches none in the cluster of {}{silent}; check \
         the network, and start the other members; if their data are lost too, {RECOVER}; to found an \
         empty cluster instead, stop all members, keep their data aside, and start them without data \
         (as etcd, with --initial-cluster-state=new)",
        place(witness)
    )
}

pub(super) fn majority_lost() -> String {
    format!(
        "too many members have lost their data for a quorum; keep this member's data directory, and \
         {RECOVER}; the members without data then join by themselves"
    )
}

pub(super) fn no_vote_without_state() -> String {
    format!(
        "this member has no vote until a leader has sent it the data, and it reaches no quorum of the \
         others: check the network, and start the members that are down; if the cluster stays without a \
         leader, stop all members, {RECOVER}, and add this member again, with another directory"
    )
}

pub(super) fn two_clusters(one: &Report, other: &Report) -> String {
    format!(
        "{} and {} belong to different clusters; stop the wrong one, or take it off this member's list",
        place(one),
        place(other)
    )
}

pub(super) fn damaged_alone(damage: &Damage) -> String {
    format!(
        "{}; this member replaces itself once it reaches a quorum of its cluster; keep its data \
         directory; if there are no other members, restore a back-up",
        damage.what
    )
}

pub(super) fn unfit_rival(peer: &Report) -> String {
    format!(
        "this member cannot go on with its data, and {} has another log; keep the data directory, which \
         may hold writes that the others lack; move it away to let this member join them",
        place(peer)
    )
}

/// A survey skips the member's own URLs, so it also misses a leader that runs at one of them.
pub(super) fn no_leader_to_ask() -> String {
    "joining: waiting to reach a leader that supports --auto-replace; if another process leads at this \
     member's URL, stop this one"
        .to_owned()
}

pub(super) fn not_admitted(why: &str) -> String {
    format!("this member cannot join under a new id yet: {why}; keep its data, if it has any")
}

pub(super) fn copy_kept(name: &str) -> String {
    format!(
        "this member keeps {name} in its directory, because nothing proves that its cluster has all \
         writes of that copy; move it elsewhere to free the space"
    )
}

pub(super) fn too_many_copies(count: usize) -> String {
    format!(
        "this member has set {count} copies aside that may hold writes which its cluster lacks; keep \
         those that you need elsewhere, move the directories `replaced-…` away, and start it again"
    )
}

pub(super) fn admitted(former: u64, id: u64) -> String {
    format!("the cluster has admitted member {} under the new id {}", id_text(former), id_text(id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_that_may_be_hexadecimal_gets_a_hint() {
        for refuse in [removed_before, already_bootstrapped] {
            assert!(refuse(10).remedy.contains("hexadecimal: write 0x10."));
            assert!(!refuse(9).remedy.contains("0x") && !refuse(u64::MAX).remedy.contains("0x"));
        }
    }
}
