//! Tests of users and roles: what each call and each route needs, and how long a login lasts.

mod in_process;
#[path = "users/shares.rs"]
mod shares;
#[path = "users/table.rs"]
mod table;
#[path = "users/ways_in.rs"]
mod ways_in;

use metastore::proto::etcdserverpb::{
    AuthDisableRequest, AuthEnableRequest, AuthUserChangePasswordRequest, AuthUserDeleteRequest,
    AuthUserRevokeRoleRequest, PutRequest,
};
use reqwest::Method;
use tonic::{Code, Request};

use in_process::Member;
use table::{Caller, ROOT, USER, log_in, put, refused, set_up};

/// Client error for a token that is not valid any more.
const INVALID_TOKEN: &str = "etcdserver: invalid auth token";

/// Returns a request of an administrator.
async fn as_root<T>(member: &Member, message: T) -> Request<T> {
    let token = log_in(&member.channel, ROOT).await.expect("a login");
    let mut request = Request::new(message);
    request.metadata_mut().insert("authorization", token.parse().expect("a token is text"));
    request
}

#[tokio::test(flavor = "multi_thread")]
async fn every_call_needs_the_permissions_of_the_table() {
    let member = Member::start().await;
    set_up(&member.channel).await;
    table::check_all(&member.channel).await;
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_elections_and_changes_of_users_need_the_permissions_of_the_table() {
    let member = Member::start().await;
    set_up(&member.channel).await;
    table::check_remaining(&member.channel).await;
    member.stop().await;
}

/// A check of all keys of a lease passes for everybody if there are none.
#[tokio::test(flavor = "multi_thread")]
async fn every_call_needs_a_user_in_a_store_without_keys_too() {
    let member = Member::start().await;
    table::set_up_with(&member.channel, &[]).await;
    table::check_strangers(&member.channel).await;
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_needs_the_right_to_read_its_range() {
    let member = Member::start().await;
    set_up(&member.channel).await;
    table::check_watches(&member.channel).await;
    member.stop().await;
}

/// Requests, with their status for a client without credentials, for the user and for an administrator.
const ROUTES: &[(Method, &str, &str, [u16; 3])] = &[
    (Method::GET, "/a", "", [401, 200, 200]),
    (Method::GET, "/x", "", [401, 403, 200]),
    (Method::GET, "/a?list", "", [401, 200, 200]),
    (Method::GET, "/?list", "", [401, 403, 200]),
    (Method::GET, "/x?watch", "", [401, 403, 200]),
    (Method::PUT, "/b", "value", [401, 204, 204]),
    (Method::PUT, "/x", "value", [401, 403, 204]),
    (Method::PUT, "/b?lease=13", "value", [401, 403, 204]),
    (Method::GET, "/-/leases", "", [401, 403, 200]),
    (Method::GET, "/-/leases/13", "", [401, 403, 200]),
    (Method::POST, "/-/leases/13/keepalive", "", [401, 403, 200]),
    (Method::DELETE, "/-/leases/13", "", [401, 403, 204]),
    (Method::DELETE, "/x", "", [401, 403, 204]),
    (Method::DELETE, "/x?prefix", "", [401, 403, 200]),
    (Method::POST, "/-/txn", r#"{"then":[{"put":{"key":"a","value":"1"}}]}"#, [401, 200, 200]),
    (Method::POST, "/-/txn", r#"{"else":[{"get":{"key":"x"}}]}"#, [401, 403, 200]),
    (Method::GET, "/-/leases", "", [401, 200, 200]),
    (Method::GET, "/-/leases/12", "", [401, 200, 200]),
    (Method::POST, "/-/leases/12/keepalive", "", [401, 200, 200]),
    (Method::POST, "/-/leases", r#"{"ttl":60}"#, [401, 201, 201]),
    (Method::GET, "/-/cluster", "", [401, 200, 200]),
    (Method::GET, "/?list&delimiter=/", "", [401, 403, 200]),
    (Method::GET, "/?list&sizes", "", [401, 403, 200]),
    (Method::GET, "/-/status", "", [401, 200, 200]),
    (Method::GET, "/-/user", "", [401, 200, 200]),
    (Method::GET, "/-/openapi.json", "", [200; 3]),
    (Method::GET, "/x?decode", "", [401, 403, 400]),
    (Method::GET, "/-/members", "", [401, 200, 200]),
    (Method::POST, "/-/members", "{}", [401, 403, 400]),
    (Method::DELETE, "/-/members/42", "", [401, 403, 404]),
    (Method::PUT, "/-/members/42", "{}", [401, 403, 400]),
    (Method::POST, "/-/members/42/promote", "", [401, 403, 404]),
    (Method::POST, "/-/leader/42", "", [401, 403, 404]),
    (Method::POST, "/-/compact", r#"{"revision":1}"#, [401, 403, 204]),
    (Method::GET, "/-/hash", "", [401, 403, 200]),
    (Method::POST, "/4", "http://127.0.0.1:1", [401, 403, 201]),
    (Method::GET, "/-/ui", "", [200; 3]),
    (Method::GET, "/?watch&prefix", "", [401, 403, 200]),
    (Method::GET, "/-/health", "", [200; 3]),
    (Method::GET, "/-/metrics", "", [200; 3]),
    (Method::GET, "/readyz", "", [200; 3]),
    (Method::GET, "/metrics", "", [200; 3]),
];

#[tokio::test(flavor = "multi_thread")]
async fn every_route_needs_the_permissions_of_the_table() {
    let member = Member::start().await;
    set_up(&member.channel).await;
    let url = |path: &str| format!("{}{path}", member.url);
    let ask = async |method: &Method, path: &str, body: &str, user: Option<(&str, &str)>| {
        let request = member.http.request(method.clone(), url(path)).body(body.to_owned());
        let request = match user {
            Some((name, password)) => request.basic_auth(name, Some(password)),
            None => request,
        };
        request.send().await.expect("an answer")
    };
    for &(ref method, path, body, expected) in ROUTES {
        let callers = [None, Some(USER), Some(ROOT)];
        for (user, expected) in callers.into_iter().zip(expected) {
            let answer = ask(method, path, body, user).await;
            let status = answer.status().as_u16();
            // Whatever the administrator may do is allowed, even if it is not possible.
            let is_right = match user {
                Some(ROOT) => !matches!(status, 401 | 403),
                _ => status == expected,
            };
            let challenged = answer.headers().contains_key("www-authenticate");
            assert_eq!(challenged, status == 401, "{method} {path}");
            assert!(is_right, "{method} {path} by {user:?}: {status}, not {expected}");
        }
    }
    let wrong = ask(&Method::GET, "/a", "", Some((USER.0, "wrong"))).await;
    assert_eq!(wrong.status(), 401);
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_login_ends_with_its_password_and_its_user() {
    let member = Member::start().await;
    set_up(&member.channel).await;
    let token = log_in(&member.channel, USER).await.expect("a login");
    let user = Caller::new(&member.channel, Some(&token));
    user.get("a", "").await.expect("it may read");
    let (name, password) = (USER.0.to_owned(), "changed".to_owned());
    let change = AuthUserChangePasswordRequest { name, password, ..Default::default() };
    let mut auth = user.auth();
    auth.user_change_password(as_root(&member, change).await).await.expect("a change");
    refused(user.get("a", "").await, Code::Unauthenticated, INVALID_TOKEN);
    let failed = "etcdserver: authentication failed, invalid user ID or password";
    refused(log_in(&member.channel, USER).await, Code::InvalidArgument, failed);

    let token = log_in(&member.channel, (USER.0, "changed")).await.expect("a login");
    let user = Caller::new(&member.channel, Some(&token));
    user.get("a", "").await.expect("it may read");
    let delete = AuthUserDeleteRequest { name: USER.0.to_owned() };
    auth.user_delete(as_root(&member, delete).await).await.expect("a deletion");
    refused(user.get("a", "").await, Code::Unauthenticated, INVALID_TOKEN);
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn revoked_roles_count_at_once_and_disabled_users_do_not_count() {
    let member = Member::start().await;
    set_up(&member.channel).await;
    let token = log_in(&member.channel, USER).await.expect("a login");
    let user = Caller::new(&member.channel, Some(&token));
    user.put(put("a")).await.expect("it may write");
    let revoke = AuthUserRevokeRoleRequest { name: USER.0.to_owned(), role: "ab".to_owned() };
    let mut auth = user.auth();
    auth.user_revoke_role(as_root(&member, revoke).await).await.expect("a change");
    let denied = "etcdserver: permission denied";
    refused(user.put(put("a")).await, Code::PermissionDenied, denied);
    refused(user.get("a", "").await, Code::PermissionDenied, denied);

    auth.auth_disable(as_root(&member, AuthDisableRequest {}).await).await.expect("disabled");
    let nobody = Caller::new(&member.channel, None);
    nobody.put(PutRequest { prev_kv: true, ..put("x") }).await.expect("anybody may write");
    user.get("x", "").await.expect("credentials are ignored");
    auth.auth_enable(AuthEnableRequest {}).await.expect("enabled again");
    refused(nobody.get("x", "").await, Code::InvalidArgument, "etcdserver: user name is empty");
    refused(user.get("a", "").await, Code::Unauthenticated, INVALID_TOKEN);
    member.stop().await;
}
