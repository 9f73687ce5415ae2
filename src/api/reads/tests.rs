//! Tests of the limits on reads and responses.

use futures_util::{FutureExt as _, poll};

use super::*;

const ANSWERS_KIB: usize = MAX_ANSWER_BYTES >> 10;
const CLIENT_ANSWERS_KIB: usize = ANSWERS_KIB / 8 * 7;

#[tokio::test]
async fn scans_wait_for_a_free_slot() {
    let reads = Reads::new(&Limits::new(1));
    let mut slots = Vec::new();
    for _ in 0..max_scans() {
        slots.push(reads.scan_slot().await);
    }
    let next = reads.for_another_client();
    let mut next = Box::pin(next.scan_slot());
    assert!(poll!(&mut next).is_pending());
    assert!(reads.line_slot().now_or_never().is_some(), "lines have slots of their own");
    slots.pop();
    assert!(poll!(&mut next).is_ready());
}

#[tokio::test]
async fn reads_of_single_keys_on_disk_do_not_wait_for_scans() {
    let reads = Reads::new(&Limits::new(1));
    let unasked = || Err("it is not to be asked");
    assert!(matches!(reads.place(true, unasked).await, Ok(ReadThread::OnDisk)));
    let _scans = reads.scans.acquire(max_scans() as u32).await;
    let mut slots = Vec::new();
    for _ in 0..MAX_DISK_READS {
        slots.push(reads.disk_slot().await);
    }
    assert_eq!(reads.disk.all.available_permits(), 0);
}

#[test]
fn a_small_budget_has_fewer_reads_from_disk() {
    let limits = Limits { answer_memory_bytes: 12 << 20, ..Limits::new(1) };
    assert_eq!(Reads::new(&limits).disk.total, 16);
}

#[test]
fn a_result_keeps_its_slot_until_it_is_taken() {
    let runtime = runtime::Builder::new_current_thread().max_blocking_threads(1).build();
    runtime.expect("a runtime").block_on(async {
        let reads = Reads::new(&Limits::new(1));
        let taken = || reads.disk.total - reads.disk.all.available_permits();
        let (finish, may_finish) = std::sync::mpsc::channel();
        let mut reading = Box::pin(reads.disk_slot().await.run(move || may_finish.recv()));
        assert!(poll!(&mut reading).is_pending());
        finish.send(7).expect("the read waits");
        // The only blocking thread runs this after the read.
        tokio::task::spawn_blocking(|| ()).await.expect("no panic");
        assert_eq!(taken(), 1);
        assert_eq!(reading.await, Some(Ok(7)));
        assert_eq!(taken(), 0);
    });
}

#[tokio::test]
async fn a_large_value_is_read_aside_while_others_are_in_memory() {
    let reads = Reads::new(&Limits::new(1));
    let large = || Ok::<_, ()>(SMALL_ANSWER_BYTES + 1);
    let unasked = || Err("it is not to be asked");
    assert!(matches!(reads.place(false, unasked).await, Ok(ReadThread::Here)));
    let first = reads.memory(1 << 20).expect("nothing is taken").expect("a large one");
    let small = reads.place(false, || Ok::<_, ()>(SMALL_ANSWER_BYTES)).await;
    assert!(matches!(small, Ok(ReadThread::Here)));
    let Ok(ReadThread::Aside(Some(memory))) = reads.place(false, large).await else {
        panic!("a large one is read aside");
    };
    let rest = reads.memory((CLIENT_ANSWERS_KIB - (1 << 10) - 65) << 10).expect("what is left");
    let mut waits = Box::pin(reads.place(false, large));
    assert!(poll!(&mut waits).is_pending(), "there is no memory");
    drop(rest);
    assert!(matches!(poll!(&mut waits), std::task::Poll::Ready(Ok(ReadThread::Aside(Some(_))))));
    let rest = reads.memory((CLIENT_ANSWERS_KIB - (1 << 10) - 65) << 10).expect("what is left");
    // The value has grown meanwhile, shrunk, or kept its size.
    let after = |bytes| reads.memory_after(Some(memory.clone()), bytes);
    assert_eq!(after(1 << 20).err(), Some(NoRoom));
    assert!(matches!(after(1), Ok(None)));
    assert!(matches!(after(SMALL_ANSWER_BYTES + 1), Ok(Some(_))));
    drop((first, rest, memory));
    assert!(matches!(reads.place(false, unasked).await, Ok(ReadThread::Here)));
}

