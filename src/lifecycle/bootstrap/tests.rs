//! Tests of founders that exchange reports one by one and in random order.

use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};

use super::*;

fn founders() -> Vec<ClusterEntry> {
    list(&["http://127.0.0.1:1", "http://127.0.0.1:2", "http://127.0.0.1:3"])
}

fn list(urls: &[&str]) -> Vec<ClusterEntry> {
    (1..).zip(urls).map(|(id, url)| ClusterEntry { id, url: (*url).to_owned() }).collect()
}

fn founding_with(id: u64, incarnation: u64, founders: Vec<ClusterEntry>) -> Bootstrap {
    Bootstrap::new(id, founders, Agreement { incarnation, ..Agreement::default() })
}

fn founding(id: u64) -> Bootstrap {
    founding_with(id, 10 * id, founders())
}

fn restarted(founding: &Bootstrap, founders: Vec<ClusterEntry>) -> Bootstrap {
    Bootstrap::new(founding.id, founders, founding.agreement.clone())
}

/// Returns a founder's report, as the present version sends it.
fn heard(of: &Bootstrap) -> Heard {
    Heard { hello: of.hello(), list: Some(of.list()) }
}

/// Delivers `other` to a founder, at each URL that it knows for that member.
fn hear(one: &mut Bootstrap, other: &Heard) {
    for (id, url) in one.others() {
        if id == other.hello.member_id {
            one.hear(&url, other.clone());
        }
    }
}

fn exchange(all: &mut [Bootstrap]) {
    let said: Vec<_> = all.iter().map(heard).collect();
    for founding in all {
        for other in &said {
            hear(founding, other);
        }
    }
}

fn prepare(founding: &mut Bootstrap) -> FoundingRecord {
    let Step::Prepare(record) = founding.step() else { panic!("{:?}", founding.step()) };
    founding.agreement_mut().prepared = Some(record.clone());
    record
}

/// Lets a founder leave its record, if the others decline it.
fn leave(founding: &mut Bootstrap, others: &mut [&mut Bootstrap]) -> Option<String> {
    let Step::Leave(record) = founding.step() else { panic!("{:?}", founding.step()) };
    let declined = others.iter_mut().filter_map(|o| o.decline(&record).then_some(o.id)).collect();
    founding.leave(&record, &declined)
}

#[test]
fn founders_that_hear_of_each_other_found_the_same_cluster() {
    let mut all = [founding(1), founding(2), founding(3)];
    assert!(matches!(all[0].step(), Step::Wait(why) if why.contains("member 2 at")));
    exchange(&mut all);
    let records: Vec<_> = all.iter_mut().map(prepare).collect();
    assert!(records.windows(2).all(|pair| pair[0] == pair[1]));
    assert!(matches!(all[0].step(), Step::Wait(why) if why.contains("member 2 to agree")));
    exchange(&mut all);
    for founding in &all {
        assert_eq!(founding.step(), Step::Found(records[0].clone()));
    }
}

#[test]
fn a_single_founder_bootstraps_at_once() {
    let mut only = founding_with(1, 10, founders()[..1].to_vec());
    let record = prepare(&mut only);
    assert_eq!(only.step(), Step::Found(record));
}

#[test]
fn a_late_founder_follows_one_that_already_founded() {
    let mut all = [founding(1), founding(2), founding(3)];
    exchange(&mut all);
    let record = prepare(&mut all[0]);
    // The third founder is wiped in the meantime. It had agreed before the second could found the
    // cluster.
    let hello = FoundingHello { cluster_id: machine::cluster_id(&record), ..all[1].hello() };
    hear(&mut all[0], &Heard { hello, list: None });
    assert_eq!(all[0].step(), Step::Found(record));
}

#[test]
fn a_member_of_another_cluster_counts_as_absent_before_and_after_the_agreement() {
    let waiting =
        Step::Wait("the cluster is forming: waiting for member 3 at http://127.0.0.1:3".to_owned());
    let mut all = [founding(1), founding(2), founding(3)];
    exchange(&mut all);
    let member = Heard { hello: FoundingHello { cluster_id: 7, ..all[2].hello() }, list: None };
    let mut undecided = all[0].clone();
    hear(&mut undecided, &member);
    assert_eq!(undecided.step(), waiting);

    prepare(&mut all[0]);
    prepare(&mut all[1]);
    exchange(&mut all);
    hear(&mut all[0], &member);
    assert_eq!(all[0].step(), waiting);
}

