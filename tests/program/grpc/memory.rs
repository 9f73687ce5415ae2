//! A member with the smallest memory budget, and the number of its files.

use std::fs;

use metastore::proto::{
    etcdserverpb::{
        RangeRequest,
        range_request::{SortOrder, SortTarget},
    },
    v3electionpb::{LeaderRequest, election_client::ElectionClient},
};
use tokio::{task::JoinSet, time::timeout};
use tonic::{Code, codec::CompressionEncoding, transport::Endpoint};

use super::{
    Server, everything, one,
    process::{DEADLINE, eventually},
    put,
};

const MIB: usize = 1 << 20;

#[tokio::test]
async fn the_smallest_budget_is_shown_and_answers_more_than_its_shares() {
    const KEYS: u8 = 14;
    let server = Server::start(&[("--memory", "256 mib")]).await;
    assert!(server.node.log().contains("memory budget: 256 MiB, from --memory"));
    assert_eq!(server.metric("metastore_memory_budget_bytes").await, Some((256 * MIB) as f64));
    let mut kv = server.kv().await;
    for n in 0..KEYS {
        kv.put(put(&format!("key-{n:02}"), vec![KEYS - n; MIB])).await.expect("a put");
    }
    let by_value = RangeRequest {
        sort_target: SortTarget::Value.into(),
        sort_order: SortOrder::Ascend.into(),
        ..everything()
    };
    let sorted = kv.range(by_value).await.expect("a sorted range").into_inner();
    let firsts: Vec<u8> = sorted.kvs.iter().map(|pair| pair.value[0]).collect();
    assert_eq!(firsts, Vec::from_iter(1..=KEYS));
}

#[tokio::test]
async fn the_largest_request_passes_the_smallest_budget() {
    let server = Server::start(&[("--memory", "256MiB"), ("--max-request-bytes", "16MiB")]).await;
    assert!(server.node.log().contains("raise --memory to 1024MiB"));
    let value = vec![7; 16 * MIB - 100];
    let mut kv = server.kv().await;
    kv.put(put("plain", value.clone())).await.expect("a put");
    let read = kv.range(one("plain")).await.expect("a read").into_inner();
    assert!(read.kvs[0].value == value);
    // A compressed message counts as the size that it may expand to.
    let mut packing = kv.send_compressed(CompressionEncoding::Gzip);
    packing.put(put("packed", value[..MIB].to_vec())).await.expect("a compressed put");
}

#[tokio::test]
async fn unread_answers_about_the_leader_of_an_election_count_against_the_budget() {
    let server = Server::start(&[("--memory", "256MiB")]).await;
    server.kv().await.put(put("election/a", vec![7; MIB])).await.expect("a put");
    let url = format!("http://127.0.0.1:{}", server.node.client_port());
    let deaf = Endpoint::from_shared(url).expect("a URL").initial_stream_window_size(0);
    let deaf = ElectionClient::new(deaf.connect().await.expect("a connection"));
    let mut calls = JoinSet::new();
    // The share for answers is 12 MiB.
    for mut client in vec![deaf; 13] {
        calls.spawn(async move { client.leader(LeaderRequest { name: "election".into() }).await });
    }
    let ended = timeout(DEADLINE, calls.join_next()).await.expect("a call ends");
    let refusal = ended.expect("a call").expect("no panic").expect_err("no answer can arrive");
    assert_eq!(refusal.code(), Code::ResourceExhausted);
}

#[tokio::test]
async fn the_files_of_many_snapshots_are_merged() {
    // More than the files that all families together collect before RocksDB merges them.
    const SNAPSHOTS: usize = 160;
    let server = Server::start(&[("--snapshot-count", "1")]).await;
    let mut kv = server.kv().await;
    for n in 0..SNAPSHOTS {
        kv.put(put("key", "value")).await.expect("a put");
        let made =
            async || (server.node.log().matches("made a snapshot").count() > n).then_some(());
        eventually("a snapshot", made).await;
    }
    let paths = |dir| fs::read_dir(dir).into_iter().flatten().flatten().map(|file| file.path());
    let tables = || {
        let states = paths(server.node.data()).filter(|dir| {
            dir.file_name().is_some_and(|name| name.to_string_lossy().starts_with("state"))
        });
        states.flat_map(paths).filter(|file| file.extension().is_some_and(|it| it == "sst")).count()
    };
    eventually("few files", async || (1..SNAPSHOTS - 10).contains(&tables()).then_some(())).await;
}
