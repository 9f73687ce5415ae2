//! Holds `/-/openapi.json` against a running member.

mod schema;

use std::collections::BTreeSet;

use reqwest::{Client, Method, Response};
use serde_json::Value;

use crate::process::{Cluster, eventually, free_port, report};
use schema::{check, resolve};

/// Requests in the order in which they are sent: status, method, target, and a body or a header.
const REQUESTS: &str = r#"
    201 POST /-/leases {"ttl":600,"id":"9007199254740993"}
    409 POST /-/leases {"ttl":600,"id":9007199254740993}
    204 PUT /app/a one
    204 PUT /app/a?lease=9007199254740993 two
    204 PUT /app/dir/%FF?ttl=600 {"apiVersion":"v1","kind":"Secret","metadata":{}}
    409 PUT /app/a?lease=1
    412 PUT /app/a If-None-Match: *
    200 GET /app/a?at=now&consistency=stale
    200 GET /app/dir/%FF?decode&show_secrets
    304 GET /app/a If-None-Match: "3"
    412 GET /app/a If-Match: "2"
    404 GET /nothing
    200 GET /app/?list&limit=1&revision=3&keys_only&from=app/
    200 GET /app/?list&delimiter=/&sizes
    200 GET /?list&limit=1
    200 GET /app/a?watch&prev&revision=3
    200 GET /?watch&prefix&since=1h
    302 GET / Accept: text/html
    200 GET /app/a?watch&revision=2 Accept: text/event-stream
    200 POST /-/txn {"compare":[{"key":"app/","prefix":true,"version":0,"is":">"}],"then":[{"put":{"key":"app/a","value":"3","prev":true}},{"get":{"key":"app/","prefix":true,"limit":1}},{"delete":{"key_base64":"YXBwL2Rpci//","prev":true}}],"else":[]}
    409 POST /-/txn {"then":[{"put":{"key":"a","value":"","lease":1}}]}
    204 PUT /leased?lease=9007199254740993
    200 GET /-/leases
    200 GET /-/leases/9007199254740993
    200 POST /-/leases/9007199254740993/keepalive
    204 DELETE /-/leases/9007199254740993
    404 GET /-/leases/1
    404 POST /-/leases/1/keepalive
    404 DELETE /-/leases/1
    412 DELETE /app/a If-Match: "1"
    204 DELETE /app/a
    404 DELETE /app/a
    204 PUT /app/b
    200 DELETE /app/?prefix
    204 POST /-/compact {"revision":5}
    410 POST /-/compact {"revision":4}
    410 GET /app/a?revision=2
    410 GET /?list&revision=2
    410 POST /-/txn {"then":[{"get":{"key":"a","revision":2}}]}
    201 POST /-/members {"id":7,"peer_url":"FREE","learner":true}
    409 POST /-/members {"id":1,"peer_url":"FREE"}
    204 PUT /-/members/7 {"peer_url":"FREE"}
    404 PUT /-/members/8 {"peer_url":"FREE"}
    409 POST /-/members/7/promote
    404 POST /-/members/8/promote
    200 GET /-/members
    200 GET /-/status
    200 GET /-/cluster
    204 DELETE /-/members/7
    404 DELETE /-/members/8
    204 POST /9 FREE
    409 POST /1 FREE
    405 POST /word
    204 POST /-/leader/1
    404 POST /-/leader/8
    200 GET /-/user
    200 GET /-/hash
    200 GET /-/health
    200 GET /-/readyz
    200 GET /-/livez
    200 GET /-/metrics
    200 GET /-/metrics Accept: text/plain
    200 GET /-/ui
    200 GET /-/openapi.json
"#;

/// A member with the description that it serves.
struct Described {
    url: String,
    client: Client,
    document: Value,
}

impl Described {
    async fn new(cluster: &Cluster) -> Self {
        let member = cluster.http(1);
        let document = member.expect(200, Method::GET, "/-/openapi.json", "").await.json();
        let client = Client::builder().no_proxy().redirect(reqwest::redirect::Policy::none());
        Self { url: member.url().to_owned(), client: client.build().expect("a client"), document }
    }

    fn paths(&self) -> impl Iterator<Item = (&String, &Value)> {
        self.document["paths"].as_object().expect("paths").iter()
    }

    /// Returns the route of a target, and the description of a method there.
    fn operation(&self, method: &str, target: &str) -> (String, &Value) {
        let path = target.split('?').next().unwrap_or_default();
        let is_id = |part: &str| part.parse::<u64>().is_ok();
        let parts = path.split('/').map(|part| if is_id(part) { "{id}" } else { part });
        let route = match path.starts_with("/-/") || path == "/" {
            true => parts.collect::<Vec<_>>().join("/"),
            false => "/{key}".to_owned(),
        };
        let operation = &self.document["paths"][&route][method.to_lowercase()];
        assert!(operation.is_object(), "{method} {route} is not described");
        (route, operation)
    }

    /// Returns the names of an operation's parameters in the query or in headers.
    fn parameters<'a>(&'a self, operation: &'a Value, place: &str) -> BTreeSet<&'a str> {
        let all = operation["parameters"].as_array().into_iter().flatten();
        let all = all.map(|parameter| resolve(&self.document, parameter));
        all.filter(|it| it["in"] == place).filter_map(|it| it["name"].as_str()).collect()
    }

    async fn send(&self, method: &str, target: &str, rest: &str) -> Response {
        let method = method.parse().expect("a method");
        let request = self.client.request(method, format!("{}{target}", self.url));
        let request = match rest.split_once(": ") {
            Some((name, value)) => request.header(name, value),
            None => request.body(rest.to_owned()),
        };
        request.send().await.expect("an answer")
    }

