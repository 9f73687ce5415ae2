//! The one way to reach a cluster of metastore or etcd.
//!
//! An [`endpoint`] opens a [`socket`] to a member, with the settings of [`tls`], and [`login`]
//! gets a token from it. [`client`] picks a member and decides which requests may be repeated.
//! [`failure`] has the reasons why a member cannot be used, and [`error`] turns them and the
//! answers of servers into one line with a remedy and an exit code. [`quantity`] and [`time`] read
//! what people type, [`text`] escapes what they are shown, and a [`report`] is a result in text and
//! JSON. [`kubernetes`] decodes the objects of that system, and a [`panel`] is a live screen.

pub mod client;
pub mod endpoint;
pub mod error;
pub mod failure;
pub mod kubernetes;
pub mod login;
pub mod panel;
pub mod quantity;
pub mod report;
pub mod socket;
pub mod text;
pub mod time;
pub mod tls;

pub use client::{Client, Mode};
pub use endpoint::{Access, Endpoint};
pub use error::{Error, Exit};
pub use failure::{Failure, Unusable};
pub use login::{Login, Pass};
pub use report::{Format, Report};
pub use socket::Socket;
pub use tls::{Protocol, Tls, TlsFiles};

/// Returns the settings of property tests, which repeat the same cases in every run.
#[cfg(test)]
fn seeded() -> proptest::test_runner::Config {
    use proptest::test_runner::{Config, RngSeed};
    Config { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() }
}
