//! Restores moments from the archive, and compares them with the records of the clusters.

use std::{
    collections::BTreeMap,
    pin::pin,
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use metastore_core::{
    archive::{Archive, Replayed, Span, Target, choose},
    error::{Trouble, Worked},
    machine::StateMachine,
};

use super::{
    cluster::{Machine, Record, keys},
    files,
    store::SimStore,
    world::{KEEP_MS, MAX_SKEW_MS, Shared},
};

/// Runs a future that never waits.
fn at_once<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => output,
        Poll::Pending => unreachable!("requests of a direct store take no time"),
    }
}

/// Returns the spans that have a base.
fn spans(world: &Shared) -> Vec<Span> {
    let mut spans = at_once(Archive::new(SimStore::direct(world)).spans()).unwrap();
    spans.retain(|span| span.range().is_some());
    spans
}

fn restore(world: &Shared, span: &Span, target: Target) -> Worked<(Machine, Replayed)> {
    let archive = Archive::new(SimStore::direct(world));
    let base = span.bases_for(target).next().ok_or("no base is old enough")?;
    let index = base.position.unwrap().index;
    if base.files.iter().any(|file| file.uploaded_by != index) {
        world.borrow_mut().note("shared chunk");
    }
    let mut downloaded = BTreeMap::<String, Vec<u8>>::new();
    let mut append = |name: &str, part: &[u8]| {
        downloaded.entry(name.to_owned()).or_default().extend(part);
        Ok(())
    };
    at_once(archive.download(span, base, &mut append))?;
    let mut machine = StateMachine::open(files::open(downloaded.into_values().map(Bytes::from)))?;
    let replayed = at_once(archive.replay(span, base, (target, true), &mut machine, &mut drop))?;
    if replayed.verified.is_some_and(|verified| verified.index > index) {
        world.borrow_mut().note("verified hash");
    }
    Ok((machine, replayed))
}

/// Returns whether a restored state is the one that a cluster had at the target.
fn is_recorded(record: &Record, span: &Span, target: Target, machine: &Machine) -> bool {
    let (_, end) = span.range().unwrap();
    let revision = match target {
        Target::Revision(revision) => {
            return record.revisions.get(&revision).is_some_and(|(_, then)| *then == keys(machine));
        }
        Target::Time(time_ms) => {
            let states = record.states.range(..=end.index).map(|(_, state)| state);
            states.rev().find(|state| state.time_ms <= time_ms).map(|state| state.revision)
        }
        Target::Latest => Some(machine.revision()),
    };
    let restored = machine.view().hash().unwrap();
    let state = record.states.get(&restored.position.index);
    state.is_some_and(|state| state.hash == restored.hash) && revision == Some(restored.revision)
}

/// Asserts that a span gives the state that some cluster had at a target.
fn assert_restored(world: &Shared, span: &Span, target: Target) {
    let restored = restore(world, span, target);
    let (machine, _) = restored.unwrap_or_else(|why| panic!("{target:?} is lost: {why:?}"));
    let clusters = &world.borrow().clusters;
    let is_right = clusters.iter().any(|it| is_recorded(&it.record, span, target, &machine));
    assert!(is_right, "{target:?} of {} is a state that no cluster had", span.folder());
}

/// Returns whether some span gives a cluster's own keys at a revision.
fn has_revision(world: &Shared, spans: &[Span], cluster: usize, revision: u64) -> bool {
    let target = Target::Revision(revision);
    spans.iter().any(|span| {
        restore(world, span, target).is_ok_and(|(machine, _)| {
            is_recorded(&world.borrow().clusters[cluster].record, span, target, &machine)
        })
    })
}

/// Restores the end of each span, random kept times, and revisions that leaders have promised.
pub fn kept_moments_are_restored(world: &Shared) {
    let spans = spans(world);
    let kept_ms = world.borrow().now + MAX_SKEW_MS - KEEP_MS;
    assert!(world.borrow().may_have_gaps || spans.len() <= 1, "the archive has a gap");
    for span in &spans {
        let (first, last) = span.range().unwrap();
        if last.time_ms > kept_ms {
            assert_restored(world, span, Target::Latest);
            let time_ms = world.borrow_mut().dice.between(first.time_ms.max(kept_ms), last.time_ms);
            assert_restored(world, span, Target::Time(time_ms));
            world.borrow_mut().note("restore to a time");
        }
    }
    let ranges: Vec<_> = spans.iter().map(|span| (&span.id, span.range())).collect();
    let clusters = world.borrow().clusters.len();
    for cluster in 0..clusters {
        let mut kept = world.borrow().clusters[cluster].record.promised.clone();
        kept.retain(|it| world.borrow().clusters[cluster].record.revisions[it].0 > kept_ms);
        // The oldest is the first that pruning would take.
        let random = world.borrow_mut().dice.pick_any(&kept);
        for revision in [kept.first().copied(), random, kept.last().copied()].into_iter().flatten()
        {
            let is_kept = has_revision(world, &spans, cluster, revision);
            assert!(
                is_kept,
                "revision {revision} was reported as backed up, and is lost: {ranges:?}"
            );
            world.borrow_mut().note("restore to a revision");
        }
    }
}

/// Damages, removes and swaps objects. A restore then names the object, or gives a right state.
pub fn damage_is_named(world: &Shared) {
    let intact = world.borrow().bucket.objects.clone();
    let Ok(span) = choose(&spans(world), Target::Latest).cloned() else { return };
    let names: Vec<_> = intact.keys().filter(|name| name.starts_with(&span.folder())).collect();
    for round in 0..12 {
        let [name, other] = [(); 2].map(|()| world.borrow_mut().dice.pick(&names));
        let mut flipped = intact[name].to_vec();
        let at = world.borrow_mut().dice.index(flipped.len());
        flipped[at] ^= 1;
        let replacement = [None, Some(flipped.into()), Some(intact[other].clone())];
        world.borrow_mut().bucket.objects.remove(name);
        world
            .borrow_mut()
            .bucket
            .objects
            .extend(replacement[round % 3].clone().map(|it| (name.clone(), it)));
        for span in spans(world).iter().filter(|it| it.id == span.id) {
            match restore(world, span, Target::Latest) {
                Ok(_) => assert_restored(world, span, Target::Latest),
                Err(Trouble::Passing(why)) => {
                    // A segment that has the base's entry and is missing has no known name.
                    let folder = name.rsplit_once('/').unwrap().0;
                    let is_named = why.contains(name) || round % 3 == 0 && why.contains(folder);
                    assert!(is_named, "{name} is not named: {why}");
                    world.borrow_mut().note("named object");
                }
                Err(Trouble::Fatal(fatal)) => panic!("{name} is not named: {fatal}"),
            }
        }
        world.borrow_mut().bucket.objects.clone_from(&intact);
    }
}

/// Returns whether the archive has the present revision of a cluster.
pub fn has_present(world: &Shared, cluster: usize) -> bool {
    let revision = world.borrow().clusters[cluster].machine.revision();
    has_revision(world, &spans(world), cluster, revision)
}

/// Asserts that pruning has left nothing but what the present state needs.
pub fn only_one_base_is_left(world: &Shared) {
    let bases: Vec<_> = spans(world).iter().map(|span| span.bases.len()).collect();
    assert_eq!(bases, [1], "old bases are not deleted");
}
