//! Connections of clients to members.

use std::{net::SocketAddr, time::Duration};

use tonic::{
    Code, Status,
    transport::{Channel, Endpoint as Grpc},
};

use super::{ANSWER_LIMIT, Dice};
use crate::{Result, history::End, process::Endpoint, report::During};

/// Interval of keep-alive pings, and how long a client waits for the answer before it considers the
/// connection dead.
const PING_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum time for opening a connection.
const CONNECT_LIMIT: Duration = Duration::from_secs(2);

/// ID and client address of a member.
#[derive(Debug, Clone, Copy)]
pub struct Target {
    /// The member's ID.
    pub id: u64,
    /// Address of the client port.
    pub address: SocketAddr,
}

impl Target {
    /// Creates a gRPC connection, which opens with the first call.
    ///
    /// # Errors
    /// When the address is not valid in a URL.
    pub fn channel(&self) -> Result<Channel> {
        let endpoint = Grpc::from_shared(format!("http://{}", self.address)).during("a URL")?;
        Ok(endpoint
            .connect_timeout(CONNECT_LIMIT)
            .http2_keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_INTERVAL)
            .keep_alive_while_idle(true)
            .connect_lazy())
    }

    /// Creates an HTTP client.
    ///
    /// # Errors
    /// When the client cannot be created.
    pub fn endpoint(&self) -> Result<Endpoint> {
        Ok(Endpoint::new(self.id, self.address, ANSWER_LIMIT)?)
    }
}

/// Connections to all members. One of them is used until it fails.
#[derive(Debug)]
pub struct Connections<C> {
    all: Vec<(u64, C)>,
    at: usize,
}

impl<C: Clone> Connections<C> {
    /// Creates one connection to each member.
    ///
    /// # Errors
    /// When a connection cannot be created.
    pub fn new(targets: &[Target], connect: impl Fn(&Target) -> Result<C>) -> Result<Self> {
        let connect = |target: &Target| Ok((target.id, connect(target)?));
        Ok(Self { all: targets.iter().map(connect).collect::<Result<_>>()?, at: 0 })
    }

    /// Returns the current connection and the ID of its member.
    pub fn present(&self) -> (u64, C) {
        self.all[self.at].clone()
    }

    /// Switches to a random member.
    pub fn change(&mut self, dice: &mut Dice) {
        self.at = dice.below(self.all.len() as u64) as usize;
    }
}

/// Converts the error status of a gRPC call to the outcome of the request. Returns an error for a
/// status that servers must not give. The messages are guaranteed: a server says "timed out" when
/// the outcome is unknown, and the messages below when the request was certainly not applied.
/// Errors of the connection guarantee nothing.
pub fn ended(status: &Status) -> std::result::Result<End, String> {
    let not_applied = matches!(
        (status.code(), status.message()),
        (
            Code::Unavailable,
            "etcdserver: no leader" | "etcdserver: leader changed" | "etcdserver: server stopped"
        ) | (Code::ResourceExhausted, "etcdserver: too many requests")
            // Earlier versions answer so while they join.
            | (Code::FailedPrecondition, "etcdserver: rpc not supported for learner")
    );
    if not_applied || status.message().starts_with("etcdserver: this member is not ready") {
        return Ok(End::NotApplied);
    }
    let of_connection = matches!(
        status.code(),
        Code::Unavailable
            | Code::Cancelled
            | Code::DeadlineExceeded
            | Code::Unknown
            | Code::Internal
    );
    if of_connection && !status.message().contains("defect") {
        return Ok(End::Unknown);
    }
    Err(format!("a member answered {status:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_server_messages_guarantee_that_a_request_was_not_applied() {
        let status = |text: &str| ended(&Status::unavailable(text));
        assert_eq!(status("etcdserver: no leader"), Ok(End::NotApplied));
        assert_eq!(status("etcdserver: request timed out"), Ok(End::Unknown));
        assert_eq!(status("tcp connect error"), Ok(End::Unknown));
        let learner = Status::failed_precondition("etcdserver: rpc not supported for learner");
        assert_eq!(ended(&learner), Ok(End::NotApplied));
        assert!(ended(&Status::failed_precondition("another condition")).is_err());
        assert_eq!(ended(&Status::cancelled("h2")), Ok(End::Unknown));
        assert!(ended(&Status::data_loss("etcdserver: corrupt cluster")).is_err());
        assert!(ended(&Status::internal("this is a defect, please report it")).is_err());
    }
}