#[test]
fn founders_of_different_lists_say_so_and_agree_to_nothing() {
    let mut one = founding(1);
    let mut other = founding_with(2, 20, list(&["http://localhost:1", "http://127.0.0.1:2"]));
    let third = heard(&founding(3));
    hear(&mut one, &third);
    for _ in 0..2 {
        let said = [heard(&one), heard(&other)];
        hear(&mut one, &said[1]);
        hear(&mut other, &said[0]);
    }
    for (founding, entries) in [
        (
            &one,
            "this member has 1=http://127.0.0.1:1,3=http://127.0.0.1:3, and member 2 has 1=http",
        ),
        (&other, "this member has 1=http://localhost:1, and member 1 has 1=http://127.0.0.1:1,3="),
    ] {
        assert!(
            matches!(founding.step(), Step::Stuck(why) if why.contains(entries)),
            "{:?}",
            founding.step()
        );
    }
}

#[test]
fn a_corrected_list_replaces_the_one_that_was_agreed_to() {
    // The state that an earlier version leaves: it does not compare lists, so each founder prepared
    // the record of its own list.
    let lists = [list(&["http://localhost:1", "http://a:2"]), list(&["http://a:1", "http://a:2"])];
    let mut one = founding_with(1, 10, lists[0].clone());
    let mut two = founding_with(2, 20, lists[1].clone());
    let said = [heard(&one), heard(&two)].map(|heard| Heard { list: None, ..heard });
    hear(&mut one, &said[1]);
    hear(&mut two, &said[0]);
    assert_ne!(prepare(&mut one), prepare(&mut two));

    let mut all = [restarted(&one, lists[1].clone()), two];
    exchange(&mut all);
    let [one, two] = &mut all;
    assert_eq!(leave(one, &mut [two]), None);
    exchange(&mut all);
    let record = prepare(&mut all[0]);
    exchange(&mut all);
    for founding in &all {
        assert_eq!(founding.step(), Step::Found(record.clone()));
    }
}

#[test]
fn a_record_is_kept_while_another_founder_may_bootstrap_its_cluster() {
    let mut all = [founding(1), founding(2), founding(3)];
    exchange(&mut all);
    let record = prepare(&mut all[0]);
    prepare(&mut all[1]);
    prepare(&mut all[2]);
    let [one, two, three] = &mut all;
    let shorter = founders()[..2].to_vec();
    let mut one = restarted(one, shorter.clone());
    // The second founder still wants the record, and may have heard that all agree.
    hear(&mut one, &heard(two));
    let why = leave(&mut one, &mut [two, three]).expect("it waits");
    assert!(why.contains("waiting for member 2 at http://127.0.0.1:2"), "{why}");
    assert_eq!(one.agreement.prepared, Some(record.clone()));

    // Once the second founder has the new list as well, the third alone is no majority.
    let mut two = restarted(two, shorter);
    hear(&mut one, &heard(&two));
    assert_eq!(leave(&mut one, &mut [&mut two]), None);
    assert_eq!(leave(&mut two, &mut [&mut one]), None);
    assert!(one.decline(&record) && two.decline(&record));
}

#[test]
fn a_list_can_be_changed_back() {
    let (long, short) = (founders(), founders()[..2].to_vec());
    let mut all = [founding(1), founding(2), founding(3)];
    exchange(&mut all);
    let left = prepare(&mut all[0]);
    let [one, two, three] = &mut all;
    let mut one = restarted(one, short.clone());
    let mut two = restarted(two, short);
    hear(&mut one, &heard(&two));
    assert_eq!(leave(&mut one, &mut [&mut two, three]), None);

    let mut all = [restarted(&one, long.clone()), restarted(&two, long.clone()), founding(3)];
    exchange(&mut all);
    for founding in &mut all[..2] {
        assert_eq!(founding.step(), Step::Renew, "it promised to stay out of {left:?}");
        let incarnation = founding.agreement.incarnation + 1;
        founding.renew(incarnation);
    }
    exchange(&mut all);
    let record = prepare(&mut all[0]);
    assert_ne!(record, left);
    prepare(&mut all[1]);
    prepare(&mut all[2]);
    exchange(&mut all);
    assert_eq!(all[2].step(), Step::Found(record));
}

