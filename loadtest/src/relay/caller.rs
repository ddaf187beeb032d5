//! Finds out from /proc which process on this machine has opened a connection.
//!
//! A scan reads the machine's whole table of sockets, so all waiting connections share one scan. With a scan for each connection, a busy
//! machine would not recover: servers give up on slow connections and open new ones, which add more scans.

use std::collections::HashMap;
use std::net::{self, SocketAddr};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use anyhow::Context;
use braid_world::backoff::Backoff;
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::resources::socket_inodes;

/// How often to look for the connecting process. It may connect before its id is known here.
const ATTEMPTS_MAX: u32 = 6;
const BACKOFF: Backoff = Backoff::from_millis(50, 400);

/// The caller's address and the address that it has dialled.
type Connection = (SocketAddr, SocketAddr);

/// The processes that may connect.
#[derive(Debug, Default)]
pub struct Callers {
    pids: OnceLock<Vec<Arc<AtomicU32>>>,
    /// The number of scans that have begun.
    scans: AtomicU64,
    /// The result of the last scan. It is locked during a scan.
    owners: Mutex<HashMap<Connection, usize>>,
}

impl Callers {
    /// Sets the ids of the processes. Only the first call counts.
    pub fn set(&self, pids: Vec<Arc<AtomicU32>>) {
        self.pids.get_or_init(|| pids);
    }

    /// The index of the process that has opened an accepted connection, if it is one of these processes.
    pub async fn of(&self, accepted: &TcpStream) -> Option<usize> {
        let connection = (accepted.peer_addr().ok()?, accepted.local_addr().ok()?);
        for attempt in 0..ATTEMPTS_MAX {
            if let Some(owner) = self.look_up(connection).await {
                return Some(owner);
            }
            sleep(BACKOFF.after(attempt)).await;
        }
        None
    }

    /// Answers from a scan that begins after this call.
    async fn look_up(&self, connection: Connection) -> Option<usize> {
        let scans_before = self.scans.load(Ordering::SeqCst);
        let mut owners = self.owners.lock().await;
        if self.scans.load(Ordering::SeqCst) == scans_before {
            self.scans.fetch_add(1, Ordering::SeqCst);
            let pids: Vec<u32> = self.pids.get().into_iter().flatten().map(|pid| pid.load(Ordering::Relaxed)).collect();
            *owners = spawn_blocking(move || scan(&pids)).await.ok()?.ok()?;
        }
        owners.get(&connection).copied()
    }
}

/// Why this is impossible on this machine, if it is. This tries it.
pub fn unsupported_reason() -> Option<String> {
    let finds_own = || -> anyhow::Result<bool> {
        let listener = net::TcpListener::bind("127.0.0.1:0").context("cannot listen on 127.0.0.1")?;
        let dialled = listener.local_addr()?;
        let caller = net::TcpStream::connect(dialled)?;
        Ok(scan(&[std::process::id()])?.contains_key(&(caller.local_addr()?, dialled)))
    };
    match finds_own() {
        Ok(true) => None,
        Ok(false) => Some("this machine does not show in /proc which process has dialled a connection".to_owned()),
        Err(error) => Some(format!("{error:#}")),
    }
}

/// The open connections of some processes, each with the index of its process in `pids`. A process that has ended has none.
fn scan(pids: &[u32]) -> anyhow::Result<HashMap<Connection, usize>> {
    let mut owners = HashMap::new();
    for (index, &pid) in pids.iter().enumerate() {
        owners.extend(socket_inodes(pid).into_iter().flatten().map(|inode| (inode, index)));
    }
    let sockets = procfs::net::tcp().context("cannot read the table of sockets in /proc")?;
    let owned = sockets
        .iter()
        .filter_map(|socket| Some(((socket.local_address, socket.remote_address), *owners.get(&socket.inode)?)));
    Ok(owned.collect())
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use futures::future::join_all;
    use tokio::net::TcpListener;

    use super::*;

    /// The dialling end and the accepted end.
    async fn connect(listener: &TcpListener) -> (TcpStream, TcpStream) {
        let dialling = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (dialling, listener.accept().await.unwrap().0)
    }

    #[tokio::test]
    async fn the_own_process_is_known_among_others() {
        assert_eq!(unsupported_reason(), None);
        let (listener, callers) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), Callers::default());
        let (_open, early) = connect(&listener).await;
        assert_eq!(callers.look_up((early.peer_addr().unwrap(), early.local_addr().unwrap())).await, None);
        callers.set([0, std::process::id()].map(|pid| Arc::new(AtomicU32::new(pid))).to_vec());
        assert_eq!(callers.of(&early).await, Some(1));
        let (_open, late) = connect(&listener).await;
        assert_eq!(callers.of(&late).await, Some(1));
        let (_, closed) = connect(&listener).await;
        assert_eq!(callers.of(&closed).await, None);
    }

    #[tokio::test]
    async fn connections_that_wait_during_a_scan_share_the_next_one() {
        let callers = Callers::default();
        let address = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let scanning = callers.owners.lock().await;
        let mut waiting = join_all((1..=20).map(|port| callers.look_up((address(port), address(1)))));
        assert!((&mut waiting).now_or_never().is_none());
        drop(scanning);
        assert_eq!(waiting.await, [None; 20]);
        assert_eq!(callers.scans.load(Ordering::SeqCst), 1);
    }
}
