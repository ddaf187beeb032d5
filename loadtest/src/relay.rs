//! Relays in front of servers on this machine, so that messages from one server to another can be lost on the way.
//!
//! ```text
//!  n1 ──► relay of n2 ══► n2      All processes connect to the relays. Each connection has two directions.
//!     ◄──             ◄══         Blocked from n1 to n2: the upper direction stops, on every connection between the two.
//! ```
//!
//! 1. All members of a cluster know each other by the same addresses, so the address does not show which process connects. The relay finds
//!    this out from the machine (`caller`).
//! 2. A blocked direction behaves as if a firewall dropped everything: connections stay open, neither side gets an error, and data waits in
//!    the sender's queue until the direction is open again. The other direction continues to work. With real packets it would not, because
//!    they would not be acknowledged.

use std::net::{Ipv4Addr, SocketAddr, TcpListener as Bound};
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use anyhow::Context;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

mod caller;

use caller::Callers;
pub use caller::unsupported_reason;

/// Size of a read.
const BUFFER: usize = 64 << 10;
/// Pause after a connection could not be accepted.
const PAUSE: Duration = Duration::from_millis(50);

/// The direction from one server to another, by their numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct RelayDirection {
    pub from: usize,
    /// The receiver, which gets nothing.
    pub to: usize,
}

impl RelayDirection {
    /// The other direction.
    pub fn back(self) -> Self {
        Self { from: self.to, to: self.from }
    }
}

/// One relay for each server. If this is dropped, they end with all connections.
#[derive(Debug)]
pub struct Relays {
    ports: Vec<u16>,
    map: Arc<RelayTable>,
    _serving: JoinSet<()>,
}

/// The state that all connections share.
#[derive(Debug)]
struct RelayTable {
    callers: Callers,
    closed: watch::Sender<Vec<RelayDirection>>,
}

impl Relays {
    /// Relays to servers that listen, or will listen, on these ports of 127.0.0.1. Must be called inside a runtime.
    pub fn start(servers: &[u16]) -> anyhow::Result<Self> {
        let map = Arc::new(RelayTable { callers: Callers::default(), closed: watch::Sender::new(Vec::new()) });
        let (mut ports, mut serving) = (Vec::new(), JoinSet::new());
        for (to, server) in servers.iter().enumerate() {
            let listener = Bound::bind((Ipv4Addr::LOCALHOST, 0)).context("a relay cannot listen on 127.0.0.1")?;
            listener.set_nonblocking(true)?;
            ports.push(listener.local_addr()?.port());
            let server = SocketAddr::from((Ipv4Addr::LOCALHOST, *server));
            serving.spawn(serve(Arc::clone(&map), TcpListener::from_std(listener)?, to, server));
        }
        Ok(Self { ports, map, _serving: serving })
    }

    /// The ports that other processes connect to, in the order of the servers.
    pub fn ports(&self) -> &[u16] {
        &self.ports
    }

    /// Sets the processes that may connect, by their ids: the servers in their order, then others, which have no relay. Before this
    /// call no connection gets through, and later only those of these processes. Only the first call counts.
    pub fn set_callers(&self, processes: Vec<Arc<AtomicU32>>) {
        self.map.callers.set(processes);
    }

    /// Blocks one direction, and opens all others.
    pub fn close(&self, way: RelayDirection) {
        self.close_all(vec![way]);
    }

    /// Blocks these directions, and opens all others.
    pub fn close_all(&self, ways: Vec<RelayDirection>) {
        self.map.closed.send_replace(ways);
    }

    /// Opens every direction. Data that was held back arrives.
    pub fn open(&self) {
        self.close_all(Vec::new());
    }
}

async fn serve(map: Arc<RelayTable>, listener: TcpListener, to: usize, server: SocketAddr) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => _ = connections.spawn(relay(Arc::clone(&map), stream, to, server)),
                // Usually there are too many open files. This ends when other connections are closed.
                Err(_) => sleep(PAUSE).await,
            },
            Some(_) = connections.join_next() => {}
        }
    }
}

