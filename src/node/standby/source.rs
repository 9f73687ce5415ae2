//! Finds a member of the source, and tells whether all of them are stopped.

use std::{cell::Cell, io, path::PathBuf, time::Duration};

use axum::http::Uri;
use futures_util::future::join_all;
use tokio::{net::TcpStream, time::timeout};

use super::link::SourceLink;
use crate::{
    config::Follow,
    standby::{Description, Source, Trouble, Worked},
};

/// Time for a peer port to accept or refuse a connection.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The members that `--follow` names.
pub(super) struct SourceMembers {
    follow: Follow,
    scratch_dir: PathBuf,
    /// Number of connections tried so far. Each begins with the next member, so that one that
    /// accepts connections but does no work is left.
    tries: Cell<usize>,
}

impl SourceMembers {
    pub fn new(follow: Follow, scratch_dir: PathBuf) -> Self {
        Self { follow, scratch_dir, tries: Cell::new(0) }
    }
}

impl Source for SourceMembers {
    type Link = SourceLink;

    async fn connect(
        &self,
        check: impl Fn(&Description) -> Result<(), String>,
    ) -> Worked<(SourceLink, Description)> {
        let mut clients = self.follow.clients()?;
        let first = self.tries.get() % clients.len();
        clients.rotate_left(first);
        let mut problems = Vec::new();
        for client in clients {
            self.tries.set(self.tries.get() + 1);
            let url = client.endpoint().to_string();
            match SourceLink::open(client, self.scratch_dir.clone()).await {
                Ok((link, source)) => match check(&source) {
                    Ok(()) => return Ok((link, source)),
                    Err(why) => problems.push(format!("cannot follow {url}: {why}")),
                },
                Err(Trouble::Passing(problem)) => problems.push(problem),
                Err(fatal) => return Err(fatal),
            }
        }
        // The same problems must give the same text, which is then not stored again.
        problems.sort_unstable();
        Err(problems.join("; ").into())
    }

    async fn is_stopped(&self, peer_urls: &[String]) -> bool {
        let is_refused = |result: &io::Result<()>| {
            result.as_ref().is_err_and(|cause| cause.kind() == io::ErrorKind::ConnectionRefused)
        };
        probe(peer_urls).await.iter().all(is_refused)
    }
}

/// Opens a connection to each URL at once, and closes it.
pub(super) async fn probe(urls: &[String]) -> Vec<io::Result<()>> {
    let connect = async |url: &String| {
        let uri: Uri = url.parse().map_err(io::Error::other)?;
        let address = uri.authority().ok_or(io::ErrorKind::InvalidInput)?;
        timeout(PROBE_TIMEOUT, TcpStream::connect(address.as_str())).await?.map(drop)
    };
    join_all(urls.iter().map(connect)).await
}
