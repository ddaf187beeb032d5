//! The sending side: chooses the way for each frame and snapshot.

use std::collections::BTreeMap;
use std::sync::Arc;

use braid_proto::id::ClusterId;
use braid_proto::pb::{Domain, RaftFrame};
use metrics::counter;
use parking_lot::{Mutex, RwLock};
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use super::connection::{RaftConnection, RaftConnectionKey};
use super::send_snapshot::{ReportOnce, SendSnapshot};
use super::{AddressBook, LocalRegistry};
use crate::low_priority::in_background;
use crate::metrics::SendMetrics;
use crate::{SnapshotStream, Transport};

/// The [`Transport`] of a process: directly to hosts of the same process, over gRPC to all others.
///
/// Dropping it ends its connections.
pub struct GrpcTransport {
    runtime: Handle,
    cluster: ClusterId,
    book: AddressBook,
    local: LocalRegistry,
    connections: RwLock<BTreeMap<RaftConnectionKey, Arc<RaftConnection>>>,
    tasks: Mutex<JoinSet<()>>,
}

impl GrpcTransport {
    /// A transport of cluster `cluster` whose tasks run on `runtime`. It looks for hosts in `local` first, then in `book`.
    pub fn new(runtime: Handle, cluster: ClusterId, book: AddressBook, local: LocalRegistry) -> Self {
        book.follow(local.links());
        GrpcTransport { runtime, cluster, book, local, connections: RwLock::default(), tasks: Mutex::default() }
    }

    fn connection(&self, key: RaftConnectionKey) -> Option<Arc<RaftConnection>> {
        if let Some(lane) = self.connections.read().get(&key) {
            return Some(Arc::clone(lane));
        }
        self.book.get(key.domain, key.to)?;
        let mut lanes = self.connections.write();
        let lane = lanes.entry(key).or_insert_with(|| {
            let lane = Arc::new(RaftConnection::new(key, self.cluster, self.local.links().of(key)));
            self.tasks.lock().spawn_on(Arc::clone(&lane).run(self.book.clone()), &self.runtime);
            lane
        });
        Some(Arc::clone(lane))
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
        let sent = match self.connection(key) {
            Some(lane) => lane.send(frame),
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
        let lanes = self.connections.read();
        let own =
            lanes.range(RaftConnectionKey { domain, from, to: 0 }..=RaftConnectionKey { domain, from, to: u64::MAX });
        own.filter(|(_, lane)| lane.is_unreachable()).map(|(key, _)| key.to).collect()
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
