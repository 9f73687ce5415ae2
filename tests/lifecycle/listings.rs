//! Joining members that know only their URL, which some member still lists under a former id.

use metastore::lifecycle::{IdSearch, Listing, Report};

use super::{
    actions::Action,
    empty,
    world::{World, machine_at, url},
};

impl World {
    /// Returns the id that a joiner finds at the members which `host` reaches.
    fn id_found_by(&mut self, joiner: usize, host: usize) -> Option<u64> {
        let others = self.all().filter(|peer| *peer != joiner);
        let listing = search(joiner, others, |peer| {
            self.reaches(host, peer).then(|| Report::new(self.lifecycle(peer).hello(), None))
        });
        listing.map(|listing| listing.own.id)
    }

    /// Checks that a joiner finds the id under which `host` has added it. If a second side with a quorum
    /// has added its URL too, nothing tells which one is meant.
    pub fn check_id_found_by(&mut self, joiner: usize, host: usize, added_id: u64) {
        let found = self.id_found_by(joiner, host).expect("rule 2: a joiner finds no id");
        let own = self.data(host).expect("a leader");
        let is_awaited_by_second_side = self.all().any(|other| {
            self.data(other).is_some_and(|data| !Self::are_allies(own, data))
                && self.listed_by(other, joiner) == Some(found)
                && self.has_quorum(other, |voter| self.reaches(host, voter))
        });
        let is_right = found == added_id || is_awaited_by_second_side;
        assert!(is_right, "rule 2: {joiner} takes the id {found}, and not {added_id}");
    }
}

/// Runs the search of a joiner whose flags name these machines.
fn search(
    joiner: usize,
    in_flags: impl IntoIterator<Item = usize>,
    mut answer: impl FnMut(usize) -> Option<Report>,
) -> Option<Listing> {
    let mut search = IdSearch::new(in_flags.into_iter().map(url).collect(), vec![url(joiner)]);
    let mut unanswered = search.take_unasked();
    while let Some(peer) = unanswered.pop() {
        if let Some(report) = answer(machine_at(&peer)) {
            search.add(peer, report);
            unanswered.extend(search.take_unasked());
        }
    }
    Listing::find(&search.related(), |_, list| {
        list.members.iter().find(|member| member.peer_url == url(joiner)).cloned()
    })
}

/// Founder that never starts, so that its first id stays unbound.
const JOINER: usize = 0;

/// Returns a cluster without [`JOINER`], with each pair of its members.
fn worlds(size: usize) -> impl Iterator<Item = (World, usize, usize)> {
    let mut world = empty((size, size, false));
    (1..size).for_each(|at| assert!(world.act(Action::Start, at)));
    world.settle();
    let pairs = (1..size).flat_map(move |host| (1..size).map(move |stale| (host, stale)));
    pairs
        .filter(|(host, stale)| host != stale)
        .map(move |(host, stale)| (world.clone(), host, stale))
}

#[test]
fn a_leftover_gives_a_joiner_no_id() {
    for (mut world, host, leftover) in (3..=5).flat_map(worlds) {
        world.stop_all();
        assert!(world.act(Action::Cut, leftover) && world.act(Action::Start, leftover));
        assert!(world.act(Action::Force, host) && world.act(Action::Cut, leftover));
        // Before and after the leftover has learnt of the force.
        for _ in 0..2 {
            assert_eq!(world.id_found_by(JOINER, host), None);
            assert!(world.clone().act(Action::Add, JOINER));
            world.settle();
        }
        assert!(world.act(Action::Stop, host));
        assert_eq!(world.id_found_by(JOINER, leftover), None);
    }
}

#[test]
fn a_member_that_lags_gives_a_joiner_no_id() {
    for (mut world, host, lagging) in worlds(5) {
        assert!(world.act(Action::Cut, lagging) && world.act(Action::Remove, JOINER));
        assert!(world.act(Action::Cut, lagging));
        assert_eq!(world.id_found_by(JOINER, host), None);
        assert!(world.act(Action::Add, JOINER));
    }
}

#[test]
fn another_cluster_on_a_listed_machine_gives_a_joiner_no_id() {
    for (mut world, host, reused) in worlds(5) {
        let mut stranger = world.lifecycle(reused).hello();
        stranger.cluster_id ^= 1;
        let found_in = |world: &mut World| {
            search(JOINER, [host], |peer| {
                let hello =
                    if peer == reused { stranger.clone() } else { world.lifecycle(peer).hello() };
                Some(Report::new(hello, None))
            })
        };
        assert!(found_in(&mut world).is_some_and(|listing| listing.has_quorum));
        assert!(world.act(Action::Remove, JOINER));
        world.settle();
        assert!(found_in(&mut world).is_none());
    }
}

#[test]
fn a_joiner_that_two_clusters_have_added_takes_the_id_from_the_one_in_its_flags() {
    let (mut world, first, second) = worlds(3).next().expect("a cluster");
    world.stop_all();
    assert!(world.act(Action::Cut, JOINER));
    for host in [first, second] {
        assert!(world.act(Action::Force, host) && world.act(Action::Add, JOINER));
    }
    assert_ne!(world.listed_by(first, JOINER), world.listed_by(second, JOINER));
    for host in [first, second] {
        let answer = |peer| Some(Report::new(world.lifecycle(peer).hello(), None));
        let found = search(JOINER, [host], answer).expect("a listing");
        assert_eq!(Some(found.own.id), world.listed_by(host, JOINER));
    }
}
