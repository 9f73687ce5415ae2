//! Flags and variables of real deployments, with loopback addresses and free ports.

use std::process::Command;

use etcd_client::{Client, ConnectOptions};
use reqwest::Method;
use tokio::{net::UnixDatagram, time::timeout};

use crate::etcd_command_line::{
    Place,
    member::{READY, alone, free_url},
    process::{DEADLINE, Endpoint, eventually, free_port},
    url, wait_for,
};

const NAMES: [&str; 3] = ["etcd-0", "etcd-1", "etcd-2"];

/// Addresses of three members.
struct Three {
    place: Place,
    ports: [u16; 3],
    peers: [String; 3],
}

impl Three {
    fn new() -> Self {
        Self {
            place: Place::new(),
            ports: NAMES.map(|_| free_port()),
            peers: NAMES.map(|_| free_url()),
        }
    }

    /// Returns a command with the variables that all deployments set.
    fn command(&self, number: usize, flags: &str) -> Command {
        let list = [0, 1, 2].map(|other| format!("{}={}", NAMES[other], self.peers[other]));
        let mut command = self.place.with_flags(flags);
        command
            .env("ETCD_INITIAL_CLUSTER", list.join(","))
            .env("ETCD_INITIAL_CLUSTER_STATE", "new");
        command.env("ETCD_DATA_DIR", self.place.path(&format!("{number}/data")));
        command
    }

    /// Returns a command without any flag.
    fn by_variables(&self, number: usize) -> Command {
        let (mut command, clients) = (self.command(number, ""), url("http", self.ports[number]));
        command.envs([
            ("ETCD_NAME", NAMES[number]),
            ("ETCD_LISTEN_CLIENT_URLS", clients.as_str()),
            ("ETCD_ADVERTISE_CLIENT_URLS", clients.as_str()),
            ("ETCD_LISTEN_PEER_URLS", self.peers[number].as_str()),
            ("ETCD_INITIAL_ADVERTISE_PEER_URLS", self.peers[number].as_str()),
        ]);
        command
    }

    /// Waits for all members, and asserts that a write reaches them. Returns a client of the first.
    async fn replicate(&self, value: &str) -> Client {
        for name in NAMES {
            self.place.logged(name, READY).await;
        }
        Endpoint::new(1, self.ports[0]).put("key", value).await;
        for port in self.ports {
            assert_eq!(Endpoint::new(1, port).get("key").await.as_deref(), Some(value));
        }
        Client::connect([url("http", self.ports[0])], None).await.expect("a client")
    }
}

#[tokio::test]
async fn units_of_debian_become_ready_restart_and_stop() {
    let three = Three::new();
    let manager = UnixDatagram::bind(three.place.path("notify")).expect("a socket");
    let hears = async |expected: &str| {
        let mut bytes = [0; 64];
        let size = timeout(DEADLINE, manager.recv(&mut bytes)).await.expect(expected);
        assert_eq!(bytes[..size.expect("a datagram")].trim_ascii(), expected.as_bytes());
    };
    for round in ["started", "restarted"] {
        let mut members = Vec::new();
        for (number, name) in NAMES.into_iter().enumerate() {
            let mut command = three.by_variables(number);
            command.env("NOTIFY_SOCKET", three.place.path("notify"));
            // From an old environment file.
            command.env("ETCD_ENABLE_V2", "true").env("ETCD_PROXY", "off");
            members.push(three.place.start(name, command));
            hears("READY=1").await;
            three.place.logged(name, "successfully notified init daemon").await;
        }
        let mut client = three.replicate(round).await;
        let first = etcd_client::GetOptions::new().with_revision(2);
        assert_eq!(
            client.get("key", Some(first)).await.expect("a get").kvs()[0].value(),
            b"started"
        );
        for member in members {
            member.terminate().await;
            hears("STOPPING=1").await;
        }
    }
}