    /// Sends a line of [`REQUESTS`], and checks both directions. Returns the operation's id.
    async fn exchange(&self, line: &str) -> &str {
        let line = line.replace("FREE", &format!("http://127.0.0.1:{}", free_port()));
        let mut words = line.splitn(4, ' ');
        let [status, method, target, rest] = [(); 4].map(|()| words.next().unwrap_or_default());
        let (_, operation) = self.operation(method, target);
        if let Some(body) = operation.pointer("/requestBody/content/application~1json/schema") {
            let sent = serde_json::from_str(rest).expect("JSON");
            assert_eq!(check(&self.document, body, &sent), Ok(()), "{line}");
        }
        let response = self.send(method, target, rest).await;
        assert_eq!(response.status().as_str(), status, "{line}: {:?}", response.text().await);
        let described = &operation["responses"][status];
        assert!(described.is_object(), "{line}: the status is not described");
        self.check_response(described, response, &line).await;
        operation["operationId"].as_str().expect("an id")
    }

    async fn check_response(&self, described: &Value, mut response: Response, line: &str) {
        for name in response.headers().keys().map(|name| name.as_str().replace("etag", "ETag")) {
            let is_own = name.starts_with("x-metastore-") || name == "ETag";
            assert!(!is_own || described["headers"][&name].is_object(), "{line}: header {name}");
        }
        let content_type = response.headers().get("content-type").and_then(|it| it.to_str().ok());
        let Some(media) = content_type.and_then(|it| it.split(';').next()).map(str::to_owned)
        else {
            return assert!(described["content"].is_null(), "{line}: there is no content");
        };
        let content = &described["content"][&media];
        assert!(content.is_object(), "{line}: {media} is not described");
        if !media.ends_with("json") {
            return;
        }
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.expect("a body") {
            body.extend(chunk);
            if line.contains("?watch") && body.ends_with(b"}\n") {
                break;
            }
        }
        let values: Vec<_> = serde_json::Deserializer::from_slice(&body).into_iter().collect();
        assert!(!values.is_empty(), "{line}: there is nothing to check");
        for value in values {
            let checked = check(&self.document, &content["schema"], &value.expect("JSON"));
            assert_eq!(checked, Ok(()), "{line}");
        }
    }
}

fn operations(path: &Value) -> impl Iterator<Item = (String, &Value)> {
    let all = path.as_object().into_iter().flatten().filter(|(name, _)| *name != "parameters");
    all.map(|(method, operation)| (method.to_uppercase(), operation))
}

#[tokio::test(flavor = "multi_thread")]
async fn every_operation_answers_as_described() {
    let archive = tempfile::tempdir().expect("a directory");
    let url = format!("file://{}", archive.path().display());
    let mut cluster = Cluster::start_with(3, &[("--backup-url", &url)]).await;
    cluster.lead(1).await;
    let api = Described::new(&cluster).await;
    assert_eq!(api.document["info"]["version"], env!("CARGO_PKG_VERSION"));
    let mut exercised = BTreeSet::new();
    for line in REQUESTS.lines().map(str::trim).filter(|line| !line.is_empty()) {
        exercised.insert(api.exchange(line).await);
    }
    let described = api.paths().flat_map(|(_, path)| operations(path));
    assert_eq!(exercised, described.filter_map(|(_, it)| it["operationId"].as_str()).collect());

    // Some fields appear only in trouble.
    report(&["freeze", "--endpoints", &api.url]);
    for id in [2, 3] {
        cluster.node_mut(id).kill();
    }
    let is_unready = async || (cluster.http(1).readyz().await == Some(503)).then_some(());
    eventually("the loss of the quorum", is_unready).await;
    for line in ["200 GET /-/cluster", "200 GET /-/status", "503 GET /-/health"] {
        api.exchange(line).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_routes_methods_and_options_are_those_of_the_member() {
    let cluster = Cluster::start(1).await;
    let api = Described::new(&cluster).await;
    // A member has no list of its routes to ask for, but each is a label of its metrics.
    let source = include_str!("../../../src/api/http/target.rs");
    let labels = source.lines().filter_map(|line| line.split_once("=> \"")?.1.strip_suffix("\","));
    let routes: BTreeSet<_> = labels.filter(|it| it.starts_with('/')).chain(["/"]).collect();
    assert_eq!(routes, api.paths().map(|(route, _)| route.as_str()).collect());

    for (route, path) in api.paths().filter(|(route, _)| *route != "/") {
        let target = route.replace("{id}", "1").replace("{key}", "1");
        let refused = api.send("PATCH", &target, "").await;
        let allowed = refused.headers()["allow"].to_str().expect("text").split(", ");
        let allowed: BTreeSet<_> = allowed.filter(|it| *it != "HEAD").map(str::to_owned).collect();
        assert_eq!(allowed, operations(path).map(|(method, _)| method).collect(), "{route}");
    }

    // The refusal of an unknown option lists the known ones.
    for (method, modes) in
        [("GET", &["", "list&", "watch&"][..]), ("PUT", &[""]), ("DELETE", &[""])]
    {
        let mut known = BTreeSet::new();
        for mode in modes {
            let refused = api.send(method, &format!("/key?{mode}novel"), "").await;
            let message = refused.text().await.expect("a message");
            let list = message.split(" accepts ").nth(1).and_then(|rest| rest.split(';').next());
            let words = list.expect("a list").split([' ', ',']).chain([mode.trim_end_matches('&')]);
            let names = words.filter_map(|word| word.split('=').next());
            known.extend(
                names.filter(|it| !["", "and", "with", "it"].contains(it)).map(str::to_owned),
            );
        }
        let described = api.parameters(api.operation(method, "/key").1, "query");
        assert_eq!(described, known.iter().map(String::as_str).collect(), "{method}");
    }
}
