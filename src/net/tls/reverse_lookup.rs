//! Finds all host names of an address.
//!
//! The C library returns only the first. A host often has several: aliases in the hosts file, or a
//! PTR record for each service of Kubernetes that selects the pod.

use std::{
    ffi::CStr,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    ptr,
    time::Duration,
};

use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE, rdata::RData};
use socket2::SockAddr;
use tokio::{
    fs,
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpStream, UdpSocket},
    task::spawn_blocking,
    time::timeout,
};

/// Size of the longest host name that the system returns (`NI_MAXHOST`).
const MAX_HOST_BYTES: usize = 1025;

/// Number of name servers that the system's resolver uses (`MAXNS`).
const MAX_SERVERS: usize = 3;

const DNS_PORT: u16 = 53;

/// Time for one name server. All of them fit into the time for a handshake.
const SERVER_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum size of an answer over UDP. Servers truncate at 512 bytes, but some proxies do not.
const MAX_DATAGRAM_BYTES: usize = 4096;

/// Returns whether a host name of the address satisfies `is_wanted`, which gets it in lower case.
pub(super) async fn has_name(address: IpAddr, is_wanted: impl Fn(&str) -> bool) -> bool {
    let is_wanted = |name: &String| is_wanted(&name.trim_end_matches('.').to_ascii_lowercase());
    // The system may have other sources than the two below.
    let first = spawn_blocking(move || first_name(address)).await.ok().flatten();
    if first.as_ref().is_some_and(is_wanted) {
        return true;
    }
    // As in Go, an address in the hosts file is not looked up in DNS.
    let listed = names_in_hosts(&read("/etc/hosts").await, address);
    if !listed.is_empty() {
        return listed.iter().any(is_wanted);
    }
    for server in name_servers(&read("/etc/resolv.conf").await) {
        if let Ok(Ok(names)) = timeout(SERVER_TIMEOUT, names_in_dns(server, address)).await {
            return names.iter().any(is_wanted);
        }
    }
    false
}

/// Returns the text of a file of the system; nothing if it is missing.
async fn read(path: &str) -> String {
    String::from_utf8_lossy(&fs::read(path).await.unwrap_or_default()).into_owned()
}

/// Returns the host name that the C library finds. May block for many seconds.
fn first_name(address: IpAddr) -> Option<String> {
    let address = SockAddr::from(SocketAddr::new(address, 0));
    let mut name = [0_u8; MAX_HOST_BYTES];
    let room = libc::socklen_t::try_from(name.len()).ok()?;
    // SAFETY: the address is valid for its length, the buffer for `room` bytes, and a missing
    // buffer for the service has no length.
    let failure = unsafe {
        libc::getnameinfo(
            address.as_ptr().cast(),
            address.len(),
            name.as_mut_ptr().cast(),
            room,
            ptr::null_mut(),
            0,
            libc::NI_NAMEREQD,
        )
    };
    let name = CStr::from_bytes_until_nul(&name).ok().filter(|_| failure == 0)?;
    Some(name.to_str().ok()?.to_owned())
}

fn names_in_hosts(hosts: &str, address: IpAddr) -> Vec<String> {
    let mut names = Vec::new();
    for line in hosts.lines() {
        let mut words = line.split('#').next().unwrap_or_default().split_whitespace();
        let listed = words.next().and_then(|word| word.parse::<IpAddr>().ok());
        if listed.is_some_and(|listed| listed.to_canonical() == address) {
            names.extend(words.map(str::to_owned));
        }
    }
    names
}

fn name_servers(resolv_conf: &str) -> Vec<SocketAddr> {
    let server = |line: &str| {
        let address = line.strip_prefix("nameserver")?.split_whitespace().next()?;
        Some(SocketAddr::new(address.parse().ok()?, DNS_PORT))
    };
    resolv_conf.lines().filter_map(server).take(MAX_SERVERS).collect()
}

