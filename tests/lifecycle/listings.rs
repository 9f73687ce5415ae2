//! Joining members that know only their URL, which some member still lists under a former id.

use metastore::lifecycle::{Listing, Report, Survey};

use super::{
    actions::Action,
    empty,
    world::{World, url},
};

impl World {
    /// Returns the id that a joiner finds at the members which `host` reaches.
    pub fn id_found_by(&mut self, joiner: usize, host: usize) -> Option<u64> {
        let mut survey = Survey::default();
        for peer in Vec::from_iter(self.all().filter(|peer| self.reaches(host, *peer))) {
            survey.add(url(peer), Ok(Report::new(self.lifecycle(peer).hello(), None)));
        }
        let listing = Listing::find(&survey, |_, list| {
            list.members.iter().find(|member| member.peer_url == url(joiner)).cloned()
        });
        listing.map(|listing| listing.own.id)
    }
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
