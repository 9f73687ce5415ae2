//! Options of the `metastore snapshot` commands.

use std::{
    io::{self, Write},
    path::PathBuf,
};

use clap::{Args, Subcommand};
use metastore_ctl::{FormatOption, Options};

use super::ClientArgs;
use crate::{
    config::{parse_count, parse_id},
    error::Fatal,
    machine::Revisions,
    node::NewMember,
    snapshot::{Import, Restore, Rotation, Save, Source, Status, Verify},
};

/// Commands for snapshot files.
#[derive(Debug, Clone, Subcommand)]
pub enum SnapshotCommand {
    /// Save the data of a running cluster to a file.
    Save(SaveArgs),
    /// Show the content of a snapshot file.
    Status(StatusArgs),
    /// Rehearse a restore: make a temporary copy from a snapshot file, open it and count its keys.
    Verify(VerifyArgs),
    /// Create a new cluster of one member from a snapshot file of metastore, or of etcd 3.4 or
    /// later.
    Restore(RestoreArgs),
    /// Convert the data directory of a stopped etcd, with its members, for etcd's command line.
    Import(ImportArgs),
}

/// Options of `snapshot import`.
#[derive(Debug, Clone, Args)]
pub struct ImportArgs {
    /// Data directory of etcd, which contains `member`; it is only read.
    #[arg(value_name = "ETCD_DIR")]
    pub source: PathBuf,

    /// Directory for the converted data; it may exist, but must hold no member.
    #[arg(long, env = "METASTORE_DATA_DIR", hide_env = true, value_name = "DIR")]
    pub data_dir: PathBuf,

    /// Directory of etcd's log, if etcd ran with --wal-dir.
    #[arg(long, value_name = "DIR")]
    pub wal_dir: Option<PathBuf>,

    /// Format of the result.
    #[command(flatten)]
    pub format: FormatOption,
}

/// Options of `snapshot save`.
#[derive(Debug, Clone, Args)]
pub struct SaveArgs {
    /// File to write, which must not exist; - is standard output.
    #[arg(value_name = "FILE", required_unless_present = "dir")]
    #[arg(conflicts_with_all = ["dir", "keep"])]
    pub file: Option<PathBuf>,

    /// Directory for a file with the time in its name, instead of FILE; it is created if missing.
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,

    /// Number of snapshots to keep in --dir; older ones are deleted once the new one is good
    /// [default: all].
    #[arg(long, value_name = "N", requires = "dir", value_parser = parse_count::<usize>)]
    pub keep: Option<usize>,

    /// Cluster to save, and format of the result.
    #[command(flatten)]
    pub options: Options,

    /// TLS settings and user of the command.
    #[command(flatten)]
    pub client: ClientArgs,
}

/// Options of `snapshot status`.
#[derive(Debug, Clone, Args)]
pub struct StatusArgs {
    /// Snapshot file.
    #[arg(value_name = "FILE")]
    pub file: PathBuf,

    /// Format of the result.
    #[command(flatten)]
    pub format: FormatOption,
}

/// Options of `snapshot verify`.
#[derive(Debug, Clone, Args)]
pub struct VerifyArgs {
    /// Snapshot file.
    #[arg(value_name = "FILE")]
    pub file: PathBuf,

    /// Directory with space for the temporary copy [default: $TMPDIR, or /tmp].
    #[arg(long, value_name = "DIR")]
    pub temp_dir: Option<PathBuf>,

    /// Accept a file with a wrong checksum or without one.
    #[arg(long)]
    pub skip_hash_check: bool,

    /// Format of the result.
    #[command(flatten)]
    pub format: FormatOption,
}

/// Options of `snapshot restore`.
#[derive(Debug, Clone, Args)]
pub struct RestoreArgs {
    /// Snapshot file.
    #[arg(value_name = "FILE", required_unless_present = "dir", conflicts_with = "dir")]
    pub file: Option<PathBuf>,

    /// Directory of `snapshot save --dir` whose newest snapshot is restored, instead of FILE.
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,