/// Asks one name server for the PTR records of an address.
async fn names_in_dns(server: SocketAddr, address: IpAddr) -> io::Result<Vec<String>> {
    let id = rand::random();
    let name = arpa_name(address);
    let mut query = Packet::new_query(id);
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    let name = Name::new_unchecked(&name);
    query.questions.push(Question::new(name, TYPE::PTR.into(), CLASS::IN.into(), false));
    let query = query.build_bytes_vec().map_err(io::Error::other)?;
    let mut answer = ask_over_udp(server, &query).await?;
    if simple_dns::header_buffer::has_flags(&answer, PacketFlag::TRUNCATION).is_ok_and(|it| it) {
        answer = ask_over_tcp(server, &query).await?;
    }
    let answer = Packet::parse(&answer).map_err(io::Error::other)?;
    if answer.id() != id || !matches!(answer.rcode(), RCODE::NoError | RCODE::NameError) {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let names = answer.answers.iter().filter_map(|record| match &record.rdata {
        RData::PTR(name) => Some(name.0.to_string()),
        _ => None,
    });
    Ok(names.collect())
}

async fn ask_over_udp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let any: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(query).await?;
    let mut answer = Vec::with_capacity(MAX_DATAGRAM_BYTES);
    socket.recv_buf(&mut answer).await?;
    Ok(answer)
}

async fn ask_over_tcp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let mut socket = TcpStream::connect(server).await?;
    let length = u16::try_from(query.len()).map_err(io::Error::other)?;
    socket.write_all(&[&length.to_be_bytes(), query].concat()).await?;
    let mut answer = vec![0; socket.read_u16().await?.into()];
    socket.read_exact(&mut answer).await?;
    Ok(answer)
}

/// Returns the name under which DNS has the PTR records of an address.
fn arpa_name(address: IpAddr) -> String {
    let (labels, zone): (Vec<_>, _) = match address {
        IpAddr::V4(address) => (address.octets().iter().map(u8::to_string).collect(), "in-addr"),
        IpAddr::V6(address) => {
            (format!("{:032x}", address.to_bits()).chars().map(String::from).collect(), "ip6")
        }
    };
    let labels: Vec<_> = labels.into_iter().rev().collect();
    format!("{}.{zone}.arpa", labels.join("."))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use simple_dns::{ResourceRecord, rdata::PTR};
    use tokio::net::TcpListener;

    use super::*;

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn all_lines_and_aliases_of_an_address_count(
            names in prop::array::uniform3("[a-z.-]{1,12}"),
            comment in "[^\n]{0,20}",
        ) {
            let [first, alias, later] = &names;
            let hosts = format!(
                "10.0.0.1\t{first} {alias} #{comment}\n10.0.0.11 other\n#10.0.0.1 old\n \
                 ::ffff:10.0.0.1 {later}\n"
            );
            prop_assert_eq!(names_in_hosts(&hosts, [10, 0, 0, 1].into()), names.clone());
            let settings = format!("#{comment}\nsearch {first}\nnameserver\t::1 #{comment}\n");
            prop_assert_eq!(name_servers(&settings), [SocketAddr::from((Ipv6Addr::LOCALHOST, 53))]);
        }
    }

    /// Returns an answer with these names; a truncated one if there are none.
    fn answer(query: &[u8], names: &[&'static str]) -> Vec<u8> {
        let mut packet = Packet::parse(query).expect("a query").into_reply();
        let asked = packet.questions[0].qname.clone();
        assert_eq!(asked.to_string(), "4.3.2.127.in-addr.arpa");
        for name in names {
            let record = RData::PTR(PTR(Name::new_unchecked(name)));
            packet.answers.push(ResourceRecord::new(asked.clone(), CLASS::IN, 1, record));
        }
        if names.is_empty() {
            packet.set_flags(PacketFlag::TRUNCATION);
        }
        packet.build_bytes_vec_compressed().expect("an answer")
    }

    #[tokio::test]
    async fn all_ptr_records_count_also_after_a_truncated_answer() {
        const NAMES: [&str; 2] = ["a.clients.test", "a.peers.test"];
        let tcp = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let server = tcp.local_addr().expect("an address");
        let udp = UdpSocket::bind(server).await.expect("the same port");
        tokio::spawn(async move {
            let mut query = [0; 512];
            for names in [&NAMES[..], &[]] {
                let (length, from) = udp.recv_from(&mut query).await.expect("a query");
                udp.send_to(&answer(&query[..length], names), from).await.expect("sent");
            }
            let (mut socket, _) = tcp.accept().await.expect("a connection");
            let query = &mut query[..socket.read_u16().await.expect("a length").into()];
            socket.read_exact(query).await.expect("a query");
            let whole = answer(query, &NAMES);
            socket.write_u16(whole.len().try_into().expect("short")).await.expect("sent");
            socket.write_all(&whole).await.expect("sent");
        });
        for _ in 0..2 {
            assert_eq!(names_in_dns(server, [127, 2, 3, 4].into()).await.expect("names"), NAMES);
        }
        assert_eq!(arpa_name(Ipv6Addr::LOCALHOST.into()), format!("1{}.ip6.arpa", ".0".repeat(31)));
    }
}
