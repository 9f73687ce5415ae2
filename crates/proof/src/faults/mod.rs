//! Fault injection for networks, disks, files and power.

pub mod damage;
pub mod delay;
pub mod disk;
pub mod network;
pub mod power;
