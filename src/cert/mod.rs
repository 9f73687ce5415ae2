//! The commands `metastore cert`: a CA for a small cluster, and the certificates that it signs.
//!
//! One certificate of a member serves clients and peers, and proves the member's identity when it
//! connects to others itself. A client's certificate names a user in its common name.

mod authority;
mod files;
mod subject;

use std::{ops::Range, path::PathBuf, time::Duration};

use rcgen::CertificateParams;
use serde_json::{Value, json};
use time::OffsetDateTime;

use crate::error::Fatal;

pub use metastore_client::Report;
pub use subject::{MemberNames, UserName};

use authority::Authority;
use files::PemPair;

/// Time by which a certificate is valid before it is made, because the clocks of machines differ.
const CLOCK_SKEW: Duration = Duration::from_hours(1);

/// Default lifetime of a CA.
const CA_LIFETIME: Duration = Duration::from_hours(10 * 365 * 24);

/// Default lifetime of the certificates of members and clients. Some systems refuse those that live
/// longer than 825 days.
const LIFETIME: Duration = Duration::from_hours(2 * 365 * 24);

/// Directory of the files, and what to make there.
#[derive(Debug, Clone)]
pub struct Output {
    /// Directory of the CA and of all certificates.
    pub dir: PathBuf,
    /// Lifetime of the new certificate. `None` for the default, or for that of the old one.
    pub lifetime: Option<Duration>,
    /// Whether to replace existing certificates, instead of making the first ones.
    pub renews: bool,
}

impl Output {
    /// Returns the period of a certificate that is made now.
    fn period(
        &self,
        old: Option<Range<OffsetDateTime>>,
        default: Duration,
    ) -> Range<OffsetDateTime> {
        let now = OffsetDateTime::now_utc();
        let old = old.and_then(|old| (old.end - old.start).try_into().ok());
        let old = old.map(|old: Duration| old.saturating_sub(CLOCK_SKEW));
        now - CLOCK_SKEW..now + self.lifetime.or(old).unwrap_or(default)
    }
}

/// Makes a CA, or renews its certificate. A renewed CA keeps its key and name, so that the
/// certificates that it has signed stay valid.
///
/// # Errors
/// Fails if there is a CA already, or none to renew, or if the files cannot be written.
pub fn make_ca(place: &Output, name: Option<&str>) -> Result<Report, Fatal> {
    let files = PemPair::of_ca(&place.dir);
    let (authority, old) = if place.renews {
        let (authority, old) = Authority::read(&files)?;
        if name.is_some_and(|name| Some(name) != old.common_name.as_deref()) {
            return Err(Fatal::new(
                "--name is given, but a renewed CA keeps its name",
                "leave out --name, or make another CA in another --dir",
            ));
        }
        (authority, Some(old.period))
    } else {
        files.refuse_existing()?;
        (Authority::new(name.unwrap_or("metastore CA"))?, None)
    };
    let period = place.period(old, CA_LIFETIME);
    let until = period.end.date();
    let certificate = authority.certificate(period)?;
    let json = describe(&files, until);
    if place.renews {
        files.replace(&certificate, None)?;
        let text = format!(
            "renewed {}, valid until {until}; its key is the same, so all certificates stay valid\n\
             copy it to the members and clients; a running member uses the new file at once",
            files.certificate.display(),
        );
        return Ok(Report { text, json });
    }
    files.create(&certificate, &authority.key_pem())?;
    let text = format!(
        "wrote {files}, valid until {until}\n\
         members and clients need only {}; keep the key secret, it signs their certificates",
        files.certificate.display(),
    );
    Ok(Report { text, json })
}

/// Returns the files of a certificate and its last day, as a JSON object.
fn describe(files: &PemPair, until: time::Date) -> Value {
    json!({
        "certificate": files.certificate.to_string_lossy(), "key": files.key.to_string_lossy(),
        "valid_until": until.to_string(),
    })
}