#[test]
fn founders_drop_a_record_that_names_a_wiped_founder() {
    let mut all = [founding(1), founding(2), founding(3)];
    exchange(&mut all);
    let left = prepare(&mut all[1]);
    prepare(&mut all[2]);
    all[0] = founding_with(1, 99, founders());
    exchange(&mut all);
    assert!(
        matches!(all[0].step(), Step::Stuck(why) if why.contains("data that no longer exists"))
    );
    exchange(&mut all);
    let [one, two, three] = &mut all;
    assert!(!one.decline(&left), "it can't tell what its former data had promised");
    assert_eq!(leave(two, &mut [one, three]), None);
    assert_eq!(leave(three, &mut [one, two]), None);
    exchange(&mut all);
    let records = all.each_mut().map(prepare);
    assert!(records.iter().all(|record| *record == records[0] && *record != left));
}

/// Simulated founders: processes that are started with any list, receive reports late or never, and
/// are killed between any two steps.
struct World {
    dice: SmallRng,
    all: Vec<Bootstrap>,
    /// Cluster to which each founder belongs for good.
    founded: Vec<Option<FoundingRecord>>,
    /// For each founder, the members known to have declined the record that it is leaving.
    promised: Vec<BTreeSet<u64>>,
    /// Reports that were sent at some time, and may arrive now.
    said: Vec<(u64, Heard)>,
}

impl World {
    fn new(seed: u64, count: u64) -> Self {
        let mut dice = SmallRng::seed_from_u64(seed);
        let all = (1..=count).map(|id| founding_with(id, 10 * id, any_list(&mut dice, count, id)));
        let all: Vec<_> = all.collect();
        let founded = all.iter().map(|_| None).collect();
        let promised = all.iter().map(|_| BTreeSet::new()).collect();
        Self { dice, all, founded, promised, said: Vec::new() }
    }

    fn restart(&mut self, at: usize, founders: Vec<ClusterEntry>) {
        self.all[at] = restarted(&self.all[at], founders);
        self.promised[at].clear();
        // Messages to a stopped process do not reach its successor.
        let id = self.all[at].id;
        self.said.retain(|(to, _)| *to != id);
    }

    fn heard_of(&self, at: usize) -> Heard {
        let mut heard = heard(&self.all[at]);
        if let Some(record) = &self.founded[at] {
            heard.hello.cluster_id = machine::cluster_id(record);
            heard.hello.prepared = Some(record.clone());
        }
        heard
    }

    /// Asks a founder, or a member of a founded cluster, to decline a record.
    fn decline(&mut self, at: usize, record: &FoundingRecord) -> bool {
        match &self.founded[at] {
            Some(own) if own == record => false,
            _ => self.all[at].decline(record),
        }
    }

    /// Lets one founder take its next step.
    fn step(&mut self, at: usize) {
        if self.founded[at].is_some() {
            return;
        }
        match self.all[at].step() {
            Step::Found(record) => self.founded[at] = Some(record),
            Step::Prepare(record) => self.all[at].agreement_mut().prepared = Some(record),
            Step::Renew => {
                let incarnation = self.dice.random_range(1000..u64::MAX);
                self.all[at].renew(incarnation);
            }
            Step::Leave(record) => {
                let other = self.dice.random_range(0..self.all.len());
                let named = record.founders.iter().any(|f| f.id == self.all[other].id);
                if other != at && named && self.decline(other, &record) {
                    let id = self.all[other].id;
                    self.promised[at].insert(id);
                }
                let promised = self.promised[at].clone();
                if self.all[at].leave(&record, &promised).is_none() {
                    self.promised[at].clear();
                }
            }
            Step::Wait(_) | Step::Stuck(_) => {}
        }
    }

