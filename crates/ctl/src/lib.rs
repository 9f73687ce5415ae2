//! The client commands of `metastore`, from `get` to `auth`.
//!
//! They speak etcd's gRPC API, so they work with etcd too. The crate `metastore_client` picks a
//! member and repeats requests. `scan` and `watch` read keys and changes as streams, and `plan`
//! writes many keys in conditional transactions. Long lists wait in a `spool`. All output
//! goes through `output`, which escapes it. A `kill_switch` ends the command of a `lock` that is killed.
//! The other modules are the commands.

mod args;
mod client;
mod completion;
mod diff;
mod edit;
mod export;
mod health;
mod help;
mod history;
mod import;
mod json;
mod keys;
#[cfg(target_os = "linux")]
mod kill_switch;
mod lease;
mod leased;
mod listing;
mod lock;
mod maintenance;
mod members;
mod monitor;
mod output;
mod plan;
mod pretty;
mod promote;
mod scan;
mod spool;
mod standby;
mod status;
mod times;
mod txn;
mod users;
mod watch;

pub use metastore_client::quantity;
use metastore_client::{Access, error};
use tokio::runtime::{Builder, Runtime};

pub use args::{ClusterOption, DEFAULT_ENDPOINT, FormatOption, Options, Raw, takes_raw_operands};
pub use completion::Operand;
pub use error::{Error, Exit};
pub use export::{ExportWriter, export_line};
pub use help::with_help;

use client::Client;
use error::{Result, local};
use output::Output;

/// Commands of the client.
#[derive(Debug, Clone, clap::Subcommand)]
pub enum Command {
    /// Print the value of a key.
    Get(keys::Get),
    /// Write a key.
    Put(keys::Put),
    /// Delete a key, or all keys with a prefix.
    #[command(visible_alias = "rm", alias = "delete")]
    Del(keys::Del),
    /// List keys and folders.
    Ls(listing::Ls),
    /// Print changes as they happen.
    Watch(watch::Watch),
    /// Edit a value in $EDITOR; saves it unless the key has changed.
    Edit(edit::Edit),
    /// Run a transaction that is written in JSON.
    Txn(txn::Txn),
    /// Print past changes with their time and user, newest first.
    Log(history::Log),
    /// Show the values that differ between two revisions or times.
    Diff(diff::Diff),
    /// Put keys back as they were at a revision or a time.
    Revert(history::Revert),
    /// Count keys and bytes by folder.
    Du(listing::Du),
    /// Print keys and values as JSON lines.
    Export(export::Export),
    /// Write the keys of a file in JSON, CSV, YAML or .env.
    ///
    /// The file may also be an export of etcdctl or Consul.
    Import(import::Import),
    /// Run a command while holding a lock.
    Lock(lock::Lock),
    /// Grant, inspect, renew and revoke leases.
    #[command(subcommand)]
    Lease(lease::Lease),
    /// Show all members; fails without a majority or with an alarm.
    Status(status::Status),
    /// Check that every endpoint serves linearizable reads.
    Health,
    /// Run `health` or `status` under etcdctl's names for them.
    #[command(subcommand)]
    Endpoint(status::Endpoint),
    /// List and change the members.
    #[command(subcommand)]
    Member(members::Membership),
    /// Show the leader, or transfer the leadership.
    Leader(members::Leader),
    /// Discard the history before a revision.
    Compact(maintenance::Compact),
    /// List and disarm alarms.
    #[command(subcommand)]
    Alarm(maintenance::Alarm),
    /// Make the cluster read-only, for maintenance.
    Freeze,
    /// Let a frozen cluster take writes again.
    Unfreeze(standby::Unfreeze),
    /// Show how a standby follows its source.
    #[command(subcommand)]
    Follow(standby::Follow),
    /// Make a standby writable, in place of its source.
    Promote(promote::Promote),
    /// Manage users.
    #[command(subcommand)]
    User(users::User),
    /// Manage roles and their permissions.
    #[command(subcommand)]
    Role(users::Role),
    /// Turn authentication on or off.
    #[command(subcommand)]
    Auth(users::Auth),
}

impl Command {
    /// Runs the command and prints its result.
    ///
    /// # Errors
    /// Returns the exit code and the message of a command that did not run to a good end.
    pub fn run(self, options: &Options, access: Access) -> Result<()> {
        let (runtime, mut client) = start(options, access)?;
        let mut out = Output::new(options.format.output);
        let outcome = runtime.block_on(Box::pin(self.dispatch(&mut client, &mut out)));
        // A name lookup that hangs must not delay the exit.
        runtime.shutdown_background();
        outcome.and(out.flush()).map_err(|error| match error.exit {
            // Exit code 1 promises that nothing has changed.
            Exit::Failed if client.has_written => Error { exit: Exit::Unknown, ..error },
            _ => error,
        })
    }

    async fn dispatch(self, client: &mut Client, out: &mut Output) -> Result<()> {
        match self {
            Self::Get(command) => command.run(client, out).await,
            Self::Put(command) => command.run(client, out).await,
            Self::Del(command) => command.run(client, out).await,
            Self::Ls(command) => command.run(client, out).await,
            Self::Watch(command) => command.run(client, out).await,
            Self::Edit(command) => command.run(client, out).await,
            Self::Txn(command) => command.run(client, out).await,
            Self::Log(command) => command.run(client, out).await,
            Self::Diff(command) => command.run(client, out).await,
            Self::Revert(command) => command.run(client, out).await,
            Self::Du(command) => command.run(client, out).await,
            Self::Export(command) => command.run(client).await,
            Self::Import(command) => command.run(client, out).await,
            Self::Lock(command) => command.run(&mut client.fork()).await,
            Self::Lease(command) => command.run(client, out).await,
            Self::Status(command) => command.run(client, out).await,
            Self::Health => health::of_endpoints(client, out).await,
            Self::Endpoint(command) => command.run(client, out).await,
            Self::Member(command) => command.run(client, out).await,
            Self::Leader(command) => command.run(client, out).await,
            Self::Compact(command) => command.run(client, out).await,
            Self::Alarm(command) => command.run(client, out).await,
            Self::Freeze => standby::freeze(client, out).await,
            Self::Unfreeze(command) => command.run(client, out).await,
            Self::Follow(command) => command.run(client, out).await,
            Self::Promote(command) => command.run(client, out).await,
            Self::User(command) => command.run(client, out).await,
            Self::Role(command) => command.run(client, out).await,
            Self::Auth(command) => command.run(client, out).await,
        }
    }
}

/// Returns the keys or members that begin with `typed`; none if the cluster does not answer in time.
pub fn candidates(options: &Options, access: Access, operand: Operand, typed: &str) -> Vec<String> {
    let Ok((runtime, mut client)) = start(options, access) else { return Vec::new() };
    let asking = Box::pin(completion::candidates(&mut client, operand, typed));
    let found = runtime.block_on(async { tokio::time::timeout(options.timeout, asking).await });
    runtime.shutdown_background();
    found.ok().and_then(Result::ok).unwrap_or_default()
}

fn start(options: &Options, access: Access) -> Result<(Runtime, Client)> {
    // The worker serves the connections while this thread waits for a pipe or a person.
    let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let runtime = runtime.map_err(local("start a thread"))?;
    let client = metastore_client::Client::new(&options.cluster.urls(), access, options.timeout)?;
    Ok((runtime, Client(client)))
}

/// Returns the settings of property tests, which repeat the same cases in every run.
#[cfg(test)]
fn seeded() -> proptest::test_runner::Config {
    use proptest::test_runner::{Config, RngSeed};
    Config { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() }
}
