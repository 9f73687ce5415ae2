//! The client of the commands: that of `metastore_client`, to which `scan` and `txn` add methods.

use std::ops::{Deref, DerefMut};

pub use metastore_client::client::{Mode, PAUSE};

/// Client of a cluster.
pub struct Client(pub metastore_client::Client);

impl Client {
    /// Returns a client of the same members, for requests that run beside those of this one.
    pub fn fork(&self) -> Self {
        Self(self.0.fork())
    }

    /// Returns one client for each endpoint.
    pub fn each(&self) -> Vec<Self> {
        self.0.each().into_iter().map(Self).collect()
    }

    /// Returns a client for the URLs that a member advertises.
    pub fn at(&self, urls: &[String]) -> Option<Self> {
        self.0.at(urls).map(Self)
    }
}

impl Deref for Client {
    type Target = metastore_client::Client;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for Client {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}
