//! Several listeners, unix sockets, and the rules for clients.

use std::{fs, time::Duration};

use etcd_client::Client;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};

use crate::etcd_command_line::{
    Place,
    authority::Authority,
    member::{READY, alone, assert_refused, client, free_url, status},
    process::{DEADLINE, Endpoint, free_port},
    url,
};

#[tokio::test]
async fn each_url_accepts_only_its_scheme() {
    let place = Place::new();
    let authority = Authority::new(place.0.path(), "ca");
    let files = authority.issue("server", |_| {});
    let (cert, key) = (files.cert(), files.key());
    let ports = [(); 3].map(|()| [(); 3].map(|()| free_port()));
    let [clients, metrics, peers] = ports.map(|[plain, secure, both]| {
        [url("http", plain), url("https", secure), url("http", both), url("https", both)].join(",")
    });
    let flags = format!(
        "{} --listen-metrics-urls={metrics} --listen-peer-urls={peers} --cert-file={cert} \
         --key-file={key} --peer-cert-file={cert} --peer-key-file={key}",
        alone(&format!("{clients},unix://both:1,unixs://both:1"))
    );
    let _member = place.serving(&flags).await;
    let trusting = || client().tls_backend_preconfigured(authority.client(None));
    for ([plain, secure, both], page) in
        ports.into_iter().zip(["/version", "/livez", "/raft/founding"])
    {
        for (scheme, refusing) in [("http", secure), ("https", plain)] {
            for port in [plain, secure, both] {
                let url = url(scheme, port) + page;
                let is_served = status(trusting(), &url).await.is_some_and(|status| status != 400);
                assert_eq!(is_served, port != refusing, "{url}");
            }
        }
    }
    for url in ["http://localhost/version", "https://localhost/version"] {
        assert_eq!(status(trusting().unix_socket(place.path("both:1")), url).await, Some(200));
    }
}

#[tokio::test]
async fn http_urls_leave_only_grpc_on_the_client_urls() {
    let (place, grpc, http) = (Place::new(), free_url(), free_url());
    let _member =
        place.serving(&format!("{} --listen-client-http-urls={http}", alone(&grpc))).await;
    for (url, page, has_grpc) in [(grpc, 415, true), (http, 200, false)] {
        assert_eq!(status(client(), &format!("{url}/version")).await, Some(page));
        let mut client = Client::connect([url], None).await.expect("a client");
        assert_eq!(client.get("key", None).await.is_ok(), has_grpc);
    }
}

#[tokio::test]
async fn members_replicate_over_unix_sockets() {
    let place = Place::new();
    let authority = Authority::new(place.0.path(), "ca");
    let files = authority.issue("peer", |_| {});
    let absolute = format!("unixs://{}", place.path("Peer.sock").display());
    let peers = ["unix://peer:0", "unixs://localhost:1", &absolute];
    let ports = peers.map(|_| free_port());
    let start = |number: usize| {
        let (peer, [a, b, c]) = (peers[number], peers);
        let flags = format!(
            "{} --name=m{number} --listen-peer-urls={peer} --initial-advertise-peer-urls={peer} \
             --initial-cluster=m0={a},m1={b},m2={c} --peer-cert-file={} --peer-key-file={} \
             --peer-trusted-ca-file={}",
            alone(&url("http", ports[number])),
            files.cert(),
            files.key(),
            authority.file()
        );
        place.start(&format!("log-{number}"), place.with_flags(&flags))
    };
    let [first, _second, _third] = [0, 1, 2].map(start);
    for (number, port) in ports.into_iter().enumerate() {
        place.logged(&format!("log-{number}"), READY).await;
        Endpoint::new(1, port).put("key", &number.to_string()).await;
    }
    place.logged("log-0", "listening for members on peer:0; peer URL: unix://peer:0").await;
    fs::write(place.path("file:1"), "kept").expect("write a file");
    for taken in ["unix://peer:0", "unix://file:1"] {
        assert_refused(place.with_flags(&alone(taken)), 1, "already in use");
    }
    // A killed member leaves its socket behind.
    drop(first);
    let first = start(0);
    place.logged("log-0", READY).await;
    assert_eq!(Endpoint::new(1, ports[0]).get("key").await.as_deref(), Some("2"));
    first.terminate().await;
    assert!(!place.path("peer:0").exists() && place.path("file:1").is_file());
}

#[tokio::test]
async fn hosts_origins_and_the_gateway_are_open_unless_restricted() {
    let limits = "--host-whitelist=Store,127.0.0.1 --cors=http://app --enable-grpc-gateway=false";
    for (flags, stranger, origin, gateway) in
        [("", 200, "*", 200), (limits, 421, "http://app", 404)]
    {
        let (place, url) = (Place::new(), free_url());
        let _member = place.serving(&format!("{} {flags}", alone(&url))).await;
        let client = client().build().expect("a client");
        let get = async |name: &str, value: &str| {
            client.get(format!("{url}/version")).header(name, value).send().await.expect("a page")
        };
        assert_eq!(get("host", "store:1").await.status(), 200);
        assert_eq!(get("host", "stranger").await.status(), stranger);
        assert_eq!(
            get("origin", "http://app").await.headers()["access-control-allow-origin"],
            origin
        );
        let range = client.post(format!("{url}/v3/kv/range")).body(r#"{"key":"YQ=="}"#);
        assert_eq!(range.send().await.expect("an answer").status(), gateway);
    }
}

/// Opens an HTTP/2 connection and sends `frames`. Returns all bytes until the member ends it.
async fn until_closed(port: u16, frames: &[u8]) -> Vec<u8> {
    let opening: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    let mut socket = TcpStream::connect(("127.0.0.1", port)).await.expect("a connection");
    socket.write_all(&[opening, frames].concat()).await.expect("send frames");
    let mut bytes = Vec::new();
    timeout(DEADLINE, socket.read_to_end(&mut bytes)).await.expect("an end").expect("no reset");
    bytes
}

#[tokio::test]
async fn streams_and_pings_are_limited() {
    let (place, port) = (Place::new(), free_port());
    let url = url("http", port);
    let flags = "--max-concurrent-streams=1 --grpc-keepalive-min-time=1h \
                 --grpc-keepalive-interval=100ms --grpc-keepalive-timeout=200ms";
    let _member = place.serving(&format!("{} {flags}", alone(&url))).await;
    let has = |bytes: &[u8], part: &[u8]| bytes.windows(part.len()).any(|window| window == part);
    let ping = b"\0\0\x08\x06\0\0\0\0\0abcdefgh";
    let tolerated = until_closed(port, &ping.repeat(3)).await;
    assert!(has(&tolerated, b"\0\x03\0\0\0\x01"), "SETTINGS_MAX_CONCURRENT_STREAMS");
    assert!(has(&tolerated, &ping[..9]), "the member's own ping, which gets no answer");
    assert!(!has(&tolerated, b"too_many_pings"));
    assert!(has(&until_closed(port, &ping.repeat(4)).await, b"too_many_pings"));

    let client = client().build().expect("a client");
    let watch = client.post(format!("{url}/v3/watch")).body(r#"{"create_request":{"key":"YQ=="}}"#);
    let watch = watch.send().await.expect("a watch");
    let range = client.post(format!("{url}/v3/kv/range")).body(r#"{"key":"YQ=="}"#);
    let mut range = Box::pin(range.send());
    assert!(timeout(Duration::from_millis(200), &mut range).await.is_err(), "no stream is free");
    drop(watch);
    assert_eq!(range.await.expect("an answer").status(), 200);
}
