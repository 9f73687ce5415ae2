//! Fuzzing of everything in metastore that reads bytes.
//!
//! Each input is generated from a seed and its number, so that it can be reproduced. About a third
//! are random bytes. The others follow the format that they claim to have, and most of those are
//! then damaged. No input may cause a panic, take memory out of proportion to its size, or stop a
//! member from working.
//!
//! | module | contents |
//! |---|---|
//! | [`dice`] | random choices |
//! | [`shape`], [`tree`], [`raft_message`] | structure of messages, and valid ones |
//! | [`mutate`] | mutations of bytes |
//! | [`run`], [`memory`] | running inputs, and reporting failures |
//! | [`rig`] | a member in memory |
//! | [`decoders`] | decoders within this process |
//! | [`requests`] | whole requests to a member, in a separate process or in this one |
//! | [`targets`] | all targets by name, and how many inputs each must accept and reject |

pub mod decoders;
pub mod dice;
pub mod memory;
pub mod mutate;
pub mod raft_message;
pub mod requests;
pub mod rig;
pub mod run;
pub mod shape;
pub mod targets;
pub mod tree;
