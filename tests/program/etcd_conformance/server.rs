//! Servers that the suite runs against: running ones from the environment, or its own.

use std::{
    env,
    sync::{Arc, Weak},
};

use metastore_harness::testing::skipped;
use tempfile::TempDir;
use tokio::sync::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::{
    client::{Client, eventually},
    deviations::{self, Feature, Release},
    process::Process,
    requests::one,
    wire::{Member, MemberAddRequest, MemberListRequest, MemberPromoteRequest},
};

/// Returns the endpoints from the environment variables.
fn given() -> Vec<String> {
    let list = env::var("ETCD_ENDPOINTS").or_else(|_| env::var("ETCD_ENDPOINT"));
    let list = list.unwrap_or_default();
    list.split(',').map(|url| url.trim().to_owned()).filter(|url| !url.is_empty()).collect()
}

/// Returns the release if the server is etcd, or `None` for the server under test.
async fn release_of(client: &Client) -> Option<Release> {
    let said = env::var("ETCD_IS").ok().map(|kind| kind.trim_start_matches("etcd-").to_owned());
    let version = match said {
        Some(version) => version,
        None => Some(client.status().await.version).filter(|version| {
            // The server under test reports a later version than these.
            let is_older = version.starts_with("3.4.") || version.starts_with("3.5.");
            is_older || (given().is_empty() && env::var_os("ETCD_PROGRAM").is_some())
        })?,
    };
    let mut numbers = version.split('.').map(|number| number.parse().ok());
    Some((numbers.next()??, numbers.next()??))
}

