//! Finds a path from a presented certificate to a trusted one, and decides whether it is valid.

use rustls::{CertificateError, Error, pki_types::UnixTime};

use crate::{Certificate, Chain, Refusal, Usage, certificate::Role, key::check_signature};

/// Maximum number of signatures that one search verifies, as in Go. It also limits the depth.
const MAX_SIGNATURES: usize = 100;

/// Identifier of anyPolicy, which counts only by rules that are not followed here.
const ANY_POLICY: &str = "2.5.29.32.0";

/// Trusted certificates.
#[derive(Debug, Clone, Default)]
pub struct Authorities(pub Vec<Certificate>);

impl Authorities {
    /// Returns the system's authorities, without those that cannot be parsed. There may be none.
    pub fn of_system() -> Self {
        let found = rustls_native_certs::load_native_certs().certs;
        Self(found.iter().filter_map(|der| Certificate::parse(der).ok()).collect())
    }

    /// Returns what `check` says about the first path that it accepts. A path begins with the leaf
    /// and ends with a trusted certificate, and each certificate is signed by the next. A leaf that
    /// is trusted itself is a whole path.
    ///
    /// # Errors
    /// Returns the first reason that says more than "unknown issuer", if there is one.
    pub fn find_path<T>(
        &self,
        chain: &Chain,
        check: impl Fn(&[&Certificate]) -> Result<T, Error>,
    ) -> Result<T, Error> {
        if self.0.contains(&chain.leaf) {
            return check(&[&chain.leaf]);
        }
        let mut search = Search {
            trusted: &self.0,
            intermediates: &chain.intermediates,
            path: vec![&chain.leaf],
            signatures_left: MAX_SIGNATURES,
            error: CertificateError::UnknownIssuer.into(),
        };
        search.extend(&check).ok_or(search.error)
    }

    /// Returns why the trusted certificates that `child` names as its issuer may issue nothing, if
    /// there are any and that holds for all of them.
    pub fn unfit_issuer_of(&self, child: &Certificate) -> Option<Refusal> {
        let named =
            self.0.iter().filter(|it| it.subject == child.issuer && !self.0.contains(child));
        let refusals = named.map(|issuer| check_right_to_issue(issuer, 0, true).err());
        refusals.collect::<Option<Vec<_>>>()?.pop()
    }
}

/// Depth-first search for a path.
struct Search<'a> {
    trusted: &'a [Certificate],
    intermediates: &'a [Certificate],
    path: Vec<&'a Certificate>,
    signatures_left: usize,
    error: Error,
}

impl<'a> Search<'a> {
    /// Tries each issuer of the last certificate of the path.
    fn extend<T>(&mut self, check: &impl Fn(&[&Certificate]) -> Result<T, Error>) -> Option<T> {
        let last = *self.path.last()?;
        for (pool, is_trusted) in [(self.trusted, true), (self.intermediates, false)] {
            for issuer in self.candidates(pool, last) {
                self.signatures_left = self.signatures_left.checked_sub(1)?;
                if self.note(check_signature(last, issuer)).is_none() {
                    continue;
                }
                self.path.push(issuer);
                let found =
                    if is_trusted { self.note(check(&self.path)) } else { self.extend(check) };
                self.path.pop();
                if found.is_some() {
                    return found;
                }
            }
        }
        None
    }

