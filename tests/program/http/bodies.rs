//! Request bodies: size limit, framing, and malformed bodies.

use crate::http::{MAX_REQUEST_BYTES, Server};

/// Returns the head of a PUT with these header lines.
fn put_head(target: &str, lines: &str) -> Vec<u8> {
    format!("PUT {target} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n{lines}\r\n")
        .into_bytes()
}

fn chunk(length: usize) -> Vec<u8> {
    let mut chunk = format!("{length:x}\r\n").into_bytes();
    chunk.resize(chunk.len() + length, b'c');
    chunk.extend(b"\r\n");
    chunk
}

#[tokio::test]
async fn body_of_the_maximum_size_is_stored_and_one_byte_more_is_refused() {
    let server = Server::start().await;
    let port = server.port();
    let value = vec![b'x'; MAX_REQUEST_BYTES + 1];
    // The limit applies to the body alone, however long the key is.
    let target = format!("/{}", "k".repeat(10_000));
    port.put(&target, &value[1..]).await.is(204);
    assert_eq!(port.get(&target).await.is(200).body, &value[1..]);
    port.put(&target, &value).await.refused(413, "body_too_large");
    assert_eq!(port.get(&target).await.is(200).body.len(), MAX_REQUEST_BYTES);
}

#[tokio::test]
async fn content_length_over_the_limit_is_refused_before_the_body_is_sent() {
    let server = Server::start().await;
    let port = server.port();
    for length in [MAX_REQUEST_BYTES as u64 + 1, 1 << 40] {
        let mut connection = port.connect().await;
        connection.write(&put_head("/a", &format!("Content-Length: {length}\r\n"))).await;
        connection.answer(false).await.refused(413, "body_too_large");
    }
    port.get("/a").await.refused(404, "key_not_found");
}

#[tokio::test]
async fn client_that_sends_an_oversized_body_at_once_still_receives_the_refusal() {
    let server = Server::start().await;
    // The value is larger than the socket buffers.
    let value = vec![b'x'; 2 << 20];
    server.port().put("/a", &value).await.refused(413, "body_too_large");
}

#[tokio::test]
async fn early_refusal_reaches_a_client_that_sends_its_whole_body_first() {
    let server = Server::start().await;
    let port = server.port();
    let value = vec![b'x'; 1 << 20];
    let large = [("If-Match", "no revision")];
    for _ in 0..10 {
        port.put("/a?no-such-option", &value).await.refused(400, "unknown_option");
        port.send("PUT", "/a", &large, &value).await.is(400);
        port.send("PATCH", "/a", &[], &value).await.refused(405, "method_not_allowed");
        port.put("/%zz", &value).await.refused(400, "invalid_escape");
    }
    port.get("/a").await.refused(404, "key_not_found");
}

#[tokio::test]
async fn chunked_body_is_limited_while_it_arrives() {
    let server = Server::start().await;
    let port = server.port();
    let chunked = put_head("/a", "Transfer-Encoding: chunked\r\n");

    let mut connection = port.connect().await;
    connection.write(&chunked).await;
    for length in [1, 60_000, MAX_REQUEST_BYTES - 60_001] {
        connection.write(&chunk(length)).await;
    }
    connection.write(b"0\r\n\r\n").await;
    connection.answer(false).await.is(204);
    assert_eq!(port.get("/a").await.is(200).body, vec![b'c'; MAX_REQUEST_BYTES]);

    // The chunked body has no end here: the node responds although more chunks could follow.
    let mut connection = port.connect().await;
    connection.write(&chunked).await;
    connection.write(&chunk(MAX_REQUEST_BYTES)).await;
    connection.write(&chunk(1)).await;
    connection.answer(false).await.refused(413, "body_too_large");
    assert_eq!(port.get("/a").await.is(200).body.len(), MAX_REQUEST_BYTES);
}

#[tokio::test]
async fn expect_100_continue_is_answered_before_the_body_is_sent() {
    let server = Server::start().await;
    let port = server.port();
    let head = |length: usize| {
        put_head("/a", &format!("Expect: 100-continue\r\nContent-Length: {length}\r\n"))
    };
    let mut connection = port.connect().await;
    connection.write(&head(3)).await;
    connection.answer(false).await.is(100);
    connection.write(b"abc").await;
    connection.answer(false).await.is(204);
    assert_eq!(port.get("/a").await.is(200).body, b"abc");

    let mut connection = port.connect().await;
    connection.write(&head(MAX_REQUEST_BYTES + 1)).await;
    connection.answer(false).await.refused(413, "body_too_large");
    assert!(connection.rest().await.is_empty());

    // A request that is refused for another reason is also answered before its body.
    let mut connection = port.connect().await;
    connection.write(&put_head("/%zz", "Expect: 100-continue\r\nContent-Length: 3\r\n")).await;
    connection.answer(false).await.refused(400, "invalid_escape");
}

#[tokio::test]
async fn truncated_body_is_not_stored() {
    let server = Server::start().await;
    let port = server.port();
    for (lines, part) in [
        ("Content-Length: 10\r\n", &b"12345"[..]),
        ("Transfer-Encoding: chunked\r\n", b"5\r\n12345\r\n"),
        ("Transfer-Encoding: chunked\r\n", b"5\r\n12345\r\nzz\r\n"),
        ("Transfer-Encoding: chunked\r\n", b"5\r\n12345\r\n0\r\n"),
    ] {
        let mut connection = port.connect().await;
        connection.write(&put_head("/a", lines)).await;
        connection.write(part).await;
        connection.end().await;
        let rest = connection.rest().await;
        let answer = String::from_utf8_lossy(&rest);
        assert!(answer.is_empty() || answer.starts_with("HTTP/1.1 400 "), "{answer}");
        port.get("/a").await.refused(404, "key_not_found");
    }
}

#[tokio::test]
async fn body_is_stored_unchanged_for_every_content_type() {
    let server = Server::start().await;
    let port = server.port();
    for content_type in [
        "application/x-www-form-urlencoded",
        "multipart/form-data; boundary=b",
        "application/json",
        "text/plain; charset=utf-16",
        "no type at all",
    ] {
        let value = format!("a=1&b=%20+{content_type}");
        let headers = [("Content-Type", content_type)];
        port.send("PUT", "/a", &headers, value.as_bytes()).await.is(204);
        let read = port.get("/a").await.is(200);
        assert_eq!(read.body, value.as_bytes());
        assert_eq!(read.header("content-type"), Some("application/octet-stream"));
    }
}

#[tokio::test]
async fn put_without_a_body_stores_an_empty_value_and_a_partial_put_is_refused() {
    let server = Server::start().await;
    let port = server.port();
    let mut connection = port.connect().await;
    connection.write(&put_head("/a", "")).await;
    connection.answer(false).await.is(204);
    assert_eq!(port.get("/a").await.is(200).body, b"");
    let part = [("Content-Range", "bytes 0-1/10")];
    port.send("PUT", "/a", &part, b"ab").await.refused(400, "partial_put");
    assert_eq!(port.get("/a").await.is(200).body, b"");
}

#[tokio::test]
async fn bodies_of_get_and_delete_are_ignored() {
    let server = Server::start().await;
    let port = server.port();
    port.put("/a", "v").await.is(204);
    assert_eq!(port.send("GET", "/a", &[], b"ignored").await.is(200).body, b"v");
    port.send("DELETE", "/a", &[], b"ignored").await.is(204);
    port.get("/a").await.refused(404, "key_not_found");
}
