//! Private network with fault injection: a network namespace for each member and one for the
//! clients, a bridge between them, and packet filters that drop packets.
//!
//! The namespaces have no names. They exist as long as this process holds them or a process runs in
//! them, so nothing of them remains, however this process ends. Their addresses exist nowhere else.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    fs::File,
    io::{self, Write as _},
    net::{IpAddr, Ipv4Addr},
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::process::CommandExt,
    },
    process::{Command, Stdio},
    sync::Arc,
    thread,
};

use nix::sched::{CloneFlags, setns, unshare};

use crate::{Failure, Result, process::Place, report::During};

/// Host number of the clients. Members have their IDs as host numbers.
pub const CLIENTS: u64 = 0;

/// Peer port of every member; the members differ by address.
pub const PEER_PORT: u16 = 2379;

/// Client port of every member; see [`PEER_PORT`].
pub const CLIENT_PORT: u16 = 2380;

/// First port of the delaying proxies, at the clients' address.
const FIRST_PROXY_PORT: u16 = 7000;

/// Maximum number of members, which keeps ports and addresses unique.
const MAX_MEMBERS: u64 = 9;

/// Network faults. Links are directed pairs of sender and receiver.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Broken {
    /// Links on which no packet arrives.
    pub cut: BTreeSet<(u64, u64)>,
    /// Links that lose packets, with the loss in percent.
    pub lossy: BTreeMap<(u64, u64), u64>,
    /// Links between members whose connections go through a proxy, which listens at [`proxy_port`].
    pub slow: BTreeSet<(u64, u64)>,
}

impl Broken {
    /// Cuts the links between two hosts in both directions.
    pub fn part(&mut self, one: u64, other: u64) {
        self.cut.extend([(one, other), (other, one)]);
    }

    /// Returns the packet filter rules of a host. They replace all previous rules.
    fn rules(&self, host: u64) -> String {
        let (mut input, mut redirect, mut reset) = (String::new(), String::new(), String::new());
        for (from, to) in self.cut.iter().filter(|(_, to)| *to == host) {
            let _ = (to, writeln!(input, "    ip saddr {} drop", address(*from)));
        }
        for ((from, _), percent) in self.lossy.iter().filter(|((_, to), _)| *to == host) {
            let from = address(*from);
            let _ = writeln!(input, "    ip saddr {from} numgen random mod 100 < {percent} drop");
        }
        for (from, to) in self.slow.iter().filter(|(from, _)| *from == host) {
            let peer = format!("ip daddr {} tcp dport {PEER_PORT}", address(*to));
            let proxy = format!("{}:{}", address(CLIENTS), proxy_port(*from, *to));
            let _ = writeln!(redirect, "    {peer} dnat to {proxy}");
            // Connections opened earlier are not redirected. A reset makes their clients reconnect.
            let _ = writeln!(reset, "    {peer} reject with tcp reset");
        }
        format!(
            "flush ruleset\ntable ip faults {{\n  \
             chain arriving {{\n    type filter hook input priority 0\n{input}  }}\n  \
             chain redirected {{\n    type nat hook output priority -100\n{redirect}  }}\n  \
             chain refused {{\n    type filter hook output priority 0\n{reset}  }}\n}}\n"
        )
    }
}

/// Returns the address of a member, or of the clients.
pub fn address(host: u64) -> Ipv4Addr {
    let last = if host == CLIENTS { 200 } else { host as u8 };
    Ipv4Addr::new(10, 77, 0, last)
}

/// Returns the port of a slow link's proxy, at the clients' address.
pub fn proxy_port(from: u64, to: u64) -> u16 {
    FIRST_PROXY_PORT + (from * 10 + to) as u16
}

/// Namespaces of the hosts, and the bridge that connects them.
#[derive(Debug)]
pub struct Network {
    /// Namespace of the clients, then those of members 1, 2 and so on.
    hosts: Vec<Arc<OwnedFd>>,
    /// Namespace that contains the bridge.
    _bridge: OwnedFd,
}

impl Network {
    /// Creates a network without faults, with this number of members and the clients.
    ///
    /// # Errors
    /// [`Failure::NotRun`] when this machine cannot create it.
    pub fn new(members: u64) -> Result<Self> {
        if members == 0 || members > MAX_MEMBERS {
            return Err(Failure::failed(format!("give 1 to {MAX_MEMBERS} members, not {members}")));
        }
        let bridge = namespace()?;
        let hosts: Vec<Arc<OwnedFd>> =
            (0..=members).map(|_| namespace().map(Arc::new)).collect::<Result<_>>()?;
        let mut ports = "link add br0 type bridge\nlink set br0 up\n".to_owned();
        for (host, namespace) in hosts.iter().enumerate() {
            let file = format!("/proc/{}/fd/{}", std::process::id(), namespace.as_raw_fd());
            let _ = writeln!(ports, "link add port{host} type veth peer name eth0 netns {file}");
            let _ = writeln!(ports, "link set port{host} master br0 up");
        }
        run_in(&bridge, "ip", &["-batch", "-"], &ports).map_err(missing)?;
        for (host, namespace) in (0..).zip(&hosts) {
            let address = address(host);
            let up = format!("addr add {address}/24 dev eth0\nlink set eth0 up\nlink set lo up\n");
            run_in(namespace, "ip", &["-batch", "-"], &up).map_err(missing)?;
        }
        let network = Self { hosts, _bridge: bridge };
        network.check_filters().map_err(missing)?;
        network.set(&Broken::default())?;
        Ok(network)
    }