/// Makes or renews a certificate for each member.
///
/// # Errors
/// Fails if there is no CA, if a certificate exists already, or none to renew, or if the files
/// cannot be written.
pub fn make_members(place: &Output, members: &[MemberNames]) -> Result<Report, Fatal> {
    let subjects = members.iter().map(|member| (format!("member-{}", member.file_stem()), member));
    let files: Vec<_> =
        subjects.map(|(stem, member)| (PemPair::named(&place.dir, &stem), member)).collect();
    for (at, (pair, member)) in files.iter().enumerate() {
        if files[..at].iter().any(|(other, _)| other.certificate == pair.certificate) {
            let what = format!("{} is named for two members", member.first());
            return Err(Fatal::new(what, "separate the names of one member by commas"));
        }
    }
    let ca = PemPair::of_ca(&place.dir).certificate;
    let mut report = Vec::new();
    let mut described = Vec::new();
    for (pair, until, params) in
        issue(place, &files, |member, old| member.params(old.map_or(&[], |old| &old.names)))?
    {
        let names = subject::shown_names(&params);
        let mut member = describe(pair, until);
        member["names"] = names.split(", ").collect();
        described.push(member);
        report.push(format!("wrote {pair} for {names}, valid until {until}"));
        let (ca, cert, key) = (ca.display(), pair.certificate.display(), pair.key.display());
        if !place.renews {
            report.push(format!(
                "  metastore --cert-file {cert} --key-file {key} --trusted-ca-file {ca} \
                 --client-cert-auth \\\n    --peer-cert-file {cert} --peer-key-file {key} \
                 --peer-trusted-ca-file {ca}"
            ));
        }
    }
    if place.renews {
        report.push("a running member uses the new files from the next connection on".to_owned());
    }
    Ok(Report {
        text: report.join("\n"),
        json: json!({"ca": ca.to_string_lossy(), "members": described}),
    })
}

/// Makes or renews the certificate of a client.
///
/// # Errors
/// Fails like [`make_members`].
pub fn make_client(place: &Output, user: &UserName) -> Result<Report, Fatal> {
    let files = [(PemPair::named(&place.dir, &format!("client-{}", user.file_stem())), user)];
    let ca = PemPair::of_ca(&place.dir).certificate;
    let mut report = Vec::new();
    let mut json = json!({});
    for (pair, until, _) in
        issue(place, &files, |user, old| match old.and_then(|old| old.common_name.as_deref()) {
            Some(other) if other != user.as_str() => Err(Fatal::new(
                format!("{} is of the user {}", files[0].0.certificate.display(), other),
                "use another --dir for this user",
            )),
            _ => user.params(),
        })?
    {
        json = describe(pair, until);
        report.push(format!("wrote {pair} for the user {user}, valid until {until}"));
        report.push(format!(
            "  metastore snapshot save backup.db --endpoints https://localhost:12380 \\\n    \
             --cacert {} --cert {} --key {}",
            ca.display(),
            pair.certificate.display(),
            pair.key.display(),
        ));
    }
    json["ca"] = ca.to_string_lossy().into();
    json["user"] = user.as_str().into();
    Ok(Report { text: report.join("\n"), json })
}

/// Issues a certificate for each subject, with a new key. Writes nothing unless all can be issued.
fn issue<'a, T>(
    place: &Output,
    subjects: &'a [(PemPair, T)],
    params: impl Fn(&T, Option<&authority::Old>) -> Result<CertificateParams, Fatal>,
) -> Result<Vec<(&'a PemPair, time::Date, CertificateParams)>, Fatal> {
    let (authority, ca) = Authority::read(&PemPair::of_ca(&place.dir))?;
    if ca.period.end <= OffsetDateTime::now_utc() {
        let what = format!("the CA in {} has expired", place.dir.display());
        let dir = place.dir.display();
        return Err(Fatal::new(
            what,
            format!("renew it with: metastore cert ca --renew --dir {dir}"),
        ));
    }
    let mut made = Vec::new();
    for (files, subject) in subjects {
        let old = if place.renews {
            Some(authority::Old::read(&files.certificate)?)
        } else {
            files.refuse_existing()?;
            None
        };
        let mut params = params(subject, old.as_ref())?;
        let period = place.period(old.map(|old| old.period), LIFETIME);
        params.not_before = period.start.max(ca.period.start);
        // Most programs refuse a certificate whose CA has expired.
        params.not_after = period.end.min(ca.period.end);
        let (certificate, key) = authority.sign(&params)?;
        made.push((files, params, certificate, key));
    }
    let mut issued = Vec::new();
    for (files, params, certificate, key) in made {
        if place.renews {
            files.replace(&certificate, Some(&key))?;
        } else {
            files.create(&certificate, &key)?;
        }
        issued.push((files, params.not_after.date(), params));
    }
    Ok(issued)
}
