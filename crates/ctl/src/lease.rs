//! `lease`, and leases for `put --ttl` and `lock`.

use futures_util::{StreamExt as _, stream};
use metastore_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesResponse, LeaseRevokeRequest, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use serde_json::{Value, json};
use tokio::time::{Duration, Instant, sleep, sleep_until, timeout_at};

use crate::{
    args,
    client::{Client, Mode, PAUSE},
    error::{Error, Exit, Result},
    json,
    output::{Output, shown},
};

#[derive(Debug, Clone, clap::Args)]
pub struct LeaseId {
    /// Id of the lease: decimal, or hexadecimal after 0x.
    #[arg(value_parser = args::lease_id)]
    id: i64,
}

#[derive(Debug, Clone, clap::Subcommand)]
pub enum Lease {
    /// Create a lease and print its id.
    Grant {
        /// Time to live; a bare number is seconds.
        #[arg(value_parser = args::ttl)]
        ttl: i64,
    },
    /// List the ids of all leases.
    #[command(visible_alias = "ls")]
    List,
    /// Show the remaining time and the keys of a lease.
    Get(LeaseId),
    /// Give a lease its full time again, once.
    Renew(LeaseId),
    /// Renew a lease until this command is stopped.
    KeepAlive(LeaseId),
    /// End a lease and delete its keys.
    Revoke(LeaseId),
}

impl Lease {
    pub(crate) async fn run(self, client: &mut Client, out: &mut Output) -> Result<()> {
        match self {
            Self::Grant { ttl } => {
                let LeaseGrantResponse { id, ttl, .. } = grant(client, Mode::Write, ttl).await?;
                out.report(&id.to_string(), &with_id(id, json!({"ttl": ttl})))
            }
            Self::List => {
                let all: LeaseLeasesResponse =
                    client.call(Mode::Read, "Lease/LeaseLeases", ()).await?;
                let mut ids = all.leases.iter().map(|lease| lease.id);
                ids.try_for_each(|id| out.report(&id.to_string(), &with_id(id, json!({}))))
            }
            Self::Get(LeaseId { id }) => {
                let lease = inspect(client, id, true).await?.ok_or_else(not_found)?;
                let (left, ttl) = (lease.ttl, lease.granted_ttl);
                if out.is_json {
                    let keys: Value =
                        lease.keys.iter().map(|key| json::with(json!({}), "key", key)).collect();
                    let object = json!({"ttl": ttl, "remaining": left, "keys": keys});
                    return out.json(&with_id(id, object));
                }
                out.line(&format!("{left}s of {ttl}s remain"))?;
                lease.keys.iter().try_for_each(|key| out.line(&shown(key)))
            }
            Self::Renew(LeaseId { id }) | Self::KeepAlive(LeaseId { id }) => {
                let asked = Instant::now();
                let ttl = renew(client, id).await?;
                out.report(&format!("renewed for {ttl}s"), &with_id(id, json!({"ttl": ttl})))?;
                if matches!(self, Self::Renew(_)) {
                    return Ok(());
                }
                out.flush()?;
                Err(keep_alive(client.fork(), id, seconds(ttl), asked).await)
            }
            Self::Revoke(LeaseId { id }) => {
                revoke(client, id).await?;
                out.report(&format!("revoked lease {id}"), &with_id(id, json!({})))
            }
        }
    }
}

/// Adds an id to an object, also as text, because many readers of JSON round large numbers.
fn with_id(id: i64, mut object: Value) -> Value {
    object["id"] = id.into();
    json::with(object, "id_text", id.to_string().as_bytes())
}

fn not_found() -> Error {
    Error::refused("requested lease not found")
}

/// Converts a time to live into a duration that can be added to any instant.
pub fn seconds(ttl: i64) -> Duration {
    Duration::from_secs(ttl.clamp(1, u32::MAX.into()).cast_unsigned())
}

async fn grant(client: &mut Client, mode: Mode, ttl: i64) -> Result<LeaseGrantResponse> {
    client.call(mode, "Lease/LeaseGrant", LeaseGrantRequest { ttl, id: 0 }).await
}

/// Grants the lease for a key that is yet to be written. An unused lease expires by itself, so it
/// does not count as an effect of the command, and the grant is repeated like a read.
pub async fn grant_for_key(client: &mut Client, ttl: i64) -> Result<LeaseGrantResponse> {
    grant(client, Mode::Read, ttl).await
}

pub async fn revoke(client: &mut Client, id: i64) -> Result<()> {
    client.call(Mode::Write, "Lease/LeaseRevoke", LeaseRevokeRequest { id }).await
}

/// Ends a lease of this process, unless it has ended. That is idempotent, so it is repeated like a read.
pub async fn release(client: &mut Client, id: i64) -> Result<()> {
    match client.call(Mode::Read, "Lease/LeaseRevoke", LeaseRevokeRequest { id }).await {
        Err(error) if error.exit == Exit::Missing => Ok(()),
        outcome => outcome,
    }
}

/// Returns the state of a lease, or `None` if it has ended.
pub async fn inspect(
    client: &mut Client,
    id: i64,
    keys: bool,
) -> Result<Option<LeaseTimeToLiveResponse>> {
    let request = LeaseTimeToLiveRequest { id, keys };
    let lease: LeaseTimeToLiveResponse =
        client.call(Mode::Read, "Lease/LeaseTimeToLive", request).await?;
    Ok(Some(lease).filter(|lease| lease.ttl >= 0))
}

/// Renews a lease, which is idempotent. Returns its time to live.
pub async fn renew(client: &mut Client, id: i64) -> Result<i64> {
    let request = || stream::iter([LeaseKeepAliveRequest { id }]);
    let (LeaseKeepAliveResponse { ttl, .. }, rest) =
        client.stream(Mode::Read, "Lease/LeaseKeepAlive", request).await?;
    // Lets the stream end by itself, because servers count reset streams against a connection.
    tokio::spawn(rest.take(1).count());
    if ttl > 0 { Ok(ttl) } else { Err(not_found()) }
}

/// Renews a lease until that fails. Returns at the latest when a fifth of its time is left.
///
/// The time counts from the moment at which the last successful request was sent, which is before
/// the leader began to count.
pub async fn keep_alive(mut client: Client, id: i64, ttl: Duration, mut sent: Instant) -> Error {
    // Leaves time to ask another member if this one hangs.
    client.timeout = client.timeout.min(ttl / 4);
    loop {
        sleep_until(sent + ttl / 5).await;
        let (deadline, mut last) = (sent + ttl * 4 / 5, client.late());
        loop {
            sent = Instant::now();
            match timeout_at(deadline, renew(&mut client, id)).await {
                Ok(Ok(_)) => break,
                Ok(Err(error)) if error.exit == Exit::Missing => return error,
                Ok(Err(error)) => last = error,
                Err(_) => return last,
            }
            if Instant::now() + PAUSE >= deadline {
                return last;
            }
            sleep(PAUSE).await;
        }
    }
}
