//! Connections of a process to its own peer port, if that port uses TLS. They stay inside the process, and so need no certificate.
//!
//! A server's store and proxy call its placement member through that port. etcd makes no such calls, so a single etcd member serves its
//! clients whatever the state of its peer certificate. A single braid server must do the same.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Mutex, PoisonError};

use braid_tls::Dialler;
use braid_world::world::{ByteStream, Dial, DialOptions};
use tokio::io::duplex;
use tokio::sync::mpsc;

use super::tls_handshakes::ClusterStream;

/// Bytes that a connection holds in each direction before its writer has to wait.
const BUFFER_BYTES: usize = 256 << 10;
/// Connections that wait for the port to accept them.
const BACKLOG: usize = 64;

/// The addresses at which this process reaches its peer port, and the queue of that port's connections.
static PORT: Mutex<Option<(Vec<SocketAddr>, mpsc::Sender<ClusterStream>)>> = Mutex::new(None);

/// The connections that this process makes to its own peer port.
pub(super) type OwnConnections = mpsc::Receiver<ClusterStream>;

/// From now on, the connections of this process to exactly these `addresses` arrive at the result.
pub(super) fn listen(addresses: Vec<SocketAddr>) -> OwnConnections {
    let (sender, connections) = mpsc::channel(BACKLOG);
    *PORT.lock().unwrap_or_else(PoisonError::into_inner) = Some((addresses, sender));
    connections
}

/// Connects to the processes of the cluster, including this one.
pub struct PeerDialler {
    /// For all other processes.
    pub network: Dialler,
    /// Whether the peer port verifies the certificates of its callers. This process then counts as verified too. Otherwise it must not,
    /// because it relays the calls of others.
    pub verifies_callers: bool,
}

impl Dial for PeerDialler {
    fn dial(&self, way: DialOptions) -> Pin<Box<dyn Future<Output = io::Result<Box<dyn ByteStream>>> + Send>> {
        let port = PORT.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let Some((_, port)) = port.filter(|(addresses, _)| *addresses == way.addresses) else {
            return self.network.dial(way);
        };
        let is_verified = self.verifies_callers;
        Box::pin(async move {
            let (ours, stream) = duplex(BUFFER_BYTES);
            let sent = port.send(ClusterStream::Own { stream, is_verified }).await;
            sent.map_err(|_| io::Error::from(io::ErrorKind::ConnectionRefused))?;
            Ok(Box::new(ours) as Box<dyn ByteStream>)
        })
    }
}
