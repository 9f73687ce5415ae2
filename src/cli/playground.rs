//! Options of `metastore playground`.

use std::path::PathBuf;

use crate::{
    config::{parse_port_number, resolve_data_dir},
    error::Fatal,
    playground::{self, MAX_MEMBERS},
};

/// Options of the playground. They have no variables: `METASTORE_PORT` and `METASTORE_DATA_DIR`
/// describe a real member, whose data are not for experiments.
#[derive(Debug, Clone, clap::Args)]
pub struct PlaygroundArgs {
    /// Number of members at the first start, 1 to 9 [default: 3].
    #[arg(long, value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=i64::from(MAX_MEMBERS)))]
    pub members: Option<u16>,

    /// Client port of the first member; each member takes two ports from here on [default: 12380,
    /// then 22380, 32380 and so on].
    #[arg(long, value_name = "PORT", value_parser = parse_port_number)]
    pub port: Option<u16>,

    /// Directory that keeps data and logs for the next start [default: a temporary one].
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,

    /// Start the etcd on the PATH too, and the cluster as its standby. The command `move` takes over.
    #[arg(long, conflicts_with = "data_dir")]
    pub from_etcd: bool,
}

impl PlaygroundArgs {
    /// Runs the playground until it is told to end.
    ///
    /// # Errors
    /// Fails if the cluster does not start, or if an acknowledged write is missing at the end.
    pub fn run(self) -> Result<(), Fatal> {
        let data_dir = self.data_dir.as_deref().map(resolve_data_dir).transpose()?;
        if self.from_etcd {
            return playground::run_from_etcd(self.members, self.port);
        }
        playground::run(self.members, self.port, data_dir.as_deref())
    }
}