#[tokio::test]
async fn large_answers_share_memory() {
    let reads = Reads::new(&Limits::new(1));
    let all = reads.memory(ANSWERS_KIB << 11).expect("nothing is taken");
    assert!(matches!(reads.memory(SMALL_ANSWER_BYTES), Ok(None)));
    let large = SMALL_ANSWER_BYTES + 1;
    assert_eq!(reads.memory(large).err(), Some(NoRoom));
    let soon = Duration::from_millis(10);
    assert_eq!(reads.memory_in_time(large, soon).await.err(), Some(NoRoom));
    let mut later = Box::pin(reads.memory_later(large));
    assert!(poll!(&mut later).is_pending());
    drop(all);
    let later = later.await;
    assert!(matches!(reads.memory(large), Ok(Some(_))));
    drop(later);
    assert!(matches!(reads.memory_in_time(large, soon).await, Ok(Some(_))));
}

#[tokio::test]
async fn responses_to_writes_wait_only_within_a_limit() {
    let greedy = Reads::new(&Limits { answer_memory_bytes: 12 << 20, ..Limits::new(1) });
    let modest = greedy.for_another_client();
    let all = greedy.memory(12 << 20).expect("nothing is taken");
    // Keeps a slow run of this test from counting as a stall.
    *greedy.last_reserved.lock() += Duration::from_secs(3_600);
    let write = || Box::pin(greedy.memory_in_time(1 << 20, Duration::MAX));
    let mut waiting = Vec::from_iter((0..53).map(|_| write()));
    for response in &mut waiting {
        assert!(poll!(response).is_pending());
    }
    assert!(matches!(write().now_or_never(), Some(Err(NoRoom))));
    assert!(modest.memory_in_time(4 << 20, Duration::MAX).now_or_never().is_none());
    drop(all);
    let _sent = waiting.remove(0).await.expect("there is room");
    assert!(write().now_or_never().is_none(), "the first waits no longer");
}

#[tokio::test]
async fn a_burst_of_responses_waits_only_while_clients_read() {
    let reads = Reads::new(&Limits { answer_memory_bytes: 12 << 20, ..Limits::new(1) });
    let write = || Box::pin(reads.memory_in_time(8 << 20, Duration::MAX));
    let sending = write().await;
    let mut within_the_share = write();
    assert!(poll!(&mut within_the_share).is_pending());
    assert_eq!(write().await.err(), Some(NoRoom), "the first is never read");
    assert!(poll!(&mut within_the_share).is_pending());

    let read_at = Instant::now();
    drop(sending);
    assert!(within_the_share.await.is_ok());
    assert!(*reads.last_reserved.lock() >= read_at, "the stall has ended");
}

#[tokio::test]
async fn one_client_leaves_memory_and_turns_for_another() {
    let greedy = Reads::new(&Limits::new(1));
    let modest = greedy.for_another_client();
    let _all = greedy.memory(ANSWERS_KIB << 10).expect("nothing is taken");
    let mut waiting = Box::pin(greedy.memory_later(1 << 20));
    assert!(poll!(&mut waiting).is_pending());
    assert!(matches!(modest.memory(64 << 20), Ok(Some(_))));

    let scans = greedy.scans.acquire(max_scans() as u32).await;
    let mut queued = Vec::from_iter((0..99).map(|_| Box::pin(greedy.scan_slot())));
    assert!(queued.iter_mut().all(|scan| scan.now_or_never().is_none()));
    let mut last = Box::pin(modest.scan_slot());
    assert!(poll!(&mut last).is_pending());
    drop(scans);
    assert!(poll!(&mut last).is_ready());
}

#[tokio::test]
async fn a_stalled_client_does_not_delay_other_streams() {
    let reads = Reads::new(&Limits::new(1));
    let mut slots = Vec::new();
    for _ in 0..MAX_STREAM_READS {
        slots.push(reads.stream_slot().await);
    }
    assert!(reads.stream_slot().now_or_never().is_none(), "all are being read");
    let mut slow = slots.pop().expect("a slot");
    let (take, taken) = tokio::sync::oneshot::channel::<()>();
    let runtime = runtime::Handle::current();
    let thread = tokio::task::spawn_blocking(move || {
        slow.wait(&runtime, taken).expect("the client takes it in the end");
        slow
    });
    let other = reads.stream_slot().await;
    take.send(()).expect("it waits");
    drop(other);
    assert!(thread.await.expect("no panic").turn.is_some(), "it reads on");
}
