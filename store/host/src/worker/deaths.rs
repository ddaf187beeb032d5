//! How peers leave a worker: the worker condemns the peer, the apply thread writes its tombstone, the worker removes its log, and a helper
//! deletes its data (see `destroy`).

use braid_proto::pb::Region;

use super::{InboundMessage, LogOp, Worker, fatal};
use crate::data_loss::notes;
use crate::log::LogWrite;
use crate::meta::RegionState;
use crate::tasks::{ApplyTask, HelperTask};

impl Worker {
    /// Condemns the peer here if `letter` shows that it was removed: either it says so, or it is addressed to a later peer of the region.
    pub(super) fn condemn_if_removed(&mut self, letter: &InboundMessage) {
        let Some(own) = self.peers.get(&letter.region).map(|peer| peer.peer_id()) else { return };
        if (letter.gone && letter.to.id == own) || letter.to.id > own {
            self.condemn(letter.region, own, letter.conf_ver());
        }
    }

    /// Condemns the peer if its configuration is older than `conf_ver`.
    pub(super) fn condemn(&mut self, region: u64, peer: u64, conf_ver: u64) {
        let Some(live) = self.peers.get_mut(&region).filter(|live| live.peer_id() == peer) else { return };
        if !self.core.is_kept(&live.handle) && live.condemn(conf_ver) {
            self.core.keep_if_outdone(region, peer, conf_ver);
            let own = live.handle.0.peer;
            self.core.apply_later(ApplyTask::Bury { region, own });
        }
    }

    pub(super) fn condemn_by_placement(&mut self, region: u64, peer: u64, conf_ver: u64) {
        let Some(live) = self.peers.get_mut(&region).filter(|live| live.peer_id() == peer) else { return };
        if self.core.is_kept(&live.handle) {
            return;
        }
        if live.condemn_by_placement(conf_ver) {
            let own = live.handle.0.peer;
            self.core.apply_later(ApplyTask::Bury { region, own });
        }
    }

    /// The tombstone is durable, or (if not `buried`) the peer stays after all.
    pub(super) fn on_buried(&mut self, region: u64, peer: u64, buried: bool, data: Option<Box<Region>>) {
        let Some(live) = self.peers.get_mut(&region).filter(|live| live.peer_id() == peer) else { return };
        if !buried {
            return live.pardon();
        }
        let own = live.handle.0.peer;
        live.abandon();
        self.peers.remove(&region);
        self.dirty.remove(&region);
        self.awake.remove(&region);
        self.compactions.retain(|(id, _)| *id != region);
        self.core.blanks.lock().remove(&region);
        let mut write = LogWrite::default();
        write.push(region, LogOp::Clean);
        let grave = Region { id: region, ..Region::default() };
        write.push(region, notes::of_grave(&RegionState::tombstone(grave, own, false)));
        if let Err(error) = self.core.log.write(write, true) {
            fatal(format_args!("the raft log cannot be written: {error}"));
        }
        // CRASH: the log is gone, the data is not. Safe: the tombstone says that the data has to be deleted.
        if let Some(data) = data {
            self.dying.insert(region);
            self.core.help(HelperTask::Clear { region: data });
        }
    }
}
