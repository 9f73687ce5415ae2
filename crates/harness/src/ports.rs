//! Reserves ports on 127.0.0.1 for this process, also while a member is down.

use std::{
    io::{Error, Result},
    net::TcpListener,
    sync::{Mutex, PoisonError},
};

/// First port. All ports are below the ephemeral range, from which an outgoing connection could
/// otherwise take the port of a stopped member.
const FIRST_PORT: u16 = 13_000;

/// Number of ports in a block. A process reserves whole blocks.
const BLOCK_PORTS: u16 = 1_000;

/// Number of blocks, up to port 30,999.
const BLOCKS: u16 = 18;

struct Block {
    /// Listener on the block's first port. It keeps other processes that reserve ports in the same
    /// way out of the block as long as this process lives.
    _claim: TcpListener,
    next: u16,
    end: u16,
}

fn claim_block() -> Option<Block> {
    let offset = std::process::id() % u32::from(BLOCKS);
    (0..u32::from(BLOCKS)).find_map(|step| {
        let block = u16::try_from((offset + step) % u32::from(BLOCKS)).ok()?;
        let first = FIRST_PORT + block * BLOCK_PORTS;
        let claim = TcpListener::bind(("127.0.0.1", first)).ok()?;
        Some(Block { _claim: claim, next: first + 1, end: first + BLOCK_PORTS })
    })
}

/// Returns a port on which no process listens, and which this process has not returned before.
///
/// # Errors
/// When there is none left.
pub fn free_port() -> Result<u16> {
    // A lock because tests of one process run concurrently. The last block is in use. A long run
    // takes several blocks, and keeps all of them reserved.
    static BLOCKS_TAKEN: Mutex<Vec<Block>> = Mutex::new(Vec::new());
    let none = || Error::other("there is no free port left between 13000 and 30999");
    let mut blocks = BLOCKS_TAKEN.lock().unwrap_or_else(PoisonError::into_inner);
    loop {
        if let Some(block) = blocks.last_mut() {
            while block.next < block.end {
                let port = block.next;
                block.next += 1;
                if TcpListener::bind(("127.0.0.1", port)).is_ok() {
                    return Ok(port);
                }
            }
        }
        blocks.push(claim_block().ok_or_else(none)?);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn ports_are_unique_over_several_blocks() {
        let ports: Vec<_> = (0..=BLOCK_PORTS).map(|_| free_port().expect("a port")).collect();
        assert_eq!(ports.iter().collect::<BTreeSet<_>>().len(), ports.len());
    }
}
