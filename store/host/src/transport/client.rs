//! The sending side: chooses the way for each frame and snapshot.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use braid_proto::id::ClusterId;
use braid_proto::pb::{Domain, RaftFrame};
use metrics::counter;
use parking_lot::{Mutex, RwLock};
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::debug;

use super::connection::{RaftConnection, RaftConnectionKey};
use super::reachability::HostLink;
use super::send_snapshot::{ReportOnce, SendSnapshot};
use super::{AddressBook, LocalRegistry, name};
use crate::low_priority::in_background;
use crate::metrics::SendMetrics;
use crate::{SnapshotStream, Transport};

/// A connection is closed after this long without a frame. Hosts that share a region send each other several a second.
pub(super) const IDLE_MAX: Duration = Duration::from_secs(60);

type Connections = RwLock<BTreeMap<RaftConnectionKey, Arc<RaftConnection>>>;

/// The [`Transport`] of a process: directly to hosts of the same process, over gRPC to all others.
///
/// Dropping it ends its connections.
pub struct GrpcTransport {
    runtime: Handle,
    cluster: ClusterId,
    book: AddressBook,
    local: LocalRegistry,
    connections: Arc<Connections>,
    tasks: Mutex<JoinSet<()>>,
}

impl GrpcTransport {
    /// A transport of cluster `cluster` whose tasks run on `runtime`. It looks for hosts in `local` first, then in `book`.
    pub fn new(runtime: Handle, cluster: ClusterId, book: AddressBook, local: LocalRegistry) -> Self {
        book.follow(local.links());
        GrpcTransport { runtime, cluster, book, local, connections: Arc::default(), tasks: Mutex::default() }
    }

    /// Queues `frame` in its connection, which is opened if there is none. The map stays locked meanwhile, so that the connection is not
    /// closed as idle.
    /// `None`: the host's address is unknown.
    fn send_in_connection(&self, key: RaftConnectionKey, frame: RaftFrame) -> Option<bool> {
        if let Some(connection) = self.connections.read().get(&key) {
            return Some(connection.send(frame));
        }
        self.book.get(key.domain, key.to)?;
        Some(self.connections.write().entry(key).or_insert_with(|| self.open_connection(key)).send(frame))
    }

    fn open_connection(&self, key: RaftConnectionKey) -> Arc<RaftConnection> {
        let link = self.local.links().of(key);
        let connection = Arc::new(RaftConnection::new(key, self.cluster, Arc::clone(&link)));
        let running = Arc::clone(&connection).run(self.book.clone());
        let removed = remove_when_idle(Arc::clone(&self.connections), key, link);
        let mut tasks = self.tasks.lock();
        while tasks.try_join_next().is_some() {}
        let task = async move {
            tokio::select! {
                biased;
                () = running => {}
                () = removed => {}
            }
        };
        tasks.spawn_on(task, &self.runtime);
        connection
    }
}

/// Removes the connection of `key` once nothing has been sent for [`IDLE_MAX`].
async fn remove_when_idle(connections: Arc<Connections>, key: RaftConnectionKey, link: Arc<HostLink>) {
    loop {
        sleep(IDLE_MAX.saturating_sub(link.idle_for())).await;
        let mut connections = connections.write();
        if link.idle_for() >= IDLE_MAX {
            connections.remove(&key);
            link.end();
            debug!(to = name(key.domain, key.to), "closed an idle connection");
            return;
        }
    }
}

impl Transport for GrpcTransport {
    fn send(&self, mut frame: RaftFrame) -> bool {
        let Ok(domain) = Domain::try_from(frame.domain) else { return false };
        let key = RaftConnectionKey { domain, from: frame.from_host, to: frame.to_host };
        if let Some(inbound) = self.local.get(domain, key.to) {
            frame.cluster_id = self.cluster.0;
            inbound.receive(frame);
            return true;
        }
        let sent = match self.send_in_connection(key, frame) {
            Some(is_queued) => is_queued,
            None => {
                // The host's address is unknown, but the link is wanted all the same.
                self.local.links().of(key).record_send_attempt();
                SendMetrics::to(domain, key.to).failures.increment(1);
                false
            }
        };
        if !sent {
            counter!("braid_raft_frames_dropped_total").increment(1);
        }
        sent
    }

    fn unreachable(&self, domain: Domain, from: u64) -> Vec<u64> {
        let connections = self.connections.read();
        let own = connections
            .range(RaftConnectionKey { domain, from, to: 0 }..=RaftConnectionKey { domain, from, to: u64::MAX });
        own.filter(|(_, connection)| connection.is_unreachable()).map(|(key, _)| key.to).collect()
    }

    fn send_snapshot(
        &self,
        mut frame: RaftFrame,
        data: SnapshotStream,
        done: Box<dyn FnOnce(Result<(), String>) + Send>,
    ) {
        frame.cluster_id = self.cluster.0;
        let outcome = ReportOnce::new(done);
        let task = SendSnapshot { frame, data, book: self.book.clone(), local: self.local.clone() };
        self.runtime.spawn(async move {
            let ended = in_background(task.run()).await;
            outcome.report(ended.unwrap_or_else(|error| Err(format!("the snapshot's task has failed: {error}"))));
        });
    }
}
