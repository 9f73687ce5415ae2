//! Requests from web pages: cross-origin checks, CORS and DNS rebinding.

use crate::http::{Server, wire::Port};

const EVIL: &str = "http://evil.example";

/// Sends a GET with this `Host` header, as a browser does for a page of that host.
async fn get_as(port: Port, host: &str) -> String {
    let request = format!("GET /a HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
    port.exchange(request.as_bytes()).await
}

#[tokio::test]
async fn cross_origin_pages_cannot_write() {
    let server = Server::start().await;
    let port = server.port();
    port.put("/a", "own").await.is(204);
    let put = r#"{"then":[{"put":{"key":"a","value":"evil"}}]}"#;
    for (method, target, body) in [
        ("POST", "/-/txn", put),
        ("POST", "/v3/kv/put", r#"{"key":"YQ==","value":"ZXZpbA=="}"#),
        ("POST", "/v3beta/kv/put", r#"{"key":"YQ==","value":"ZXZpbA=="}"#),
        ("POST", "/v3/watch", r#"{"create_request":{"key":"YQ=="}}"#),
        ("POST", "/-/compact", r#"{"revision":2}"#),
        ("POST", "/-/members", r#"{"id":2,"peer_url":"http://127.0.0.1:1"}"#),
        ("POST", "/-/no-such-path", ""),
        ("PUT", "/a", "evil"),
        ("DELETE", "/a", ""),
        ("OPTIONS", "/a", ""),
    ] {
        for header in [("Origin", EVIL), ("Origin", "null"), ("Sec-Fetch-Site", "cross-site")] {
            // A page may send this content type without a CORS preflight.
            let headers = [header, ("Content-Type", "text/plain")];
            let refused = port.send(method, target, &headers, body.as_bytes()).await;
            let refused = refused.refused(403, "foreign_origin");
            assert_eq!(refused.header("access-control-allow-origin"), None, "{target}");
        }
    }
    let read = port.send("GET", "/a", &[("Origin", EVIL)], b"").await.is(200);
    assert_eq!(read.body, b"own");
    assert_eq!(read.header("access-control-allow-origin"), None, "the page may not read it");
}

#[tokio::test]
async fn same_origin_pages_can_write() {
    let server = Server::start().await;
    let port = server.port();
    let own = format!("http://localhost:{}", port.0);
    for headers in [
        &[("Sec-Fetch-Site", "same-origin"), ("Origin", own.as_str())][..],
        &[("Sec-Fetch-Site", "none")],
        &[],
    ] {
        port.send("PUT", "/a", headers, b"v").await.is(204);
    }
    let host = format!("127.0.0.1:{}", port.0);
    let request = format!(
        "PUT /b HTTP/1.1\r\nHost: {host}\r\nOrigin: http://{host}\r\nContent-Length: 1\r\n\
         Connection: close\r\n\r\nv"
    );
    let answer = port.exchange(request.as_bytes()).await;
    assert!(answer.starts_with("HTTP/1.1 204"), "{answer}");
}

#[tokio::test]
async fn dns_rebinding_to_a_loopback_listener_is_refused() {
    let mut server = Server::new();
    server.node.set("--advertise-client-url", "http://store1.example:80");
    server.node.start().await;
    let port = server.port();
    port.put("/a", "v").await.is(204);
    for host in ["evil.example", "evil.example:80", "127.0.0.1.evil.example"] {
        let answer = get_as(port, host).await;
        assert!(answer.starts_with("HTTP/1.1 421"), "{host}: {answer}");
        assert!(answer.contains("--advertise-client-url"), "{host}: {answer}");
        assert!(!answer.ends_with('v'), "{host}: {answer}");
    }
    for host in ["127.0.0.1", "127.0.0.1:1", "[::1]:1", "LocalHost:1", "store1.example", ""] {
        let answer = get_as(port, host).await;
        assert!(answer.starts_with("HTTP/1.1 200") && answer.ends_with('v'), "{host}: {answer}");
    }
    let old = port.exchange(b"GET /a HTTP/1.0\r\n\r\n").await;
    assert!(old.ends_with("\r\n\r\nv"), "{old}");
}

#[tokio::test]
async fn origins_in_the_cors_option_get_the_cors_headers_of_etcd() {
    let mut server = Server::new();
    server.node.set("--cors", " HTTP://App.Example:80/, localhost:3000");
    server.node.start().await;
    let port = server.port();
    for origin in ["http://app.example", "http://localhost:3000", "https://localhost:3000"] {
        let page = [("Origin", origin), ("Sec-Fetch-Site", "cross-site")];
        let asks = [page[0], page[1], ("Access-Control-Request-Method", "PUT")];
        let preflight = port.send("OPTIONS", "/a", &asks, b"").await.is(200);
        let put = port.send("PUT", "/a", &page, b"v").await.is(204);
        let missing = port.send("GET", "/b", &page, b"").await.is(404);
        for answer in [preflight, put, missing] {
            assert_eq!(answer.header("access-control-allow-origin"), Some(origin));
            assert_eq!(
                answer.header("access-control-allow-methods"),
                Some("POST, GET, OPTIONS, PUT, DELETE")
            );
            assert_eq!(
                answer.header("access-control-allow-headers"),
                Some("accept, content-type, authorization")
            );
            assert_eq!(answer.header("vary"), Some("origin"));
        }
        let conditional = [asks[0], asks[2], ("Access-Control-Request-Headers", "if-match")];
        let preflight = port.send("OPTIONS", "/a", &conditional, b"").await.is(200);
        let allowed = preflight.header("access-control-allow-headers").expect("they are there");
        assert!(allowed.contains("if-match"), "{allowed}");
    }
    port.send("PUT", "/a", &[("Origin", EVIL)], b"x").await.refused(403, "foreign_origin");
    assert_eq!(port.get("/a").await.is(200).header("access-control-allow-origin"), None);
}

#[tokio::test]
async fn cors_star_allows_every_origin() {
    let mut server = Server::new();
    server.node.set("--cors", "*");
    server.node.start().await;
    let port = server.port();
    let put = port.send("PUT", "/a", &[("Origin", EVIL)], b"v").await.is(204);
    assert_eq!(put.header("access-control-allow-origin"), Some("*"));
    let preflight = port.send("OPTIONS", "/-/txn", &[("Origin", "null")], b"").await.is(200);
    assert_eq!(preflight.header("access-control-allow-origin"), Some("*"));
}