/// Lock on the given servers that a test holds while it runs.
enum Hold {
    Together { _guard: RwLockReadGuard<'static, ()> },
    Alone { _guard: RwLockWriteGuard<'static, ()> },
}

/// Serialises the tests that would disturb each other on a given server.
static GIVEN: RwLock<()> = RwLock::const_new(());

/// Server with a single member, as one test uses it.
pub struct Server {
    /// Connection of this test alone.
    pub client: Client,
    release: Option<Release>,
    started: Option<Arc<Process>>,
    _hold: Option<Hold>,
}

impl Server {
    /// Returns a server that other tests use concurrently. The test must use keys of its own, and
    /// revisions advance unexpectedly.
    pub async fn shared() -> Self {
        // The server is dropped with the last test that uses it. A later test starts another.
        static SHARED: Mutex<Weak<Process>> = Mutex::const_new(Weak::new());
        if let [url, ..] = given().as_slice() {
            let hold = Hold::Together { _guard: GIVEN.read().await };
            return Self::at(url, None, Some(hold)).await;
        }
        let mut shared = SHARED.lock().await;
        if let Some(process) = shared.upgrade() {
            return Self::at(&process.url(), Some(Arc::clone(&process)), None).await;
        }
        let server = Self::start(&[]).await;
        *shared = server.started.as_ref().map_or_else(Weak::new, Arc::downgrade);
        server
    }

    /// Returns a server that no other test uses at the same time. The server may contain data.
    pub async fn alone() -> Self {
        if let [url, ..] = given().as_slice() {
            let hold = Hold::Alone { _guard: GIVEN.write().await };
            return Self::at(url, None, Some(hold)).await;
        }
        Self::start(&[]).await
    }

    /// Starts a new, empty server with these options. Returns `None`, and reports the test as
    /// skipped, if the environment names servers.
    pub async fn fresh(statement: &str, options: &[(&str, &str)]) -> Option<Self> {
        if given().is_empty() {
            return Some(Self::start(options).await);
        }
        skipped(statement, "needs a server of its own, with no data and its own options");
        None
    }

    async fn start(options: &[(&str, &str)]) -> Self {
        let dir = Arc::new(TempDir::with_prefix("statements-").expect("a temporary directory"));
        let mut process = Process::new(1, &dir, options);
        process.found(&[process.founder()]);
        process.spawn();
        process.wait_ready().await;
        Self::at(&process.url(), Some(Arc::new(process)), None).await
    }

    async fn at(url: &str, started: Option<Arc<Process>>, hold: Option<Hold>) -> Self {
        let client = Client::new(url);
        let release = release_of(&client).await;
        Self { client, release, started, _hold: hold }
    }

    /// Returns whether the server is etcd of this release or a later one.
    pub fn is_etcd_since(&self, release: Release) -> bool {
        self.release.is_some_and(|own| own >= release)
    }

    /// Returns whether the server has a feature that some releases of etcd lack.
    pub fn has(&self, feature: Feature) -> bool {
        deviations::has(self.release, feature)
    }
}

/// Cluster of several members, with a connection to each.
pub struct Cluster {
    clients: Vec<Client>,
    release: Option<Release>,
    // Empty if the environment names the cluster.
    processes: Vec<Process>,
    dir: Arc<TempDir>,
    _hold: Option<Hold>,
}

impl Cluster {
    /// Returns a cluster of three members, given or new, that no other test uses at the same time.
    /// Returns `None`, and reports the test as skipped, if the environment names fewer than three.
    pub async fn of_three(statement: &str) -> Option<Self> {
        let urls = given();
        if urls.is_empty() {
            return Some(Self::start(3).await);
        }
        if urls.len() < 3 {
            skipped(statement, "needs three members: name them in ETCD_ENDPOINTS");
            return None;
        }
        let hold = Hold::Alone { _guard: GIVEN.write().await };
        let clients: Vec<Client> = urls.iter().map(|url| Client::new(url)).collect();
        let release = release_of(&clients[0]).await;
        let dir = Arc::new(TempDir::with_prefix("statements-").expect("a temporary directory"));
        Some(Self { clients, release, processes: Vec::new(), dir, _hold: Some(hold) })
    }

    /// Starts a new cluster whose members the test may stop and add. Returns `None`, and reports
    /// the test as skipped, if the environment names servers.
    pub async fn own(statement: &str, size: u64) -> Option<Self> {
        if given().is_empty() {
            return Some(Self::start(size).await);
        }
        skipped(statement, "needs members that it can stop and add");
        None
    }

    async fn start(size: u64) -> Self {
        let dir = Arc::new(TempDir::with_prefix("statements-").expect("a temporary directory"));
        let mut processes: Vec<Process> =
            (1..=size).map(|id| Process::new(id, &dir, &[])).collect();
        let founders: Vec<_> = processes.iter().map(Process::founder).collect();
        for process in &mut processes {
            process.found(&founders);
            process.spawn();
        }
        for process in &mut processes {
            process.wait_ready().await;
        }
        let clients: Vec<Client> =
            processes.iter().map(|process| Client::new(&process.url())).collect();
        let release = release_of(&clients[0]).await;
        Self { clients, release, processes, dir, _hold: None }
    }

    /// Returns a connection to each member.
    pub fn clients(&self) -> &[Client] {
        &self.clients
    }

    /// Returns whether the servers have a feature that some releases of etcd lack.
    pub fn has(&self, feature: Feature) -> bool {
        deviations::has(self.release, feature)
    }

    /// Waits until all members agree on a leader. Returns the index of the leader.
    pub async fn leader(&self) -> usize {
        eventually("one leader whom every member follows", async || {
            let mut views = Vec::new();
            for client in &self.clients {
                let status = client.try_status().await.ok()?;
                views.push((status.leader, status.header?.member_id));
            }
            let leader = views.first()?.0;
            let agreed = leader != 0 && views.iter().all(|view| view.0 == leader);
            views.iter().position(|view| agreed && view.1 == leader)
        })
        .await
    }

    /// Kills a member's process.
    pub fn kill(&mut self, index: usize) {
        self.processes[index].kill();
    }

    /// Restarts a killed member, and does not wait for it.
    pub fn restart(&mut self, index: usize) {
        self.processes[index].spawn();
    }

    /// Waits until a member serves linearizable reads.
    pub async fn wait_ready(&mut self, index: usize) {
        self.processes[index].wait_ready().await;
    }

    /// Adds a learner through the API, starts it, and waits until it has caught up. Returns the
    /// member and a connection to it.
    pub async fn add_learner(&mut self) -> (Member, Client) {
        let id = self.processes.len() as u64 + 1;
        let mut process = Process::new(id, &self.dir, &[]);
        let request = MemberAddRequest { peer_ur_ls: vec![process.peer_url()], is_learner: true };
        let added = self.clients[0].cluster().member_add(request).await;
        let member = added.expect("a learner is added").into_inner().member.expect("the member");
        let mut members: Vec<_> = self.processes.iter().map(Process::founder).collect();
        members.push(process.founder());
        if self.release.is_none() {
            assert_eq!(member.id, id, "the next id that was never used");
        }
        process.join(&members);
        process.spawn();
        let client = Client::new(&process.url());
        self.processes.push(process);
        eventually("a learner that has caught up", async || {
            let request = super::wire::RangeRequest { serializable: true, ..one("s") };
            let here = client.try_range(request).await.ok()?.header?.revision;
            let there = self.clients[0].try_range(one("s")).await.ok()?.header?.revision;
            (here == there).then_some(())
        })
        .await;
        (member, client)
    }

    /// Sends one request to promote a learner to voter.
    pub async fn promote(&self, id: u64) -> Result<(), tonic::Status> {
        self.clients[0].cluster().member_promote(MemberPromoteRequest { id }).await.map(drop)
    }

    /// Returns the member list of the first member.
    pub async fn members(&self) -> Vec<Member> {
        let request = MemberListRequest { linearizable: true };
        let answer = self.clients[0].cluster().member_list(request).await;
        answer.expect("members are listed").into_inner().members
    }
}
