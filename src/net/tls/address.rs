//! Compares the address of a connecting peer with its certificate, as etcd does (`checkCertSAN` in
//! its `client/pkg/transport/listener_tls.go`).

use std::net::IpAddr;

use tokio::net::lookup_host;

use super::reverse_lookup::has_name;

/// Checks that a peer may connect from this address: its certificate names the address, or a host
/// name of it, or neither addresses nor host names.
///
/// # Errors
/// Returns the reason, as Go words it.
pub(super) async fn check(
    addresses: &[IpAddr],
    dns_names: &[String],
    address: IpAddr,
) -> Result<(), String> {
    if (addresses.is_empty() && dns_names.is_empty()) || addresses.contains(&address) {
        return Ok(());
    }
    if dns_names.is_empty() {
        let valid: Vec<_> = addresses.iter().map(IpAddr::to_string).collect();
        let valid = valid.join(", ");
        return Err(format!("x509: certificate is valid for {valid}, not {address}"));
    }
    // A wildcard has no address, so only the name of the address can match it.
    for name in dns_names.iter().filter(|name| !name.starts_with("*.")) {
        let found = lookup_host((name.as_str(), 0)).await;
        if found.is_ok_and(|mut found| found.any(|found| found.ip().to_canonical() == address)) {
            return Ok(());
        }
    }
    if has_name(address, |name| dns_names.iter().any(|pattern| matches(pattern, name))).await {
        return Ok(());
    }
    Err(format!("tls: {address:?} does not match any of DNSNames {dns_names:?}"))
}

fn matches(pattern: &str, name: &str) -> bool {
    let pattern = pattern.to_ascii_lowercase();
    match pattern.strip_prefix('*') {
        Some(suffix) if suffix.starts_with('.') => name.ends_with(suffix),
        _ => name == pattern,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_certificate_must_name_the_address_or_a_host_name_of_it() {
        let here = IpAddr::from([127, 0, 0, 1]);
        let elsewhere = IpAddr::from([10, 0, 0, 1]);
        assert_eq!(check(&[], &[], here).await, Ok(()));
        assert_eq!(check(&[elsewhere, here], &[], here).await, Ok(()));
        assert_eq!(check(&[elsewhere], &["localhost".to_owned()], here).await, Ok(()));
        let other = check(&[elsewhere], &[], here).await;
        let told = "x509: certificate is valid for 10.0.0.1, not 127.0.0.1";
        assert_eq!(other, Err(told.to_owned()));
    }

    #[test]
    fn a_wildcard_matches_by_its_suffix() {
        assert!(matches("*.Example.com", "a.b.example.com"));
        assert!(!matches("*.example.com", "example.com"));
        assert!(!matches("*example.com", "my-example.com"));
        assert!(matches("Store-1", "store-1"));
    }
}