    fn any_event(&mut self) {
        let at = self.dice.random_range(0..self.all.len());
        match self.dice.random_range(0..20) {
            0 => {
                let list = any_list(&mut self.dice, self.all.len() as u64, at as u64 + 1);
                self.restart(at, list);
            }
            1..8 => {
                let other = self.dice.random_range(0..self.all.len());
                let mut heard = self.heard_of(other);
                // An earlier version does not report its list.
                if self.dice.random_bool(0.7) {
                    heard.list = None;
                }
                self.said.push((self.all[at].id, heard));
            }
            8..14 if !self.said.is_empty() => {
                let next = self.dice.random_range(0..self.said.len());
                let (to, heard) = self.said.swap_remove(next);
                hear(&mut self.all[to as usize - 1], &heard);
            }
            _ => self.step(at),
        }
    }

    /// Checks that no two clusters that can elect a leader share a member.
    fn check(&self, seed: u64) {
        let works = |record: &FoundingRecord| {
            let belongs = |id: u64| self.founded[id as usize - 1].as_ref() == Some(record);
            let here = record.founders.iter().filter(|founder| belongs(founder.id)).count();
            here > record.founders.len() / 2
        };
        let working: Vec<_> = self.founded.iter().flatten().filter(|r| works(r)).collect();
        for one in &working {
            for other in working.iter().filter(|other| *other != one) {
                let shared = |f: &Founder| other.founders.iter().any(|other| other.id == f.id);
                assert!(!one.founders.iter().any(shared), "seed {seed}: {one:?} and {other:?}");
            }
        }
    }
}

/// Returns a random list with `own` and some other founders, founder 1 under either of two host
/// names.
fn any_list(dice: &mut SmallRng, count: u64, own: u64) -> Vec<ClusterEntry> {
    let name = if dice.random_bool(0.5) { "localhost" } else { "127.0.0.1" };
    let host = |id| if id == 1 { name } else { "127.0.0.1" };
    let ids: Vec<u64> = (1..=count).filter(|id| *id == own || dice.random_bool(0.8)).collect();
    ids.into_iter()
        .map(|id| ClusterEntry { id, url: format!("http://{}:{id}", host(id)) })
        .collect()
}

#[test]
fn no_order_of_events_lets_two_clusters_share_a_member() {
    let (mut founded, mut several) = (0, 0);
    for seed in 0..4_000 {
        let mut world = World::new(seed, 2 + seed % 4);
        for _ in 0..400 {
            world.any_event();
        }
        world.check(seed);
        let clusters: BTreeSet<_> =
            world.founded.iter().flatten().map(machine::cluster_id).collect();
        founded += usize::from(!clusters.is_empty());
        several += usize::from(clusters.len() > 1);
    }
    // Otherwise the test would have shown nothing.
    assert!(founded > 400 && several > 20, "{founded} founded, {several} of them twice");
}

#[test]
fn founders_that_get_one_list_in_the_end_found_one_cluster() {
    let mut settled = 0;
    for seed in (0..1_000).chain([2_057]) {
        let count = 2 + seed % 4;
        let mut world = World::new(seed, count);
        for _ in 0..150 {
            world.any_event();
        }
        if world.founded.iter().any(Option::is_some) {
            continue;
        }
        settled += 1;
        let urls: Vec<_> = (1..=count).map(|id| format!("http://127.0.0.1:{id}")).collect();
        let urls: Vec<_> = urls.iter().map(String::as_str).collect();
        for at in 0..world.all.len() {
            world.restart(at, list(&urls));
        }
        for _round in 0..100 {
            if world.founded.iter().all(Option::is_some) {
                break;
            }
            for at in 0..world.all.len() {
                for other in 0..world.all.len() {
                    let heard = world.heard_of(other);
                    hear(&mut world.all[at], &heard);
                }
                world.step(at);
            }
        }
        let first = world.founded[0].as_ref();
        let steps: Vec<_> = world.all.iter().map(Bootstrap::step).collect();
        assert!(first.is_some_and(|r| r.founders.len() == urls.len()), "seed {seed}: {steps:?}");
        assert!(world.founded.iter().all(|record| record.as_ref() == first), "seed {seed}");
    }
    assert!(settled > 100, "{settled} were still forming");
}
