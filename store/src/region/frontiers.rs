//! How far a region is, as its leader knows it.

use braid_proto::id::Term;
use braid_store_core::frontier::Frontier;

use super::RegionPeer;

impl RegionPeer {
    /// The term in which it leads, and the revisions up to which everything is applied and reported, given what was heard before. `None` if
    /// it does not lead. A promise also needs a confirmation of the term (rule F1).
    pub fn frontiers(&self, max_seen_revision: i64) -> Option<(Term, Frontier)> {
        let pipeline = self.pipeline.lock();
        Some((pipeline.leading()?, pipeline.frontiers(max_seen_revision)))
    }
}
