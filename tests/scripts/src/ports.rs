//! Free TCP ports for the servers that tests and `loadtest` start, also when several of those run at once.

use std::collections::VecDeque;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr as UnixAddress, UnixDatagram};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

/// Ports are taken from below the kernel's range for outgoing connections. Otherwise such a connection could take a port between our check
/// and the server's start.
const PORTS: std::ops::Range<u64> = 20_000..32_000;

/// How many of its newest ports a process keeps others from choosing. Each takes an open file.
const CLAIMS_MAX: usize = 256;

/// Keeps other processes from choosing `port`, also before its server has started and while that is down. False if one has chosen it.
fn claim(port: u16) -> bool {
    static CLAIMS: Mutex<VecDeque<UnixDatagram>> = Mutex::new(VecDeque::new());
    let name = UnixAddress::from_abstract_name(format!("braid-port-{port}"));
    let Ok(claim) = name.and_then(|name| UnixDatagram::bind_addr(&name)) else { return false };
    let mut claims = CLAIMS.lock().unwrap_or_else(PoisonError::into_inner);
    claims.truncate(CLAIMS_MAX - 1);
    claims.push_front(claim);
    true
}

/// A free TCP port of 127.0.0.1. A process gets no port twice until it has had all others.
pub fn free_port() -> io::Result<u16> {
    static GIVEN: AtomicU64 = AtomicU64::new(0);
    let count = PORTS.end - PORTS.start;
    // Processes start at different numbers, so that they rarely check the same port at the same time.
    let first = u64::from(std::process::id()).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(32) % count;
    for _ in 0..count {
        let port = PORTS.start + (first + GIVEN.fetch_add(1, Ordering::Relaxed)) % count;
        let port = u16::try_from(port).expect("below 65536");
        if claim(port) && TcpListener::bind(("127.0.0.1", port)).is_ok() {
            return Ok(port);
        }
    }
    Err(io::Error::new(io::ErrorKind::AddrInUse, format!("no free port between {} and {}", PORTS.start, PORTS.end)))
}

/// An address that refuses connections. A port that the kernel has just assigned and freed would not do: the kernel may assign it to the
/// listener of another test next.
///
/// # Panics
/// If no port is free.
pub fn closed_address() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], free_port().expect("a free port")))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: std::time::Duration = std::time::Duration::from_secs(60);

    #[test]
    fn free_ports_differ_and_can_be_bound() {
        let ports: Vec<_> = (0..20).map(|_| free_port().unwrap()).collect();
        let begin = std::time::Instant::now();
        // A child that another test starts meanwhile has a copy of the socket that checked the port, until it runs its program.
        let bind = |port: u16| loop {
            match TcpListener::bind(("127.0.0.1", port)) {
                Ok(listener) => break listener,
                Err(error) => assert!(begin.elapsed() < LONG, "port {port}: {error}"),
            }
            std::thread::yield_now();
        };
        let listeners: Vec<_> = ports.into_iter().map(bind).collect();
        assert_eq!(listeners.len(), 20);
    }

    #[test]
    fn a_port_that_was_chosen_cannot_be_claimed_again() {
        assert!(!claim(free_port().unwrap()));
    }
}
