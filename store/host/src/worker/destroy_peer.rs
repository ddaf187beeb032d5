//! How peers leave a worker: the worker condemns the peer, the apply thread writes its tombstone, the worker removes its log, and a helper
//! deletes its data (see `destroy`).

use braid_proto::pb::Region;

use super::{InboundMessage, LogOp, RaftWorker, fatal};
use crate::log::LogWrite;
use crate::meta::RegionState;
use crate::recovery::data_loss::peer_records;
use crate::tasks::{ApplyTask, HelperTask};

impl RaftWorker {
    /// Condemns the peer here if `inbound_message` shows that it was removed: either it says so, or it is addressed to a later peer of the
    /// region.
    pub(super) fn destroy_if_removed(&mut self, inbound_message: &InboundMessage) {
        let Some(own) = self.peers.get(&inbound_message.region).map(|peer| peer.peer_id()) else { return };
        if (inbound_message.gone && inbound_message.to.id == own) || inbound_message.to.id > own {
            self.maybe_destroy(inbound_message.region, own, inbound_message.conf_ver());
        }
    }

    /// Condemns the peer if its configuration is older than `conf_ver`.
    pub(super) fn maybe_destroy(&mut self, region: u64, peer: u64, conf_ver: u64) {
        let Some(live) = self.peers.get_mut(&region).filter(|live| live.peer_id() == peer) else { return };
        if !self.core.is_needed_for_merge(&live.handle) && live.maybe_destroy(conf_ver) {
            self.core.keep_if_superseded(region, peer, conf_ver);
            let own = live.handle.0.peer;
            self.core.schedule_apply(ApplyTask::Tombstone { region, own });
        }
    }

    pub(super) fn maybe_destroy_by_placement(&mut self, region: u64, peer: u64, conf_ver: u64) {
        let Some(live) = self.peers.get_mut(&region).filter(|live| live.peer_id() == peer) else { return };
        if self.core.is_needed_for_merge(&live.handle) {
            return;
        }
        if live.maybe_destroy_by_placement(conf_ver) {
            let own = live.handle.0.peer;
            self.core.schedule_apply(ApplyTask::Tombstone { region, own });
        }
    }

    /// The tombstone is durable, or (if not `tombstoned`) the peer stays after all.
    pub(super) fn on_tombstoned(&mut self, region: u64, peer: u64, tombstoned: bool, data: Option<Box<Region>>) {
        let Some(live) = self.peers.get_mut(&region).filter(|live| live.peer_id() == peer) else { return };
        if !tombstoned {
            return live.cancel_destroy();
        }
        let own = live.handle.0.peer;
        live.abandon();
        self.peers.remove(&region);
        self.dirty.remove(&region);
        self.awake.remove(&region);
        self.compactions.retain(|(id, _)| *id != region);
        self.core.uninitialised_peers.lock().remove(&region);
        let mut write = LogWrite::default();
        write.push(region, LogOp::Clean);
        let grave = Region { id: region, ..Region::default() };
        write.push(region, LogOp::Tombstone(peer_records::of_tombstone(&RegionState::tombstone(grave, own, false))));
        if let Err(error) = self.core.log.write(write, true) {
            fatal(format_args!("the raft log cannot be written: {error}"));
        }
        // CRASH: the log is gone, the data is not. Safe: the tombstone says that the data has to be deleted.
        if let Some(data) = data {
            self.destroying.insert(region);
            self.core.schedule_helper(HelperTask::Clear { region: data });
        }
    }
}
