//! Fields and destinations of log lines.

use std::fs::{self, File};

use etcd_client::Client;
use serde_json::Value;

use crate::etcd_command_line::{
    Place, Running,
    member::{READY, alone, free_url},
};

#[tokio::test]
async fn every_output_gets_every_line_with_the_fields_of_etcd() {
    let (place, clients) = (Place::new(), free_url());
    fs::write(place.path("file"), "earlier\n").expect("write a file");
    let flags = "--log-level=debug --log-outputs=stdout,file --warning-unary-request-duration=1µs";
    let mut command = place.with_flags(&format!("{} {flags}", alone(&clients)));
    let [out, err] = ["out", "err"].map(|name| File::create(place.path(name)).expect("a file"));
    command.stdout(out).stderr(err);
    let member = Running(metastore_harness::spawn(command).expect("start etcd"));
    place.logged("out", READY).await;
    let mut client = Client::connect([clients], None).await.expect("a client");
    client.put("key", "value", None).await.expect("a put");
    member.terminate().await;
    let [out, err, file] =
        ["out", "err", "file"].map(|name| fs::read_to_string(place.path(name)).expect("a log"));
    assert_eq!((file, err), (format!("earlier\n{out}"), String::new()));
    assert!(out.contains("request stats") && out.contains("serving client traffic insecurely"));
    for line in out.lines() {
        let fields: Value = serde_json::from_str(line).expect(line);
        let text = |name: &str| fields[name].as_str().expect(line);
        assert!(line.starts_with("{\"level\":"), "{line}");
        assert!(["debug", "info", "warn"].contains(&text("level")), "{line}");
        assert_eq!(text("ts").len(), "2026-01-31T23:59:59.123456Z".len());
        assert!(text("caller").contains(".rs:") && !text("msg").is_empty(), "{line}");
    }
}

#[tokio::test]
async fn godebug_prints_headers_without_credentials() {
    let (place, clients) = (Place::new(), free_url());
    let mut command = place.with_flags(&alone(&clients));
    command.env("GODEBUG", "http2debug=2");
    let _member = place.start("log", command);
    place.logged("log", READY).await;
    let socket = tokio::net::TcpStream::connect(&clients["http://".len()..]).await;
    let socket = hyper_util::rt::TokioIo::new(socket.expect("a connection"));
    let opened =
        hyper::client::conn::http2::handshake(hyper_util::rt::TokioExecutor::new(), socket);
    let (mut sender, connection) = opened.await.expect("HTTP/2");
    tokio::spawn(connection);
    let request = hyper::Request::get("http://store:1/version").header("token", "sesame");
    sender.send_request(request.body(String::new()).expect("a request")).await.expect("an answer");
    let log = place.logged("log", "\"token\" = ").await;
    assert!(log.contains("\":authority\" = \"store:1\"") && !log.contains("sesame"), "{log}");
}
