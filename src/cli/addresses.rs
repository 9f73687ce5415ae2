//! Options of the listener for peers, which may have another address than the one that peers connect
//! to, and of the listener for monitoring.

use crate::{
    config::{Addresses, Listener, normalize_host, parse_port_number},
    error::Fatal,
};

/// Options of the listeners for peers and for monitoring.
#[derive(Debug, Clone, clap::Args)]
pub struct AddressArgs {
    /// Name or address on which to listen for peers, and the port if it differs from the one in the
    /// member's URL. Needed with port mappings, NAT, or a machine whose own name resolves to
    /// 127.0.1.1. Peers still connect to the URL in --cluster [default: host and port of this
    /// member's URL in --cluster].
    #[arg(long, env = "METASTORE_PEER_HOST", hide_env = true, value_name = "HOST[:PORT]")]
    #[arg(help_heading = "Listeners")]
    pub peer_host: Option<String>,

    /// Port for monitoring: metrics and probes, over plain HTTP and without a user. The client port
    /// then asks for a user there too, once users are turned on [default: none].
    #[arg(long, env = "METASTORE_METRICS_PORT", hide_env = true, value_name = "PORT")]
    #[arg(value_parser = parse_port_number, help_heading = "Listeners")]
    pub metrics_port: Option<u16>,

    /// Name or address on which to listen for monitoring [default: --host].
    #[arg(long, env = "METASTORE_METRICS_HOST", hide_env = true, value_name = "HOST")]
    #[arg(help_heading = "Listeners")]
    pub metrics_host: Option<String>,

    /// Listeners of etcd's command line, which replace all others.
    #[arg(skip)]
    pub listeners: Vec<Listener>,
}

impl AddressArgs {
    /// Validates the options and returns the configuration of a node that listens for clients on
    /// `host`.
    ///
    /// # Errors
    /// Fails if no node can run with these values.
    pub fn into_config(self, host: &str) -> Result<Addresses, Fatal> {
        let metrics = match (self.metrics_port, &self.metrics_host) {
            (None, None) => None,
            (None, Some(_)) => {
                let what = "--metrics-host is given without a port";
                return Err(Fatal::new(what, "add --metrics-port, such as 12381"));
            }
            (Some(0), _) => {
                return Err(Fatal::new("--metrics-port is 0", "name a port, such as 12381"));
            }
            (Some(port), None) => Some((host.to_owned(), port)),
            (Some(port), Some(host)) => {
                let host = normalize_host(host).map_err(|reason| {
                    let host = host.escape_debug();
                    let what = format!("--metrics-host `{host}` cannot be used: {reason}");
                    Fatal::new(what, "name a host or an address, without a port")
                })?;
                Some((host, port))
            }
        };
        Ok(Addresses {
            metrics,
            listeners: self.listeners,
            ..Addresses::parse(self.peer_host.as_deref())?
        })
    }
}
