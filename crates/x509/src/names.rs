//! Subject alternative names, and the constraints that an authority puts on them (RFC 5280,
//! sections 4.2.1.6 and 4.2.1.10).

use std::net::IpAddr;

use x509_parser::extensions::{self, GeneralName, GeneralSubtree};

use crate::Refusal;

/// Subject alternative names of a certificate.
#[derive(Debug, Clone, Default)]
pub(crate) struct Names {
    pub(crate) hosts: Vec<String>,
    /// As they are written: for constraints, an IPv4-mapped address is one of IPv6, as in Go.
    pub(crate) addresses: Vec<IpAddr>,
    mailboxes: Vec<String>,
    uris: Vec<String>,
}

impl Names {
    pub(crate) fn new(listed: &[GeneralName<'_>]) -> Result<Self, Refusal> {
        let malformed = || Refusal::malformed("invalid subject alternative name");
        let mut names = Self::default();
        for name in listed {
            match name {
                GeneralName::DNSName(host) => names.hosts.push((*host).to_owned()),
                GeneralName::RFC822Name(mailbox) => names.mailboxes.push((*mailbox).to_owned()),
                GeneralName::URI(uri) => names.uris.push((*uri).to_owned()),
                GeneralName::IPAddress(bytes) => {
                    names.addresses.push(address(bytes).ok_or_else(malformed)?);
                }
                GeneralName::Invalid(..) => return Err(malformed()),
                _ => {}
            }
        }
        Ok(names)
    }

    /// Returns whether one of the names stands for this host name or address. A wildcard stands for
    /// one label, and for itself.
    pub(crate) fn cover(&self, host: &str) -> bool {
        let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
        if let Ok(address) = bare.parse::<IpAddr>() {
            return self.addresses.iter().any(|own| own.to_canonical() == address.to_canonical());
        }
        let relative = host.strip_suffix('.').unwrap_or(host);
        let covers = |name: &String| match (name.strip_prefix("*."), relative.split_once('.')) {
            (Some(domain), Some((label, parent))) => {
                !label.is_empty() && parent.eq_ignore_ascii_case(domain)
            }
            _ => name.eq_ignore_ascii_case(relative) || name.eq_ignore_ascii_case(host),
        };
        !relative.is_empty() && self.hosts.iter().any(covers)
    }
}

/// Limits on the names of all certificates below an authority.
#[derive(Debug, Clone)]
pub(crate) struct NameConstraints {
    permitted: Subtrees,
    excluded: Subtrees,
    /// Whether it also limits names that are not checked, such as directory names.
    pub(crate) has_other_forms: bool,
}

#[derive(Debug, Clone, Default)]
struct Subtrees {
    hosts: Vec<String>,
    /// Address and mask of each network.
    networks: Vec<(IpAddr, IpAddr)>,
    mailboxes: Vec<String>,
    uri_hosts: Vec<String>,
    has_other_forms: bool,
}

impl Subtrees {
    fn new(listed: Option<&[GeneralSubtree<'_>]>) -> Result<Self, Refusal> {
        let malformed = || Refusal::malformed("invalid name constraint");
        let mut subtrees = Self::default();
        for subtree in listed.unwrap_or_default() {
            match &subtree.base {
                GeneralName::DNSName(domain) => subtrees.hosts.push((*domain).to_owned()),
                GeneralName::RFC822Name(name) => subtrees.mailboxes.push((*name).to_owned()),
                GeneralName::URI(domain) => subtrees.uri_hosts.push((*domain).to_owned()),
                GeneralName::IPAddress(bytes) => {
                    let (network, mask) = bytes.split_at(bytes.len() / 2);
                    let network = address(network).zip(address(mask));
                    subtrees.networks.push(network.ok_or_else(malformed)?);
                }
                GeneralName::Invalid(..) => return Err(malformed()),
                _ => subtrees.has_other_forms = true,
            }
        }
        Ok(subtrees)
    }
}

impl NameConstraints {
    pub(crate) fn new(parsed: &extensions::NameConstraints<'_>) -> Result<Self, Refusal> {
        if parsed.permitted_subtrees.is_none() && parsed.excluded_subtrees.is_none() {
            return Err(Refusal::malformed("empty name constraints"));
        }
        let permitted = Subtrees::new(parsed.permitted_subtrees.as_deref())?;
        let excluded = Subtrees::new(parsed.excluded_subtrees.as_deref())?;
        let has_other_forms = permitted.has_other_forms || excluded.has_other_forms;
        Ok(Self { permitted, excluded, has_other_forms })
    }

