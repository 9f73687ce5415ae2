//! Members that run in the test's own process, so that a test can use their handle, and seeded bugs
//! show.

// Each test binary uses its own part of this module.
#![allow(dead_code)]

use std::time::Duration;

use metastore::{
    api,
    config::{
        Addresses, AutoCompaction, ClusterEntry, Config, LogFormat, Tls, TokenKind, Users, Web,
        http_url,
    },
    metrics::Metrics,
    net::listener,
    node::{Handle, Node},
};
pub use metastore_harness::testing::free_port;
use reqwest::{Client, Method};
use serde_json::Value;
use slog::{Discard, Logger, o};
use tempfile::TempDir;
use tokio::runtime;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint};

/// Time limit for each wait in these tests.
pub const PATIENCE: Duration = Duration::from_secs(10);

/// Cluster of one member.
pub struct Member {
    pub handle: Handle,
    pub url: String,
    pub http: Client,
    pub channel: Channel,
    stop: CancellationToken,
    node: Node,
    _dir: TempDir,
}

/// Returns the configuration of a member of this cluster.
pub fn config(id: u64, cluster: &[ClusterEntry], dir: &TempDir) -> Config {
    Config {
        id,
        cluster: cluster.to_vec(),
        directory_id: None,
        join: false,
        force_new_cluster: false,
        healing: None,
        follow: None,
        backup: None,
        leader_priority: 1,
        etcd_member: None,
        host: "127.0.0.1".to_owned(),
        port: 1,
        data_dir: dir.path().to_owned(),
        snapshot_count: 10_000,
        snapshot_catchup_entries: None,
        snapshot_send_rate: 0,
        heartbeat_interval: Duration::from_millis(50),
        election_timeout: Duration::from_millis(500),
        request_timeout: Duration::from_secs(5),
        memory: metastore::config::Memory::derived(),
        max_request_bytes: 1 << 20,
        max_response_bytes: 256 << 20,
        auto_compaction: AutoCompaction::Off,
        quota_backend_bytes: 0,
        corruption_check_interval: Duration::ZERO,
        watch_progress_notify_interval: Duration::from_secs(600),
        advertise_client_url: "http://127.0.0.1:1".to_owned(),
        log_format: LogFormat::Text,
        log_level: slog::Level::Info,
        addresses: Addresses::default(),
        web: Web {
            origins: Vec::new(),
            max_txn_ops: 128,
            is_etcd: false,
            slow_request: Duration::ZERO,
        },
        users: Users {
            tokens: TokenKind::Simple,
            token_ttl: Duration::from_secs(300),
            bcrypt_cost: 4,
        },
        tls: Tls::default(),
    }
}

impl Member {
    pub async fn start() -> Self {
        Self::start_with(|_, _| {}).await
    }

    /// Starts a member with other settings, and waits until it is ready.
    pub async fn start_with(adjust: impl FnOnce(&mut Config, &mut api::Limits)) -> Self {
        let member = Self::spawn(adjust).await;
        member.until(async || member.handle.is_ready().await.is_ok()).await;
        member
    }

    /// Starts a member with other settings.
    pub async fn spawn(adjust: impl FnOnce(&mut Config, &mut api::Limits)) -> Self {
        let dir = TempDir::with_prefix("metastore-test-").expect("make a temporary directory");
        let cluster = [ClusterEntry { id: 1, url: http_url("127.0.0.1", free_port()) }];
        let mut config = config(1, &cluster, &dir);
        let mut limits = api::Limits::new(1 << 20);
        adjust(&mut config, &mut limits);
        limits.access = api::Access::new(&config, "127.0.0.1");
        limits.authentication = api::Authentication::new(&config.users).expect("usable keys");
        let metrics = Metrics::new();
        let logger = Logger::root(Discard, o!());
        let node =
            Node::start(config, &runtime::Handle::current(), metrics.clone(), logger.clone()).await;
        let node = node.expect("a node that starts");
        let api = api::Api::new(node.handle(), limits, metrics, logger.clone());
        let socket = listener::bind("127.0.0.1", 0, "--port").expect("a free port");
        let url = format!("http://{}", socket.local_addr().expect("it is bound"));
        let stop = CancellationToken::new();
        let (places, timeouts) =
            (listener::ConnectionLimits::allowed().clients, listener::Timeouts::default());
        let serving = listener::serve(socket, api, places, timeouts, stop.clone(), logger);
        drop(serving.expect("a listener"));
        let endpoint = Endpoint::from_shared(url.clone()).expect("a URL");
        Self {
            handle: node.handle(),
            url,
            http: Client::builder().no_proxy().timeout(PATIENCE).build().expect("a client"),
            channel: endpoint.connect().await.expect("a connection"),
            stop,
            node,
            _dir: dir,
        }
    }

    pub async fn until(&self, mut condition: impl AsyncFnMut() -> bool) {
        let met = async {
            while !condition().await {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(PATIENCE, met).await.expect("in time");
    }

    pub async fn ask(&self, method: Method, path: &str, body: &str) -> (u16, String) {
        let request = self.http.request(method, format!("{}{path}", self.url));
        let answer = request.body(body.to_owned()).send().await.expect("an answer");
        (answer.status().as_u16(), answer.text().await.expect("a whole answer"))
    }

    pub async fn get_json(&self, path: &str) -> (u16, Value) {
        let (status, body) = self.ask(Method::GET, path, "").await;
        (status, serde_json::from_str(&body).expect("JSON"))
    }

    pub async fn stop(self) {
        self.stop.cancel();
        self.node.shutdown().await;
    }
}
