//! Tests of what watches cost, in operations and in copies.

use std::sync::Arc;

use bytes::Bytes;

use super::world::{World, key};
use crate::watch::{Notice, Options, Spec};

#[test]
fn idle_watches_do_not_add_to_the_cost_of_a_batch() {
    let mut world = World::new(Options::default());
    let stream = world.open_stream();
    for number in 0..10_000 {
        let key = Bytes::from(format!("idle/{number:05}/"));
        world.open(stream, number, Spec { key, ..Spec::default() });
        let key = Bytes::from(format!("idle/{number:05}/"));
        let range_end = Bytes::from(format!("idle/{number:05}0"));
        world.open(stream, 10_000 + number, Spec { key, range_end, ..Spec::default() });
    }
    assert_eq!(world.take_all(stream).len(), 20_000);
    let before = world.hub.work();
    world.put(0);
    world.deliver();
    let idle = world.hub.work() - before;
    assert!(idle < 100, "{idle} operations for a change that nobody watches");
    assert!(world.take_all(stream).is_empty());
}

#[test]
fn watchers_of_one_range_are_matched_once_per_batch() {
    let mut world = World::new(Options::default());
    let stream = world.open_stream();
    for number in 0..1000 {
        let range_end = Bytes::from_static(b"\0");
        world.open(stream, number, Spec { key: key(0), range_end, ..Spec::default() });
    }
    let before = world.hub.work();
    let batch: Vec<_> = (0..1000).map(|number| vec![((number % 3) as u8, false)]).collect();
    world.apply(&batch);
    world.deliver();
    let work = world.hub.work() - before;
    assert!(work < 10_000, "{work} operations for 1000 changes that 1000 watch");
}

#[test]
fn a_thousand_watches_of_one_key_share_one_event() {
    let mut world = World::new(Options::default());
    let streams: Vec<u64> = (0..1000).map(|_| world.open_stream()).collect();
    for stream in &streams {
        world.open(*stream, 0, Spec { key: key(0), ..Spec::default() });
    }
    world.put(0);
    world.deliver();
    let told = streams.iter().map(|stream| match world.take_all(*stream).pop() {
        Some(Notice::Events { events, .. }) => events,
        other => panic!("{other:?}"),
    });
    let told: Vec<_> = told.collect();
    assert!(told.iter().all(|events| Arc::ptr_eq(events, &told[0])));
    let encoded = told[0].encoded(false, 0);
    assert_eq!(encoded.as_ptr(), told[999].encoded(false, 0).as_ptr());
}

#[test]
fn events_that_watches_of_one_stream_share_count_once_in_its_queue() {
    let options = Options { queue_bytes: 160 << 10, ..Options::default() };
    let mut world = World::new(options);
    let stream = world.open_stream();
    for number in 0..1000 {
        world.open(stream, number, Spec { key: key(0), ..Spec::default() });
    }
    assert_eq!(world.take_all(stream).len(), 1000);
    for _ in 0..10 {
        world.put(0);
        world.deliver();
        assert_eq!(world.take_all(stream).len(), 1000);
        assert!(world.reads.is_empty(), "a queue was full");
    }
}

#[test]
fn watches_from_one_revision_share_pages() {
    let options = Options { page_bytes: 10, ..Options::default() };
    let mut world = World::new(options);
    (0..100).for_each(|_| world.put(0));
    world.deliver_all();
    let streams: Vec<u64> = (0..50).map(|_| world.open_stream()).collect();
    for stream in &streams {
        let spec = Spec { key: key(0), start_revision: 2, ..Spec::default() };
        world.open(*stream, 0, spec);
    }
    let mut pages = 0;
    while !world.reads.is_empty() {
        world.answer_read(0);
        pages += 1;
    }
    assert_eq!(pages, 10);
    for stream in &streams {
        world.take_all(*stream);
        assert_eq!(world.holders[stream].watches[&0].events, 100);
    }
}

/// Lets a watch catch up on a key that was changed ten times, in a history with `others` changes of
/// another key. Returns the number of pages read.
fn pages_of_one_key(others: usize) -> usize {
    let options = Options { page_bytes: 100, near_revisions: 1000, ..Options::default() };
    let mut world = World::new(options);
    for _ in 0..10 {
        world.put(0);
        (0..others / 10).for_each(|_| world.put(1));
    }
    world.deliver_all();
    let stream = world.open_stream();
    world.open(stream, 0, Spec { key: key(0), start_revision: 2, ..Spec::default() });
    let mut pages = 0;
    while !world.reads.is_empty() {
        world.answer_read(0);
        pages += 1;
    }
    world.take_all(stream);
    assert_eq!(world.holders[&stream].watches[&0].events, 10);
    pages
}

#[test]
fn a_watch_of_one_key_from_the_past_does_not_read_the_changes_of_others() {
    assert_eq!([2000, 20_000].map(pages_of_one_key), [1, 1]);
}

#[test]
fn previous_values_are_read_only_for_watches_that_need_them() {
    let mut world = World::new(Options::default());
    for number in 0..6 {
        world.put(number);
    }
    world.deliver_all();
    let stream = world.open_stream();
    let range_end = |number| Spec { range_end: key(number), ..Spec::default() };
    let of_new = Spec { key: key(0), prev_kv: true, ..range_end(3) };
    let plain = Spec { key: key(1), start_revision: 2, ..range_end(5) };
    let whole = Spec { key: key(2), start_revision: 2, prev_kv: true, ..range_end(4) };
    for (number, spec) in (0..).zip([of_new, plain, whole.clone()]) {
        world.open(stream, number, spec);
    }
    // When the first page was requested, no waiting watch wanted previous values.
    let wanted = |world: &World, read: usize| {
        (0..6)
            .filter(|number| world.reads[read].contents.previous.contains(&key(*number)))
            .collect::<Vec<u8>>()
    };
    assert!(wanted(&world, 0).is_empty());
    world.answer_read(0);
    assert_eq!(wanted(&world, 0), [2, 3]);
    // This watch comes too late for the page in flight, and waits for the next one.
    world.open(stream, 3, Spec { key: key(3), ..whole });
    world.settle();
    assert_eq!(world.holders[&stream].watches[&3].events, 1);
}