    /// Checks that this machine supports every kind of rule, before the job depends on it.
    fn check_filters(&self) -> Result<()> {
        let mut all = Broken { slow: [(1, CLIENTS)].into(), ..Broken::default() };
        all.cut.insert((1, 1));
        all.lossy.insert((1, 1), 1);
        self.set_host(1, &all)
    }

    /// Returns where a member runs.
    ///
    /// # Errors
    /// When the network has no such member.
    pub fn place(&self, member: u64) -> Result<Place> {
        let namespace = self.host(member)?;
        Ok(Place {
            host: IpAddr::V4(address(member)),
            peer_port: PEER_PORT,
            client_port: CLIENT_PORT,
            namespace: Some(Arc::clone(namespace)),
        })
    }

    /// Returns the namespace of the clients.
    pub fn clients(&self) -> &Arc<OwnedFd> {
        &self.hosts[0]
    }

    fn host(&self, host: u64) -> Result<&Arc<OwnedFd>> {
        let found = usize::try_from(host).ok().and_then(|host| self.hosts.get(host));
        found.ok_or_else(|| Failure::failed(format!("there is no host {host} in the network")))
    }

    /// Sets the network faults, which replace the previous ones.
    ///
    /// # Errors
    /// When the packet filters cannot be set.
    pub fn set(&self, broken: &Broken) -> Result<()> {
        (0..self.hosts.len() as u64).try_for_each(|host| self.set_host(host, broken))
    }

    fn set_host(&self, host: u64, broken: &Broken) -> Result<()> {
        run_in(self.host(host)?, "nft", &["-f", "-"], &broken.rules(host))
    }
}

/// Converts a failure during the setup to `NotRun`: something is missing on this machine. A syntax
/// error remains a failure, because it is a bug of this crate.
fn missing(failure: Failure) -> Failure {
    match failure {
        Failure::Failed(why) if !why.contains("syntax error") => Failure::NotRun(why),
        other => other,
    }
}

/// Creates a network namespace without a name.
fn namespace() -> Result<OwnedFd> {
    // A short-lived thread creates and enters the namespace; the open file keeps it alive.
    let make = || -> io::Result<OwnedFd> {
        unshare(CloneFlags::CLONE_NEWNET)?;
        Ok(File::open("/proc/thread-self/ns/net")?.into())
    };
    let made = thread::spawn(make).join().map_err(|_| Failure::failed("a thread panicked"))?;
    made.map_err(|error| {
        Failure::not_run(format!(
            "network namespaces cannot be made here ({error}); run it as root"
        ))
    })
}

/// Runs a program in a namespace with this input, and waits until it ends.
fn run_in(namespace: &OwnedFd, program: &str, arguments: &[&str], input: &str) -> Result<()> {
    let namespace = namespace.as_raw_fd();
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let enter = move || {
        // SAFETY: the namespace is borrowed until the child has ended.
        let namespace = unsafe { std::os::fd::BorrowedFd::borrow_raw(namespace) };
        Ok(setns(namespace, CloneFlags::CLONE_NEWNET)?)
    };
    // SAFETY: between fork and exec only a system call is made.
    unsafe { command.pre_exec(enter) };
    let mut child = command.spawn().during(format_args!("run {program}"))?;
    if let Some(mut stdin) = child.stdin.take() {
        // A program that stops reading reports the reason when it exits.
        let _ = stdin.write_all(input.as_bytes());
    }
    let output = child.wait_with_output().during(format_args!("wait for {program}"))?;
    if output.status.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&output.stderr);
    Err(Failure::failed(format!("{program} failed: {}; it was told:\n{input}", said.trim())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cut_links_drop_packets_only_at_the_receiver() {
        let mut broken = Broken::default();
        broken.cut.insert((1, 2));
        assert!(broken.rules(2).contains("ip saddr 10.77.0.1 drop"));
        for host in [CLIENTS, 1, 3] {
            assert_eq!(broken.rules(host), Broken::default().rules(host));
        }
        broken.part(3, 1);
        assert!(broken.rules(1).contains("ip saddr 10.77.0.3 drop"));
        assert!(broken.rules(3).contains("ip saddr 10.77.0.1 drop"));
    }

    #[test]
    fn loss_and_delay_produce_packet_filter_rules() {
        let mut broken = Broken::default();
        broken.lossy.insert((CLIENTS, 1), 30);
        broken.slow.insert((2, 3));
        let lossy = broken.rules(1);
        assert!(lossy.contains("ip saddr 10.77.0.200 numgen random mod 100 < 30 drop"), "{lossy}");
        let slow = broken.rules(2);
        assert!(
            slow.contains("ip daddr 10.77.0.3 tcp dport 2379 dnat to 10.77.0.200:7023"),
            "{slow}"
        );
        assert!(slow.contains("ip daddr 10.77.0.3 tcp dport 2379 reject with tcp reset"), "{slow}");
    }
}
