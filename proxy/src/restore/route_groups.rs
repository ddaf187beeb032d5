//! Groups the changes of a restore by their routes, so that the changes of each key stay in order.
//!
//! A key may get another route between two lookups, even an older one. Two routes of one key are never known at the same time, so the one
//! that was found first has the earlier changes.

use std::collections::HashMap;
use std::sync::Arc;

use braid_proto::id::RegionId;
use braid_proto::pb::{RestoredChange, RestoredTxn};
use braid_store_client::route_table::Route;

#[derive(Default)]
pub struct RouteGroups {
    groups: Vec<(Arc<Route>, Vec<RestoredTxn>)>,
    /// The position of each region's newest group.
    newest: HashMap<RegionId, usize>,
}

impl RouteGroups {
    /// Adds the next change, which was made at `revision`.
    pub fn add(&mut self, route: &Arc<Route>, revision: i64, change: RestoredChange) {
        let known = self.newest.get(&route.region).copied().filter(|at| Arc::ptr_eq(&self.groups[*at].0, route));
        let at = known.unwrap_or_else(|| {
            self.newest.insert(route.region, self.groups.len());
            self.groups.push((Arc::clone(route), Vec::new()));
            self.groups.len() - 1
        });
        let txns = &mut self.groups[at].1;
        match txns.last_mut().filter(|last| last.revision == revision) {
            Some(txn) => txn.changes.push(change),
            None => txns.push(RestoredTxn { revision, changes: vec![change] }),
        }
    }

    /// The groups, in the order in which they have to be sent.
    pub fn in_order(self) -> Vec<(Arc<Route>, Vec<RestoredTxn>)> {
        self.groups
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::id::StoreId;
    use braid_proto::pb::{Region, RegionEpoch};
    use braid_store_client::route_table::RouteTable;

    use super::*;

    #[test]
    fn changes_of_a_key_stay_in_order_whatever_routes_it_gets() {
        let (mut table, mut groups) = (RouteTable::default(), RouteGroups::default());
        // A merged region, the left half of its later split, a region from before the merge, and the first one after another merge.
        for (revision, id, version, start, end, key) in [
            (10, 1, 5, "a", "z", "n"),
            (11, 1, 5, "a", "z", "n"),
            (20, 1, 6, "a", "m", "b"),
            (30, 2, 3, "m", "z", "n"),
            (40, 1, 6, "a", "m", "b"),
            (50, 1, 7, "a", "z", "n"),
        ] {
            let epoch = Some(RegionEpoch { version, conf_ver: 1 });
            assert!(
                table.learn(Region { id, epoch, start: start.into(), end: end.into(), peers: Vec::new() }, StoreId(0))
            );
            groups.add(table.find(key.as_bytes()).expect("just learned"), revision, RestoredChange::default());
        }
        let revisions = |(_, txns): (_, Vec<RestoredTxn>)| txns.iter().map(|txn| txn.revision).collect();
        let sent: Vec<Vec<i64>> = groups.in_order().into_iter().map(revisions).collect();
        assert_eq!(sent, [vec![10, 11], vec![20, 40], vec![30], vec![50]]);
    }
}
