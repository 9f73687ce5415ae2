//! Options of a member's continuous back-up, and of the `metastore backup` commands.

use std::{
    io::{self, Write as _},
    path::PathBuf,
    time::Duration,
};

use clap::{Args, Subcommand};
use metastore_client::time::Moment;
use metastore_ctl::{ExportWriter, FormatOption, Raw};

use super::snapshot::NewMemberArgs;
use crate::{
    backup::Source,
    bucket::{Access, Bucket},
    config::{Backup, BackupUrl, Recipient, parse_count, parse_duration},
    error::Fatal,
};

const MIN_LAG: Duration = Duration::from_millis(100);
const MAX_LAG: Duration = Duration::from_hours(1);
const MIN_KEEP: Duration = Duration::from_secs(1);

/// Options of a member's continuous back-up.
#[derive(Debug, Clone, Args)]
pub struct BackupArgs {
    /// Object store to which the cluster backs up every write: s3://bucket/prefix, gs://…, az://… or
    /// file:///directory. Give it to all members.
    #[arg(long, env = "METASTORE_BACKUP_URL", hide_env = true, value_name = "URL")]
    #[arg(help_heading = "Back-up")]
    pub backup_url: Option<String>,

    /// Longest time for which a write may be missing in the back-up.
    #[arg(long, env = "METASTORE_BACKUP_MAX_LAG", hide_env = true, value_name = "DURATION")]
    #[arg(default_value = "5s", value_parser = parse_duration, help_heading = "Back-up")]
    pub backup_max_lag: Duration,

    /// Time for which every moment can be restored. Objects that only older ones need are deleted.
    #[arg(long, env = "METASTORE_BACKUP_KEEP", hide_env = true, value_name = "DURATION")]
    #[arg(default_value = "14d", value_parser = parse_keep, help_heading = "Back-up")]
    pub backup_keep: Duration,

    /// Public keys of age (age1…), separated by commas, for which the back-up is encrypted.
    #[arg(long, env = "METASTORE_BACKUP_RECIPIENT", hide_env = true, value_name = "KEYS")]
    #[arg(help_heading = "Back-up")]
    pub backup_recipient: Option<String>,
}

impl BackupArgs {
    /// Validates the options and returns the configuration, if there is a back-up.
    pub(super) fn into_config(self) -> Result<Option<Backup>, Fatal> {
        let Some(url) = &self.backup_url else {
            let alone = Fatal::new("--backup-recipient is given alone", "add --backup-url");
            return self.backup_recipient.map_or(Ok(None), |_| Err(alone));
        };
        let url = parse_url(url)?;
        let (max_lag, keep) = (self.backup_max_lag, self.backup_keep);
        if !(MIN_LAG..=MAX_LAG).contains(&max_lag) {
            let what = format!("--backup-max-lag is {max_lag:?}");
            return Err(Fatal::new(what, "use 100ms to 1h; the default is 5s"));
        }
        if keep < MIN_KEEP {
            return Err(Fatal::new(
                format!("--backup-keep is {keep:?}"),
                "write it like 14d or 12h",
            ));
        }
        let recipients =
            self.backup_recipient.as_deref().map_or(Ok(Vec::new()), Recipient::parse_list);
        let recipients = recipients.map_err(|why| {
            let what = format!("--backup-recipient is no list of public keys: {why}");
            Fatal::new(what, "give the key that age-keygen prints, which begins with age1")
        })?;
        Bucket::new(url.clone(), Access::Write(Vec::new())).map_err(|why| {
            Fatal::new(format!("--backup-url cannot be used: {why}"), "check the store's variables")
        })?;
        Ok(Some(Backup { url, recipients, max_lag, keep }))
    }
}

/// Parses `--backup-keep`. Months that were taken for minutes would delete the history.
fn parse_keep(text: &str) -> Result<Duration, String> {
    if text.trim_end().ends_with('M') {
        return Err("write months as days, like 180d, and minutes like 30min".to_owned());
    }
    parse_duration(text)
}

fn parse_url(text: &str) -> Result<BackupUrl, Fatal> {
    BackupUrl::parse(text).map_err(|hint| Fatal::new("--backup-url names no object store", hint))
}

/// Commands for the archive of a continuous back-up.
#[derive(Debug, Clone, Subcommand)]
pub enum BackupCommand {
    /// Show the spans of time that can be restored.
    #[command(visible_alias = "ls")]
    List(ArchiveArgs),
    /// Create a new cluster of one member with the state of a moment.
    Restore(RestoreMomentArgs),
    /// Rehearse a restore, and compare the result with the hashes that the cluster has recorded.
    Verify(RehearsalArgs),
    /// Print the keys of a moment as JSON lines, for `metastore import`.
    Export(ExportMomentArgs),
}

/// Options that name an archive.
#[derive(Debug, Clone, Args)]
pub struct ArchiveArgs {
    /// Object store, as the members have it: s3://bucket/prefix, gs://…, az://… or file:///directory.
    #[arg(long, env = "METASTORE_BACKUP_URL", hide_env = true, value_name = "URL", alias = "url")]
    pub backup_url: Option<String>,

    /// Format of the result.
    #[command(flatten)]
    pub format: FormatOption,
}

