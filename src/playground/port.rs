//! Reserves a port for a child process, which binds it later.

use std::{
    io,
    net::{Ipv4Addr, Shutdown, TcpListener, TcpStream},
};

/// Returns a free port that the kernel gives to no other process for the next minute.
///
/// The end of a connection that closes first keeps its port in `TIME_WAIT`. Linux then skips that port
/// when it picks one, but a listener with `SO_REUSEADDR` can still name it. Rust and Go set that option.
pub fn reserve() -> io::Result<u16> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let address = listener.local_addr()?;
    let _caller = TcpStream::connect(address)?;
    // Dropping would not close this end first if another thread has just forked.
    listener.accept()?.0.shutdown(Shutdown::Write)?;
    Ok(address.port())
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_kernel_picks_no_reserved_port() {
        let reserved: BTreeSet<_> = (0..100).map(|_| reserve().unwrap()).collect();
        assert_eq!(reserved.len(), 100);
        // Without the reservation, the kernel picks one of them about once in 70 times.
        for _ in 0..2_000 {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
            assert!(!reserved.contains(&listener.local_addr().unwrap().port()));
        }
    }
}
