//! Malformed permissions that an earlier version has stored.

use metastore::{
    proto::authpb::{Permission, Role},
    storage::{Family, keys::AUTH_ROLES},
};
use prost::Message as _;
use reqwest::Method;
use serde_json::{Value, json};

use super::corruption::rewrite_record;
use crate::process::Cluster;

#[tokio::test]
async fn the_fields_of_the_warning_revoke_a_malformed_permission() {
    let name = r"CORP\o'brien";
    let mut cluster = Cluster::start_with(1, &[("--log-format", "json")]).await;
    let node = cluster.node_mut(1);
    let add = json!({ "name": name }).to_string();
    node.http().expect(200, Method::POST, "/v3/auth/role/add", &add).await;
    node.stop().await;
    rewrite_record(node, Family::Meta, &[AUTH_ROLES, name.as_bytes()].concat(), |stored| {
        let mut role = Role::decode(stored).expect("a role");
        role.key_permission.push(Permission { range_end: "z".into(), ..Permission::default() });
        role.encode_to_vec()
    });
    node.start().await;

    let text = "a permission without a key";
    node.wait_log(text).await;
    let log = node.log();
    let line = log.lines().find(|line| line.contains(text)).expect("the warning");
    let warning: Value = serde_json::from_str(line).expect("a line of JSON");
    let revoke = Value::from_iter(["role", "key", "range_end"].map(|it| (it, warning[it].clone())));
    node.http().expect(200, Method::POST, "/v3/auth/role/revoke", &revoke.to_string()).await;
    let get = json!({ "role": name }).to_string();
    let role = node.http().expect(200, Method::POST, "/v3/auth/role/get", &get).await;
    assert_eq!(role.json()["perm"], Value::Null);
}
