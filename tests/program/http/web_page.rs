//! The web page's routes and headers. `tests/clients/page.mjs` drives the page itself.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use sha2::{Digest as _, Sha256};

use crate::http::Server;

const BROWSER: [(&str, &str); 1] = [("Accept", "text/html,*/*;q=0.8")];

#[tokio::test]
async fn browsers_get_a_page_that_trusts_only_its_own_script_and_style() {
    let server = Server::start().await;
    let port = server.port();
    assert_eq!(
        port.send("GET", "/", &BROWSER, b"").await.is(302).header("location"),
        Some("/-/ui")
    );
    port.get("/").await.refused(400, "empty_key");
    port.send("PUT", "/", &BROWSER, b"v").await.refused(400, "empty_key");
    let page = port.get("/-/ui").await.is(200);
    let policy = page.header("content-security-policy").expect("a policy");
    assert!(policy.starts_with("default-src 'none';"), "{policy}");
    let html = String::from_utf8_lossy(&page.body);
    for (tag, start) in [("style", "<style>"), ("script", "<script type=\"module\">")] {
        let (_, rest) = html.split_once(start).expect(tag);
        let (source, _) = rest.split_once(&format!("</{tag}>")).expect(tag);
        let hash = STANDARD.encode(Sha256::digest(source));
        assert!(policy.contains(&format!("{tag}-src 'sha256-{hash}';")), "{policy}");
    }
}

#[tokio::test]
async fn stored_data_are_never_served_as_a_page() {
    let server = Server::start().await;
    let port = server.port();
    port.send("PUT", "/a.html", &[("Content-Type", "text/html")], b"<html>").await.is(204);
    for target in ["/a.html", "/a.html?revision=2", "/a?list", "/?list"] {
        let answer = port.send("GET", target, &BROWSER, b"").await.is(200);
        let kind = answer.header("content-type");
        assert!(matches!(kind, Some("application/octet-stream" | "application/x-ndjson")));
        assert_eq!(answer.header("x-content-type-options"), Some("nosniff"), "{target}");
        assert_eq!(answer.header("content-security-policy"), Some("sandbox"), "{target}");
    }
}