#[tokio::test]
async fn variables_of_bitnami_start_a_cluster_with_the_lines_for_its_scripts() {
    let three = Three::new();
    let start = |number: usize| {
        let (mut command, port) = (three.by_variables(number), three.ports[number]);
        let advertised = format!("http://127.0.0.1:{port},http://localhost:{port}");
        command.env("ETCD_ADVERTISE_CLIENT_URLS", advertised);
        command.env("ETCD_LISTEN_METRICS_URLS", free_url()).envs([
            ("ETCD_LOG_LEVEL", "info"),
            ("ETCD_AUTH_TOKEN", "simple"),
            ("ETCD_INITIAL_CLUSTER_TOKEN", "etcd-cluster-k8s"),
            ("ETCD_AUTO_COMPACTION_MODE", "periodic"),
            ("ETCD_AUTO_COMPACTION_RETENTION", "1h"),
            ("ETCD_CLIENT_CERT_AUTH", "false"),
            ("ETCD_CERT_FILE", ""),
            ("ETCD_ON_K8S", "yes"),
            ("ETCD_ROOT_PASSWORD", "sesame"),
            ("ETCD_START_FROM_SNAPSHOT", "no"),
            ("ETCD_DISASTER_RECOVERY", "no"),
            ("ETCD_CLUSTER_DOMAIN", "localhost"),
        ]);
        three.place.start(NAMES[number], command)
    };
    let [_first, _second, mut third] = [0, 1, 2].map(start);
    let mut client = three.replicate("value").await;
    let log =
        three.place.logged(NAMES[2], "established TCP streaming connection with remote peer").await;
    assert!(log.contains("unrecognized environment variable") && !log.contains("sesame"));

    client.user_add("root", "sesame", None).await.expect("a user");
    client.role_add("root").await.expect("a role");
    client.user_grant_role("root", "root").await.expect("a grant");
    client.auth_enable().await.expect("users are on");
    wait_for(&Endpoint::new(1, three.ports[0]), "/livez").await;
    let root = Some(ConnectOptions::new().with_user("root", "sesame"));
    let mut client = Client::connect([url("http", three.ports[0])], root).await.expect("a login");
    let list = client.member_list().await.expect("the members");
    let last = list.members().iter().find(|member| member.peer_urls().contains(&three.peers[2]));
    let id = last.expect("the third member").id();
    eventually("a removal", async || client.member_remove(id).await.ok()).await;
    for is_restart in [false, true] {
        if is_restart {
            third = start(2);
        }
        three
            .place
            .logged(NAMES[2], "the member has been permanently removed from the cluster")
            .await;
        assert!(
            eventually("the end", async || third.0.try_wait().expect("a child")).await.success()
        );
    }
}

#[tokio::test]
async fn flags_of_etcd_operator_start_a_cluster() {
    let three = Three::new();
    let _members = [0, 1, 2].map(|number| {
        let (name, peer, port) = (NAMES[number], &three.peers[number], three.ports[number]);
        let flags = format!(
            "--name={name} --listen-peer-urls={peer} --listen-client-urls=http://127.0.0.1:{port} \
             --initial-advertise-peer-urls={peer} --advertise-client-urls=http://localhost:{port}"
        );
        three.place.start(name, three.command(number, &flags))
    });
    let status = three.replicate("value").await.status().await.expect("a status");
    assert!(status.errors().is_empty(), "{status:?}");
}

#[tokio::test]
async fn flags_of_the_test_tools_of_kubernetes_start_a_member() {
    // The scripts of Kubernetes, and envtest.
    for last in ["--log-level=warn", "--unsafe-no-fsync=true"] {
        let (place, port) = (Place::new(), free_port());
        let clients = url("http", port);
        let flags = format!(
            "--listen-peer-urls=http://localhost:0 --advertise-client-urls {clients} \
             --data-dir data --listen-client-urls {clients} {last}"
        );
        let _member = place.start("log", place.with_flags(&flags));
        let endpoint = Endpoint::new(1, port);
        wait_for(&endpoint, "/health").await;
        endpoint.expect(200, Method::POST, "/v3/kv/put", r#"{"key":"X3Rlc3Q=","value":""}"#).await;
    }
}

#[tokio::test]
async fn experimental_flags_of_older_kubeadm_count_as_their_successors() {
    let place = Place::new();
    let flags = "--experimental-initial-corrupt-check=true \
                 --experimental-watch-progress-notify-interval=5s";
    let _member = place.serving(&format!("{} {flags}", alone(&free_url()))).await;
    let log = place.logged("log", "is now called --watch-progress-notify-interval").await;
    assert!(log.contains("\"watch-progress-notify-interval\":\"5s\""), "{log}");
    assert!(log.contains("\"feature-gates\":\"InitialCorruptCheck=true\""), "{log}");
}
