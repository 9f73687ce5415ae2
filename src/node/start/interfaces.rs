//! IP addresses of this machine.

use std::{
    fs,
    net::{IpAddr, ToSocketAddrs as _},
};

use nix::{ifaddrs::getifaddrs, net::if_::InterfaceFlags};

use crate::config::{socket_path, split_url};

/// IPv4 routing table; see `proc_pid_net(5)`.
const ROUTES: &str = "/proc/net/route";

/// Returns the address at which other machines most likely reach this one: an address of the
/// interface with the default route, or else of any other interface except loopback. IPv4 is
/// preferred, because a listener on all IPv6 addresses also accepts IPv4.
pub fn main_address(takes_ipv6: bool) -> Option<IpAddr> {
    let default = fs::read_to_string(ROUTES).ok().and_then(|routes| default_interface(&routes));
    choose(addresses(), default.as_deref(), takes_ipv6)
}

/// Returns whether a URL leads to this machine. Blocks while a host name is looked up.
pub fn is_on_this_machine(url: &str) -> bool {
    // Binding a socket would prove nothing: with `ip_nonlocal_bind`, any address succeeds.
    let is_own = |ip: IpAddr| ip.is_loopback() || addresses().iter().any(|(_, own)| *own == ip);
    let resolved = || (split_url(url).0, 0).to_socket_addrs().into_iter().flatten();
    socket_path(url).is_some() || resolved().any(|address| is_own(address.ip()))
}

/// Returns the interface of the default route with the smallest metric.
fn default_interface(routes: &str) -> Option<String> {
    let lines = routes.lines().skip(1).map(|line| line.split_whitespace().collect::<Vec<_>>());
    let defaults = lines.filter_map(|fields| match fields.as_slice() {
        [name, "00000000", _, _, _, _, metric, "00000000", ..] => {
            Some((metric.parse::<u32>().ok()?, (*name).to_owned()))
        }
        _ => None,
    });
    defaults.min().map(|(_, name)| name)
}

fn choose(
    addresses: Vec<(String, IpAddr)>,
    default: Option<&str>,
    takes_ipv6: bool,
) -> Option<IpAddr> {
    let is_usable = |address: &IpAddr| match address {
        IpAddr::V4(address) => !address.is_loopback() && !address.is_link_local(),
        IpAddr::V6(address) => {
            takes_ipv6 && !address.is_loopback() && !address.is_unicast_link_local()
        }
    };
    let usable = addresses.into_iter().filter(|(_, address)| is_usable(address));
    // Picks the first of equal addresses.
    usable
        .min_by_key(|(name, address)| (address.is_ipv6(), Some(name.as_str()) != default))
        .map(|(_, address)| address)
}

/// Returns the addresses of all interfaces that are up, each with the interface's name.
fn addresses() -> Vec<(String, IpAddr)> {
    let interfaces = getifaddrs().into_iter().flatten();
    let up = interfaces.filter(|interface| interface.flags.contains(InterfaceFlags::IFF_UP));
    up.filter_map(|interface| {
        let address = interface.address?;
        let ipv4 = address.as_sockaddr_in().map(|address| IpAddr::from(address.ip()));
        let ipv6 = address.as_sockaddr_in6().map(|address| IpAddr::from(address.ip()));
        Some((interface.interface_name, ipv4.or(ipv6)?))
    })
    .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_is_on_this_machine_if_it_is_local_or_an_interface_has_its_address() {
        for (_, address) in addresses() {
            assert!(is_on_this_machine(&crate::config::http_url(&address.to_string(), 1)));
        }
        for url in ["http://127.0.0.7:1", "https://localhost:2", "unix://peers"] {
            assert!(is_on_this_machine(url), "{url}");
        }
        // RFC 5737 reserves this address for documentation.
        assert!(!is_on_this_machine("http://192.0.2.1:1"));
    }

    #[test]
    fn the_default_route_names_the_interface() {
        let head = "Iface\tDestination\tGateway\tFlags\tRefCnt\tUse\tMetric\tMask\tMTU\n";
        let lines = [
            "docker0\t000011AC\t00000000\t0001\t0\t0\t0\t0000FFFF\t0\t0\t0",
            "wlan0\t00000000\t0100A8C0\t0003\t0\t0\t600\t00000000\t0\t0\t0",
            "eth0\t00000000\t0100A8C0\t0003\t0\t0\t100\t00000000\t0\t0\t0",
        ];
        let routes = format!("{head}{}\n", lines.join("\n"));
        assert_eq!(default_interface(&routes).as_deref(), Some("eth0"));
        assert_eq!(default_interface(&format!("{head}{}\n", lines[0])), None);
        assert_eq!(default_interface(""), None);
    }

    #[test]
    fn other_machines_reach_neither_loopback_nor_link_local_addresses() {
        let all = |list: &[(&str, &str)]| -> Vec<(String, IpAddr)> {
            let entry = |(name, address): &(&str, &str)| {
                ((*name).to_owned(), address.parse().expect("an address"))
            };
            list.iter().map(entry).collect()
        };
        let list = all(&[
            ("lo", "127.0.0.1"),
            ("eth1", "169.254.1.1"),
            ("docker0", "172.17.0.1"),
            ("eth0", "fe80::1"),
            ("eth0", "2001:db8::1"),
            ("eth0", "10.0.0.5"),
        ]);
        let chosen = |default, ipv6| choose(list.clone(), default, ipv6).map(|a| a.to_string());
        assert_eq!(chosen(Some("eth0"), true).as_deref(), Some("10.0.0.5"));
        assert_eq!(chosen(None, false).as_deref(), Some("172.17.0.1"));
        let only_ipv6 = list[3..5].to_vec();
        assert_eq!(choose(only_ipv6.clone(), None, false), None);
        assert_eq!(
            choose(only_ipv6, None, true).map(|a| a.to_string()).as_deref(),
            Some("2001:db8::1")
        );
    }

    #[test]
    fn this_machine_has_a_loopback_address() {
        assert!(addresses().iter().any(|(_, address)| address.is_loopback()));
    }
}
