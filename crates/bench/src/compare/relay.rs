//! Distance between members: a TCP relay that delays all bytes, however many are under way.
//!
//! It sleeps in threads. The proxy of `crates/proof` uses tokio's timers, which round up to whole
//! milliseconds and would add up to 2 ms to a round trip of 5 ms.

use std::{
    io::{self, Read as _, Write as _},
    net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream},
    sync::{Arc, mpsc::sync_channel},
    thread,
    time::{Duration, Instant},
};

/// Maximum number of bytes that are read at once.
const PIECE_BYTES: usize = 256 << 10;

/// Maximum number of pieces under way in one direction. Further bytes wait in the kernel.
const PIECES: usize = 4_096;

/// Relay to one address. Dropping it closes its port; connections end with either of their sides.
#[derive(Debug)]
pub struct Relay {
    address: SocketAddr,
    /// The accepting thread ends when this is gone.
    alive: Option<Arc<()>>,
}

impl Relay {
    /// Starts to relay from a free port of the target's host.
    ///
    /// # Errors
    /// When there is no free port.
    pub fn start(target: SocketAddr, round_trip: Duration) -> io::Result<Self> {
        let listener = TcpListener::bind((target.ip(), 0))?;
        let address = listener.local_addr()?;
        let alive = Arc::new(());
        let owner = Arc::downgrade(&alive);
        thread::spawn(move || {
            for near in listener.incoming().take_while(|_| owner.strong_count() > 0).flatten() {
                // If the target is down, the near side sees its connection end.
                let _ = connect(near, target, round_trip / 2);
            }
        });
        Ok(Self { address, alive: Some(alive) })
    }

    /// Returns the address that leads to the target.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.alive = None;
        // Wakes the accepting thread. This fails only if it has ended.
        let _ = TcpStream::connect(self.address);
    }
}

fn connect(near: TcpStream, target: SocketAddr, delay: Duration) -> io::Result<()> {
    let far = TcpStream::connect(target)?;
    near.set_nodelay(true)?;
    far.set_nodelay(true)?;
    carry(near.try_clone()?, far.try_clone()?, delay);
    carry(far, near, delay);
    Ok(())
}

/// Starts the threads that move the bytes of one direction, and then its end.
fn carry(mut from: TcpStream, mut to: TcpStream, delay: Duration) {
    let (sender, under_way) = sync_channel::<(Instant, Vec<u8>)>(PIECES);
    thread::spawn(move || {
        let mut buffer = vec![0; PIECE_BYTES];
        loop {
            let length = from.read(&mut buffer).unwrap_or(0);
            let sent = sender.send((Instant::now() + delay, buffer[..length].to_vec()));
            if length == 0 || sent.is_err() {
                return;
            }
        }
    });
    thread::spawn(move || {
        for (due, piece) in under_way {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if to.write_all(&piece).is_err() {
                break;
            }
        }
        // Fails only if the connection has ended already.
        let _ = to.shutdown(Shutdown::Write);
    });
}

/// Returns the median time that a byte really takes through such a relay and back.
///
/// # Errors
/// When there is no free port.
pub fn measure(round_trip: Duration) -> io::Result<Duration> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let relay = Relay::start(listener.local_addr()?, round_trip)?;
    let mut near = TcpStream::connect(relay.address())?;
    let (mut far, _) = listener.accept()?;
    let mut times = [Duration::ZERO; 9];
    for time in &mut times {
        let begun = Instant::now();
        near.write_all(&[0])?;
        far.read_exact(&mut [0])?;
        far.write_all(&[0])?;
        near.read_exact(&mut [0])?;
        *time = begun.elapsed();
    }
    times.sort_unstable();
    Ok(times[times.len() / 2])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_never_early() {
        let round_trip = Duration::from_millis(10);
        assert!(measure(round_trip).expect("a round trip") >= round_trip);
    }
}