    /// Returns the certificates that may have signed `child`, the likeliest first.
    fn candidates(&self, pool: &'a [Certificate], child: &Certificate) -> Vec<&'a Certificate> {
        let named = pool.iter().filter(|it| it.subject == child.issuer && !self.path.contains(it));
        let mut candidates: Vec<_> = named.collect();
        candidates.sort_by_key(|candidate| candidate.key_id != child.issuer_key_id);
        candidates
    }

    /// Keeps the error of an outcome, unless a more telling one is known.
    fn note<T>(&mut self, outcome: Result<T, Error>) -> Option<T> {
        match outcome {
            Ok(value) => return Some(value),
            Err(error) if self.error == CertificateError::UnknownIssuer.into() => {
                self.error = error;
            }
            Err(_) => {}
        }
        None
    }
}

/// Checks a path from [`Authorities::find_path`]. The trusted certificate at its end has to pass the
/// same checks as an intermediate. Returns the last second in which the path is valid, as Unix
/// time.
///
/// # Errors
/// Fails if the path is not valid now, or not for this usage.
pub fn check_path(path: &[&Certificate], usage: Usage, now: UnixTime) -> Result<i64, Error> {
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    let (leaf, issuers) = path.split_first().ok_or(Error::NoCertificatesPresented)?;
    if let Some(flaw) = path.iter().find_map(|certificate| certificate.flaw.clone()) {
        return Err(flaw.into());
    }
    if now < leaf.not_before {
        return Err(CertificateError::NotValidYet.into());
    }
    if now > leaf.not_after {
        return Err(CertificateError::Expired.into());
    }
    if !leaf.allows(usage) {
        return Err(CertificateError::InvalidPurpose.into());
    }
    for (intermediates, issuer) in issuers.iter().enumerate() {
        let is_trusted = intermediates + 1 == issuers.len();
        check_right_to_issue(issuer, intermediates, is_trusted)?;
        check_limits(issuer, &path[..=intermediates], usage, now)?;
    }
    check_policies(&path[..issuers.len()])?;
    Ok(issuers.iter().map(|issuer| issuer.not_after).fold(leaf.not_after, i64::min))
}

/// Checks that a certificate may issue others, with this number of intermediates below it.
fn check_right_to_issue(
    issuer: &Certificate,
    intermediates: usize,
    is_trusted: bool,
) -> Result<(), Refusal> {
    let refuse = |why: &str, remedy| {
        let reason = format!("certificate signed by unknown authority: {issuer} {why}");
        Err(Refusal::new(reason, remedy))
    };
    match issuer.role {
        Role::Authority(Some(max)) if usize::try_from(max).is_ok_and(|max| intermediates > max) => {
            let why = format!("has a path length constraint of {max} intermediates");
            return refuse(&why, "use a certificate with a shorter chain");
        }
        Role::Authority(_) => {}
        // Old authorities have version 1. Only the operator can say that one is an authority.
        Role::Unstated if is_trusted => {}
        Role::Unstated | Role::EndEntity => {
            return refuse("is no authority", "use a certificate whose issuer has CA:TRUE");
        }
    }
    if !issuer.may_sign {
        let remedy = "use a certificate whose issuer has the key usage keyCertSign";
        return refuse("may not sign certificates", remedy);
    }
    Ok(())
}

/// Checks the limits that an issuer puts on the certificates below it: time, usage and names.
fn check_limits(
    issuer: &Certificate,
    below: &[&Certificate],
    usage: Usage,
    now: i64,
) -> Result<(), Refusal> {
    if !(issuer.not_before..=issuer.not_after).contains(&now) {
        let reason = format!("certificate has expired or is not yet valid: the issuing {issuer}");
        return Err(Refusal::new(reason, "renew the authority, unless a clock is wrong"));
    }
    if !issuer.allows(usage) {
        return Err(Refusal::new(
            format!("certificate specifies an incompatible key usage: the issuing {issuer}"),
            "use an authority whose extended key usage has clientAuth and serverAuth",
        ));
    }
    let Some(constraints) = &issuer.constraints else { return Ok(()) };
    match below.iter().find_map(|certificate| constraints.forbidden(&certificate.names)) {
        None => Ok(()),
        Some(name) => Err(Refusal::new(
            format!("the name constraints of {issuer} do not allow {name:?}"),
            "issue the certificate again without that name",
        )),
    }
}

/// Checks that the certificates below the trusted one share a policy, if one of them requires it.
/// This is stricter than RFC 5280, which also follows mappings and expands anyPolicy.
fn check_policies(path: &[&Certificate]) -> Result<(), Refusal> {
    let Some(strict) = path.iter().find(|it| it.policies.are_required) else { return Ok(()) };
    let is_shared = |policy: &String| {
        policy != ANY_POLICY
            && path
                .iter()
                .all(|it| !it.policies.are_mapped && it.policies.identifiers.contains(policy))
    };
    if strict.policies.identifiers.iter().any(is_shared) {
        return Ok(());
    }
    Err(Refusal::new(
        format!("{strict} requires a policy, and the chain has no common one"),
        "name the same policy in each certificate, without policy mappings",
    ))
}