    /// Returns a name that these constraints forbid, if there is one.
    pub(crate) fn forbidden(&self, names: &Names) -> Option<String> {
        let host = names.hosts.iter().find(|host| !self.allow_host(host));
        let mailbox = names.mailboxes.iter().find(|mailbox| !self.allow_mailbox(mailbox));
        let uri = names.uris.iter().find(|uri| !self.allow_uri(uri));
        let address = names.addresses.iter().find(|address| !self.allow_address(**address));
        host.or(mailbox).or(uri).cloned().or_else(|| address.map(IpAddr::to_string))
    }

    /// Returns whether a name of one form is allowed. A form without permitted subtrees is free.
    fn allow<T>(&self, form: impl Fn(&Subtrees) -> &Vec<T>, contains: impl Fn(&T) -> bool) -> bool {
        let permitted = form(&self.permitted);
        (permitted.is_empty() || permitted.iter().any(&contains))
            && !form(&self.excluded).iter().any(&contains)
    }

    fn allow_host(&self, host: &str) -> bool {
        // A wildcard also stands for an excluded host beside which it is permitted.
        let covers_excluded = host.strip_prefix("*.").is_some_and(|domain| {
            let mut parents = self.excluded.hosts.iter().filter_map(|it| it.split_once('.'));
            parents.any(|(_, parent)| parent.eq_ignore_ascii_case(domain))
        });
        is_domain(host)
            && !covers_excluded
            && self.allow(|subtrees| &subtrees.hosts, |domain| is_in_domain(host, domain))
    }

    fn allow_address(&self, address: IpAddr) -> bool {
        self.allow(|subtrees| &subtrees.networks, |network| is_in_network(address, *network))
    }

    fn allow_mailbox(&self, mailbox: &str) -> bool {
        let Some((user, host)) = mailbox.rsplit_once('@') else { return false };
        let contains = |subtree: &String| match subtree.rsplit_once('@') {
            Some((one_user, one_host)) => one_user == user && one_host.eq_ignore_ascii_case(host),
            None => is_in_domain(host, subtree),
        };
        // A quoted user would differ from the excluded one that it stands for.
        let is_plain = !user.contains(['"', '\\']);
        is_plain && is_domain(host) && self.allow(|subtrees| &subtrees.mailboxes, contains)
    }

    fn allow_uri(&self, uri: &str) -> bool {
        uri_host(uri).is_some_and(|host| {
            self.allow(|subtrees| &subtrees.uri_hosts, |domain| is_in_domain(host, domain))
        })
    }
}

/// Returns whether a name can be compared with constraints. With a final dot, for example, it would
/// be outside of every excluded domain.
fn is_domain(name: &str) -> bool {
    name.split('.').all(|label| !label.is_empty() && label.bytes().all(|it| it.is_ascii_graphic()))
}

/// Returns whether a host is in a domain. With a leading dot, the domain does not contain itself.
fn is_in_domain(host: &str, domain: &str) -> bool {
    let host = host.to_ascii_lowercase();
    host.strip_suffix(&domain.to_ascii_lowercase()).is_some_and(|rest| {
        rest.is_empty() || rest.ends_with('.') || domain.is_empty() || domain.starts_with('.')
    })
}

fn is_in_network(address: IpAddr, (network, mask): (IpAddr, IpAddr)) -> bool {
    match (address, network, mask) {
        (IpAddr::V4(address), IpAddr::V4(network), IpAddr::V4(mask)) => {
            address & mask == network & mask
        }
        (IpAddr::V6(address), IpAddr::V6(network), IpAddr::V6(mask)) => {
            address & mask == network & mask
        }
        _ => false,
    }
}

/// Returns the host name in a URI; `None` if it has none, or an address.
fn uri_host(uri: &str) -> Option<&str> {
    let authority = uri.split_once("://")?.1.split(['/', '?', '#']).next()?;
    let host = authority.rsplit('@').next()?.split(':').next()?;
    let is_name = is_domain(host) && !host.contains(['[', '%']) && host.parse::<IpAddr>().is_err();
    is_name.then_some(host)
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    let four = <[u8; 4]>::try_from(bytes).map(IpAddr::from).ok();
    four.or_else(|| <[u8; 16]>::try_from(bytes).map(IpAddr::from).ok())
}