    /// Member of the new cluster.
    #[command(flatten)]
    pub member: NewMemberArgs,

    /// Accept a file with a wrong checksum or without one, such as a file copied from a data
    /// directory of etcd.
    #[arg(long)]
    pub skip_hash_check: bool,

    /// Number to add to the last saved revision, so that the new cluster does not reuse revisions
    /// that clients have seen after the snapshot. Needs --mark-compacted.
    #[arg(long, value_name = "N", default_value = "0", value_parser = parse_count::<u64>)]
    pub bump_revision: u64,

    /// Mark the whole history before the new store's revision as compacted, so that watching
    /// clients notice the restore and read again. Needs --bump-revision.
    #[arg(long)]
    pub mark_compacted: bool,

    /// Format of the result.
    #[command(flatten)]
    pub format: FormatOption,
}

/// Options for the only member of a restored cluster.
#[derive(Debug, Clone, Args)]
pub struct NewMemberArgs {
    /// Directory for data; {data-dir}/{id} is created and must not exist.
    #[arg(long, env = "METASTORE_DATA_DIR", hide_env = true, value_name = "DIR")]
    #[arg(default_value = "data")]
    pub data_dir: PathBuf,

    /// Id of the new cluster's member, 1 or higher.
    #[arg(long, env = "METASTORE_ID", hide_env = true, value_name = "N", default_value = "1")]
    #[arg(value_parser = parse_id)]
    pub id: u64,

    /// Peer URL of the new cluster's member.
    #[arg(long, env = "METASTORE_CLUSTER", hide_env = true, value_name = "URL")]
    #[arg(default_value = "http://127.0.0.1:12379")]
    pub cluster: String,
}

impl NewMemberArgs {
    pub(super) fn into_member(self) -> Result<NewMember, Fatal> {
        NewMember::new(self.data_dir, self.id, &self.cluster)
    }
}

impl SnapshotCommand {
    /// Runs the command and prints its report.
    ///
    /// # Errors
    /// Returns the reason why the command failed.
    pub fn run(self) -> Result<(), Fatal> {
        let (format, report) = match self {
            Self::Save(args) => return args.run(),
            Self::Status(StatusArgs { file, format }) => (format, Status { file }.run()?),
            Self::Verify(VerifyArgs { file, temp_dir, skip_hash_check, format }) => {
                (format, Verify { file, temp_dir, skip_hash_check }.run()?)
            }
            Self::Restore(args) => (args.format, args.into_restore()?.run()?),
            Self::Import(ImportArgs { source, data_dir, wal_dir, format }) => {
                (format, Import { source, wal_dir, data_dir }.run()?)
            }
        };
        // A closed standard output is not an error.
        let _unheard = writeln!(io::stdout(), "{}", report.render(format.output));
        Ok(())
    }
}

impl SaveArgs {
    fn run(self) -> Result<(), Fatal> {
        let endpoints = self.options.cluster.urls();
        let access = self.client.into_access(&endpoints)?;
        let source = Source { endpoints, access, timeout: self.options.timeout };
        let mut output: Box<dyn Write> = Box::new(io::stdout());
        let report = match self.file {
            None => Rotation { dir: self.dir.unwrap_or_default(), keep: self.keep }.save(source)?,
            Some(file) => {
                let save = Save { file, source };
                if save.is_for_output() {
                    output = Box::new(io::stderr());
                }
                save.run()?
            }
        };
        // A closed output is not an error.
        let _unheard = writeln!(output, "{}", report.render(self.options.format.output));
        Ok(())
    }
}

impl RestoreArgs {
    fn into_restore(self) -> Result<Restore, Fatal> {
        let rotation = Rotation { dir: self.dir.unwrap_or_default(), keep: None };
        Ok(Restore {
            file: self.file.map_or_else(|| rotation.newest(), Ok)?,
            data_dir: self.member.data_dir,
            id: self.member.id,
            cluster: self.member.cluster,
            skip_hash_check: self.skip_hash_check,
            revisions: Revisions { bump: self.bump_revision, mark_compacted: self.mark_compacted },
        })
    }
}
