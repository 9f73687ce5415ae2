//! Options of the `metastore cert` commands.

use std::{
    io::{self, Write},
    path::PathBuf,
    time::Duration,
};

use clap::{Args, Subcommand};
use metastore_ctl::FormatOption;

use crate::{
    cert::{self, MemberNames, Output, UserName},
    config::parse_duration,
    error::Fatal,
};

/// Longest lifetime of a certificate. A longer one is probably a slip.
const MAX_LIFETIME: Duration = Duration::from_secs(100 * YEAR_S);

const DAY_S: u64 = 24 * 3600;
const YEAR_S: u64 = 365 * DAY_S;

/// Commands that make certificates.
#[derive(Debug, Clone, Subcommand)]
pub enum CertCommand {
    /// Make a CA, which signs the certificates of members and clients.
    Ca(CaArgs),
    /// Make a certificate for each member, for its clients and its peers alike.
    Member(MemberArgs),
    /// Make a certificate for a client, with a user's name.
    Client(ClientCertArgs),
}

/// Options of `cert ca`.
#[derive(Debug, Clone, Args)]
pub struct CaArgs {
    /// Name of the CA, as certificates show it [default: metastore CA].
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,

    /// Directory and lifetime.
    #[command(flatten)]
    pub place: OutputArgs,
}

/// Options of `cert member`.
#[derive(Debug, Clone, Args)]
pub struct MemberArgs {
    /// Host name or address of each member; several of one member are separated by commas. The
    /// certificate is also valid for localhost and 127.0.0.1.
    #[arg(value_name = "NAME-OR-ADDRESS", required = true, value_parser = MemberNames::parse)]
    pub members: Vec<MemberNames>,

    /// Directory and lifetime.
    #[command(flatten)]
    pub place: OutputArgs,
}

/// Options of `cert client`.
#[derive(Debug, Clone, Args)]
pub struct ClientCertArgs {
    /// Name of the user, which becomes the certificate's common name.
    #[arg(value_name = "USER", value_parser = UserName::parse)]
    pub user: UserName,

    /// Directory and lifetime.
    #[command(flatten)]
    pub place: OutputArgs,
}

/// Options that the commands share.
#[derive(Debug, Clone, Args)]
pub struct OutputArgs {
    /// Directory of the CA and of all certificates.
    #[arg(long, value_name = "DIR", default_value = "certs")]
    pub dir: PathBuf,

    /// Lifetime, such as 90d or 2y [default: 10y for a CA, 2y for others; with --renew, as before].
    #[arg(long, value_name = "TIME", value_parser = parse_lifetime)]
    pub valid: Option<Duration>,

    /// Replace a certificate by a new one with the same names and usage. Members and clients get a
    /// new key; a CA keeps its key, so that what it has signed stays valid.
    #[arg(long)]
    pub renew: bool,

    /// Format of the result.
    #[command(flatten)]
    pub format: FormatOption,
}

impl From<OutputArgs> for Output {
    fn from(OutputArgs { dir, valid, renew, .. }: OutputArgs) -> Self {
        Self { dir, lifetime: valid, renews: renew }
    }
}

impl CertCommand {
    /// Runs the command and prints its report.
    ///
    /// # Errors
    /// Returns the reason why the command failed.
    pub fn run(self) -> Result<(), Fatal> {
        let (format, report) = match self {
            Self::Ca(CaArgs { name, place }) => {
                (place.format, cert::make_ca(&place.into(), name.as_deref())?)
            }
            Self::Member(MemberArgs { members, place }) => {
                (place.format, cert::make_members(&place.into(), &members)?)
            }
            Self::Client(ClientCertArgs { user, place }) => {
                (place.format, cert::make_client(&place.into(), &user)?)
            }
        };
        // A closed standard output is not an error.
        let _unheard = writeln!(io::stdout(), "{}", report.render(format.output));
        Ok(())
    }
}

/// Parses a lifetime: `90d`, `2y`, or a duration such as `12h`.
fn parse_lifetime(text: &str) -> Result<Duration, String> {
    let wrong = || "write it like 12h, 90d or 2y, up to 100y".to_owned();
    let text = text.trim().to_ascii_lowercase();
    let units = [("d", DAY_S), ("y", YEAR_S)];
    let counted = units.iter().find_map(|(unit, seconds)| {
        let count = text.strip_suffix(unit)?.trim_end().parse::<u64>().ok()?;
        count.checked_mul(*seconds).map(Duration::from_secs)
    });
    let is_bare = text.ends_with(|c: char| c.is_ascii_digit());
    let lifetime = counted.or_else(|| parse_duration(&text).ok().filter(|_| !is_bare));
    let is_possible =
        |lifetime: &Duration| *lifetime >= Duration::from_secs(1) && *lifetime <= MAX_LIFETIME;
    lifetime.filter(is_possible).ok_or_else(wrong)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lifetimes_have_units() {
        for (text, seconds) in
            [("90d", 90 * DAY_S), ("2Y", 2 * YEAR_S), ("12h", 43_200), ("1m30s", 90)]
        {
            assert_eq!(parse_lifetime(text), Ok(Duration::from_secs(seconds)), "{text}");
        }
        for text in ["", "2", "0d", "101y", "-1d", "y", "1w", "99999999999999999999d", "5ms"] {
            assert!(parse_lifetime(text).is_err(), "{text}");
        }
    }
}
