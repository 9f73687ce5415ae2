//! Unit tests of the state machine over the in-memory engine.

mod auth;
mod backup;
mod deletions;
mod forgetting;
mod key_history;
mod key_index;
mod kv;
mod members;
mod pointers;
mod range;
mod replay;
mod replication;
mod stamps;
mod state;
mod support;

use support::*;