/// Options that name a moment in an archive.
#[derive(Debug, Clone, Args)]
pub struct MomentArgs {
    /// Moment: a time like 10min (ago) or "2026-01-31 14:05", a revision, or latest.
    #[arg(long, value_name = "WHEN", default_value = "latest", value_parser = parse_target)]
    pub to: Target,

    /// Cluster or span to take the moment from, if the store has the back-ups of several clusters.
    #[arg(long, value_name = "ID")]
    pub span: Option<String>,

    /// File with the secret key of a --backup-recipient, as age-keygen writes it.
    #[arg(long, env = "METASTORE_IDENTITY", hide_env = true, value_name = "FILE")]
    pub identity: Option<PathBuf>,

    /// Archive to read.
    #[command(flatten)]
    pub archive: ArchiveArgs,
}

/// Value of `--to`; `None` is the latest moment.
#[derive(Debug, Clone, Copy)]
pub struct Target(Option<Moment>);

fn parse_target(text: &str) -> Result<Target, String> {
    let is_latest = text.trim().eq_ignore_ascii_case("latest");
    (!is_latest).then(|| Moment::parse(text)).transpose().map(Target)
}

/// Options of `backup restore`.
#[derive(Debug, Clone, Args)]
pub struct RestoreMomentArgs {
    /// Moment to restore.
    #[command(flatten)]
    pub moment: MomentArgs,

    /// Member of the new cluster.
    #[command(flatten)]
    pub member: NewMemberArgs,

    /// Number of revisions to skip. The history is marked as compacted, so that no client goes on
    /// from a revision that was lost. 0 keeps revisions and history as they were.
    #[arg(long, value_name = "N", default_value = "1000000000", value_parser = parse_count::<u64>)]
    pub bump_revision: u64,
}

/// Options of `backup verify`.
#[derive(Debug, Clone, Args)]
pub struct RehearsalArgs {
    /// Moment to restore.
    #[command(flatten)]
    pub moment: MomentArgs,

    /// Directory with space for a temporary copy of all data [default: $TMPDIR, or /tmp].
    #[arg(long, value_name = "DIR")]
    pub temp_dir: Option<PathBuf>,
}

/// Options of `backup export`.
#[derive(Debug, Clone, Args)]
pub struct ExportMomentArgs {
    /// Beginning of the keys, such as app/ [default: all keys].
    pub prefix: Option<Raw>,

    /// Moment to export.
    #[command(flatten)]
    pub rehearsal: RehearsalArgs,
}

impl ArchiveArgs {
    /// Lists the archive, and prints what is wrong with its objects.
    fn open(&self, identity: Option<&PathBuf>, span: Option<&str>) -> Result<Source, Fatal> {
        let missing = || Fatal::new("no object store is named", "give --backup-url");
        let url = parse_url(self.backup_url.as_deref().ok_or_else(missing)?)?;
        let source = Source::open(url, identity.map(PathBuf::as_path), span)?;
        for warning in source.warnings() {
            // If standard error cannot be written, there is nowhere to report that.
            let _unheard = writeln!(io::stderr(), "metastore: warning: {warning}");
        }
        Ok(source)
    }
}

impl MomentArgs {
    fn open(&self) -> Result<Source, Fatal> {
        self.archive.open(self.identity.as_ref(), self.span.as_deref())
    }
}

impl BackupCommand {
    /// Runs the command and prints its report.
    ///
    /// # Errors
    /// Returns the reason why the command failed.
    pub fn run(self) -> Result<(), Fatal> {
        let (archive, reports) = match self {
            Self::List(archive) => {
                let reports = archive.open(None, None)?.list()?;
                (archive, reports)
            }
            Self::Restore(RestoreMomentArgs { moment, member, bump_revision }) => {
                let member = member.into_member()?;
                let report =
                    Source::restore(|| moment.open(), moment.to.0, &member, bump_revision)?;
                (moment.archive, vec![report])
            }
            Self::Verify(RehearsalArgs { moment, temp_dir }) => {
                let report = moment.open()?.verify(moment.to.0, temp_dir)?;
                (moment.archive, vec![report])
            }
            Self::Export(args) => return args.run(),
        };
        for report in reports {
            // A closed standard output is not an error.
            let _unheard = writeln!(io::stdout(), "{}", report.render(archive.format.output));
        }
        Ok(())
    }
}

impl ExportMomentArgs {
    fn run(self) -> Result<(), Fatal> {
        let RehearsalArgs { moment, temp_dir } = self.rehearsal;
        let Raw(prefix) = self.prefix.unwrap_or_default();
        let unwritten = |cause: io::Error| {
            let what = format!("cannot write the output: {cause}");
            Fatal::new(what, "check the free space; the export is not complete")
        };
        let mut writer = ExportWriter::to_stdout().map_err(unwritten)?;
        let mut written = Ok(());
        let report = moment.open()?.export(moment.to.0, temp_dir, &prefix, &mut |pair| {
            written = writer.write(&pair.into());
            written.is_ok()
        })?;
        match written.and_then(|()| writer.finish()) {
            Ok(()) => drop(writeln!(io::stderr(), "{}", report.text)),
            Err(cause) if cause.kind() == io::ErrorKind::BrokenPipe => {}
            Err(cause) => return Err(unwritten(cause)),
        }
        Ok(())
    }
}
