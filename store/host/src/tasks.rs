//! The work that the threads of a host pass to each other. What raft workers receive is in [`crate::mailbox`].

use std::sync::Arc;

use braid_proto::pb::{Peer, Region, SnapshotManifest};
use raft::eraftpb::Entry;

use crate::liveness::store_liveness::MonotonicTime;
use crate::mailbox::SnapshotDir;
use crate::meta::{ApplyState, RaftState};
use crate::peer_handle::PeerHandle;
use crate::snapshot_stream::SnapshotSendPermit;
use crate::{ProposalCallback, RegionMachine};

mod apply_queues;

pub(crate) use apply_queues::ApplyQueues;

/// Work for the apply thread. The queue is unbounded, but workers pass on no more entries while those on their way exceed a limit in bytes.
pub(crate) enum ApplyTask {
    /// A new peer. It replaces everything known about its region.
    Register(Box<ApplyDelegate>),
    /// The entries of one pass of a worker, and when it handed them on.
    Committed(Vec<CommittedEntries>, MonotonicTime),
    /// A reader waits for entries of this region.
    Wanted(u64),
    /// The worker has given up this peer, and sends no more of its entries.
    Tombstone {
        region: u64,
        own: Peer,
    },
    /// A raft snapshot of its target, or a recovery, has ended this peer. `rest` is the part of its data that must be deleted.
    Absorbed {
        region: u64,
        own: Peer,
        rest: Option<Box<Region>>,
    },
    /// The host itself could not read data of this region.
    Damaged {
        region: u64,
        why: String,
    },
    Stop,
}

impl ApplyTask {
    pub fn region(&self) -> Option<u64> {
        match *self {
            Self::Committed(..) | Self::Stop => None,
            Self::Register(ref delegate) => Some(delegate.handle.id()),
            Self::Wanted(region)
            | Self::Tombstone { region, .. }
            | Self::Absorbed { region, .. }
            | Self::Damaged { region, .. } => Some(region),
        }
    }
}

/// A region's state on the apply thread.
pub(crate) struct ApplyDelegate {
    pub handle: PeerHandle,
    pub machine: Arc<dyn RegionMachine>,
    pub state: ApplyState,
}

/// Committed entries of one region, for the apply thread.
pub(crate) struct CommittedEntries {
    pub region: u64,
    pub peer: u64,
    pub entries: Vec<Entry>,
    /// Callbacks of the proposers, by index.
    pub done: Vec<(u64, ProposalCallback)>,
    /// The term, if this peer leads it and the term's first entry is among the entries.
    pub lead: Option<u64>,
    pub bytes: usize,
    /// Nothing is known to wait for these entries: the region is led elsewhere, and they only change its data.
    pub can_wait: bool,
}

impl CommittedEntries {
    /// Adds the next entries of the same peer.
    pub fn append(&mut self, next: Self) {
        assert_eq!((self.region, self.peer), (next.region, next.peer), "entries of another peer");
        self.entries.extend(next.entries);
        self.done.extend(next.done);
        self.lead = next.lead.or(self.lead);
        self.bytes += next.bytes;
        self.can_wait &= next.can_wait;
    }
}

pub(crate) enum HelperTask {
    Generate(BuildSnapshotTask),
    /// Writes the intent to install a raft snapshot.
    WriteIntent(Box<InstallSnapshotTask>),
    Install(Box<InstallSnapshotTask>),
    /// Deletes the data of a destroyed peer.
    Clear {
        region: Box<Region>,
    },
    /// The region no longer counts on the peer that was given up here.
    ForgetLostPeer {
        region: u64,
    },
    Stop,
}

/// The leader `peer` needs a raft snapshot for the peer `to`.
pub(crate) struct BuildSnapshotTask {
    pub region: u64,
    pub peer: u64,
    pub to: u64,
    pub is_repair: bool,
    pub permit: SnapshotSendPermit,
}

/// A raft snapshot that is to replace a region's data here.
pub(crate) struct InstallSnapshotTask {
    pub handle: PeerHandle,
    pub region: Region,
    /// The region before; `None` if the peer had nothing.
    pub replaced: Option<Region>,
    pub manifest: SnapshotManifest,
    pub dir: SnapshotDir,
    pub apply: ApplyState,
    pub raft_state: RaftState,
}

/// An applied entry has truncated a region's log. The bytes can be deleted once the database is durable.
pub(crate) enum LogPurgeTask {
    Region { region: u64, peer: u64, index: u64 },
    Stop,
}
