//! Membership changes through etcd's API.

use metastore::proto::etcdserverpb::{
    MemberPromoteRequest, MemberRemoveRequest, cluster_client::ClusterClient,
};
use reqwest::Method;
use tonic::{Code, transport::Channel};

use super::process::Cluster;

#[tokio::test]
async fn removal_that_would_lose_the_quorum_returns_etcds_unhealthy_cluster_error() {
    let mut cluster = Cluster::start(3).await;
    cluster.node_mut(3).kill();
    for id in [1, 2] {
        let url = format!("http://127.0.0.1:{}", cluster.node(id).client_port());
        let channel = Channel::from_shared(url).expect("a URL").connect().await;
        let mut members = ClusterClient::new(channel.expect("a connection"));
        let refused = members.member_remove(MemberRemoveRequest { id: 1 }).await;
        let refused = refused.expect_err("one of two voters would be left");
        let told = (refused.code(), refused.message());
        assert_eq!(told, (Code::Unavailable, "etcdserver: unhealthy cluster"));

        let path = "/v3/cluster/member/remove";
        let reply = cluster.http(id).request(Method::POST, path, r#"{"ID":"2"}"#).await;
        let reply = reply.expect("an answer");
        assert_eq!(reply.status, 503, "{}", reply.text());
        assert_eq!(reply.json()["message"], "etcdserver: unhealthy cluster");
    }
    let url = format!("http://127.0.0.1:{}", cluster.node(1).client_port());
    let channel = Channel::from_shared(url).expect("a URL").connect().await;
    let mut members = ClusterClient::new(channel.expect("a connection"));
    members.member_remove(MemberRemoveRequest { id: 3 }).await.expect("it is down");
    let unknown = members.member_promote(MemberPromoteRequest { id: 3 }).await;
    assert_eq!(unknown.expect_err("it is gone").message(), "etcdserver: member not found");
    cluster.http(2).put("key", "value").await;
}
