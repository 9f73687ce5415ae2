//! Writes that a follower forwards to the leader.

use etcd_client::{Client, Txn, TxnOp, TxnOpResponse};
use futures_util::future::join_all;

use crate::process::Cluster;

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_gives_more_large_answers_than_the_leader_keeps_for_it() {
    let mut cluster = Cluster::new(3);
    cluster.start_all().await;
    let follower = cluster.others(cluster.leader().await)[0];
    let value = "v".repeat(1 << 20);
    cluster.http(follower).put("large", &value).await;

    let address = format!("127.0.0.1:{}", cluster.node(follower).client_port());
    let client = Client::connect([address], None).await.expect("connect");
    let txn = Txn::new().and_then([TxnOp::put("small", "", None), TxnOp::get("/large", None)]);
    let answers = (0..30).map(|_| async { client.clone().txn(txn.clone()).await });
    for answer in join_all(answers).await {
        let responses = answer.expect("the transaction is answered").op_responses();
        let Some(TxnOpResponse::Get(got)) = responses.last() else { panic!("no range") };
        assert!(got.kvs()[0].value() == value.as_bytes());
    }
}