/// One connection, until both sides have closed it.
async fn relay(map: Arc<RelayTable>, caller: TcpStream, to: usize, server: SocketAddr) {
    let Some(from) = map.callers.of(&caller).await else { return };
    let way = RelayDirection { from, to };
    // A new connection does not get through either.
    passes(&mut map.closed.subscribe(), way).await;
    let Ok(server) = TcpStream::connect(server).await else { return };
    // If this fails, small messages arrive later, which does no harm.
    let _ = (caller.set_nodelay(true), server.set_nodelay(true));
    let ((from_caller, to_caller), (from_server, to_server)) = (caller.into_split(), server.into_split());
    tokio::join!(
        forward(from_caller, to_server, way, map.closed.subscribe()),
        forward(from_server, to_caller, way.back(), map.closed.subscribe()),
    );
}

/// Forwards data until the sender closes the connection, which then also closes the other side, or until the receiver has closed it.
async fn forward(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    way: RelayDirection,
    mut closed: watch::Receiver<Vec<RelayDirection>>,
) {
    let mut buffer = vec![0; BUFFER];
    loop {
        let read = from.read(&mut buffer).await;
        // The end of a connection is held back like everything else.
        passes(&mut closed, way).await;
        let Ok(count @ 1..) = read else { return };
        if to.write_all(&buffer[..count]).await.is_err() {
            return;
        }
    }
}

/// Waits until a direction is open.
async fn passes(closed: &mut watch::Receiver<Vec<RelayDirection>>, way: RelayDirection) {
    // An error means that the relays have ended, so this connection ends too.
    let _ = closed.wait_for(|closed| !closed.contains(&way)).await.map(drop);
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    /// Longer than loopback takes; used to check that nothing arrives.
    const MOMENT: Duration = Duration::from_millis(50);

    /// Server 0, with a connection from server 1, which is this process.
    async fn connected() -> (Relays, TcpStream, TcpStream) {
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let relays = Relays::start(&[server.local_addr().unwrap().port(), 1]).unwrap();
        relays.set_callers([0, std::process::id()].map(|pid| Arc::new(AtomicU32::new(pid))).to_vec());
        let dialled = TcpStream::connect(("127.0.0.1", relays.ports()[0])).await.unwrap();
        let accepted = server.accept().await.unwrap().0;
        (relays, dialled, accepted)
    }

    async fn is_held_up(from: &mut TcpStream, to: &mut TcpStream, what: &str) -> bool {
        from.write_all(what.as_bytes()).await.unwrap();
        timeout(MOMENT, to.read(&mut [0; 1])).await.is_err()
    }

    async fn arrives(to: &mut TcpStream, what: &str) {
        let mut read = vec![0; what.len()];
        to.read_exact(&mut read).await.unwrap();
        assert_eq!(read, what.as_bytes());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn one_way_is_closed_and_the_way_back_goes_on() {
        let (relays, mut one, mut zero) = connected().await;
        one.write_all(b"before").await.unwrap();
        arrives(&mut zero, "before").await;
        relays.close(RelayDirection { from: 1, to: 0 });
        assert!(is_held_up(&mut one, &mut zero, "there").await);
        zero.write_all(b"back").await.unwrap();
        arrives(&mut one, "back").await;
        // The other direction of the same connection is blocked: what was held back arrives.
        relays.close(RelayDirection { from: 0, to: 1 });
        arrives(&mut zero, "there").await;
        assert!(is_held_up(&mut zero, &mut one, "late").await);
        relays.open();
        arrives(&mut one, "late").await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_end_of_a_connection_is_told_when_the_way_is_open() {
        let (relays, one, mut zero) = connected().await;
        relays.close(RelayDirection { from: 1, to: 0 });
        drop(one);
        assert!(timeout(MOMENT, zero.read(&mut [0; 1])).await.is_err());
        relays.open();
        assert_eq!(zero.read(&mut [0; 1]).await.unwrap(), 0);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn who_dials_a_server_that_is_off_is_hung_up_on() {
        let (relays, ..) = connected().await;
        let mut dialled = TcpStream::connect(("127.0.0.1", relays.ports()[1])).await.unwrap();
        assert!(matches!(dialled.read(&mut [0; 1]).await, Ok(0) | Err(_)));
    }
}
