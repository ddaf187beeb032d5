//! What the stores really hold. While a recovery needs it, each store lists all its replicas in every heartbeat.

use std::collections::BTreeMap;
use std::time::Duration;

use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::{CensusPart, CopyRevision, HeldReplica, Holdings};
use tokio::time::Instant;

/// How long stores are asked after the last need for a census.
const WANTED: Duration = Duration::from_secs(30);

/// The replicas of one store.
pub type StoreInventory = BTreeMap<RegionId, HeldReplica>;

/// The replicas of the stores that are up.
pub type ReplicaInventory<'a> = BTreeMap<StoreId, &'a StoreInventory>;

/// Whether the region of any replica has a peer on `store`, as far as that replica knows.
pub fn has_peer_on(inventory: &ReplicaInventory<'_>, store: StoreId) -> bool {
    let mut regions = inventory.values().flat_map(|all| all.values()).filter_map(|held| held.region.as_ref());
    regions.any(|region| region.peer_on(store).is_some())
}

/// Collects the census, for one term of placement's leader.
#[derive(Debug, Default)]
pub struct InventoryCollector {
    stores: BTreeMap<StoreId, InventoryReport>,
    wanted_until: Option<Instant>,
}

/// What one process of a store has said.
#[derive(Debug, Default)]
pub struct InventoryReport {
    incarnation: u64,
    /// See [`Holdings::fenced`].
    pub fenced: u32,
    /// See [`Holdings::aside`].
    pub aside: Vec<CopyRevision>,
    /// See [`Holdings::leases_checked`].
    pub leases_checked: Option<u64>,
    /// Its last complete list.
    held: Option<StoreInventory>,
    /// The number of the next part, and the parts before it.
    begun: Option<(u32, StoreInventory)>,
}

impl InventoryCollector {
    /// Has the stores list their replicas for a while.
    pub fn request(&mut self, now: Instant) {
        if !self.is_wanted(now) {
            self.stores.values_mut().for_each(|report| report.held = None);
        }
        self.wanted_until = Some(now + WANTED);
    }

    /// Whether stores should list their replicas.
    pub fn is_wanted(&self, now: Instant) -> bool {
        self.wanted_until.is_some_and(|until| now < until)
    }

    pub fn on_heartbeat(&mut self, store: StoreId, incarnation: u64, holdings: Option<Holdings>, now: Instant) {
        let is_wanted = self.is_wanted(now);
        let report = self.stores.entry(store).or_default();
        if report.incarnation != incarnation || !is_wanted {
            *report = InventoryReport { incarnation, ..InventoryReport::default() };
        }
        let Holdings { census: inventory, fenced, aside, leases_checked, .. } = holdings.unwrap_or_default();
        (report.fenced, report.aside, report.leases_checked) = (fenced, aside, leases_checked);
        if let Some(part) = inventory {
            report.add(part);
        }
    }

    pub fn report(&self, store: StoreId) -> Option<&InventoryReport> {
        self.stores.get(&store)
    }

    /// The lists of those of `stores` that have sent one.
    pub fn of(&self, stores: impl Iterator<Item = StoreId>) -> ReplicaInventory<'_> {
        stores.filter_map(|store| Some((store, self.report(store)?.held.as_ref()?))).collect()
    }
}

impl InventoryReport {
    /// A list that lacks a part is dropped. The next heartbeat begins another one.
    fn add(&mut self, part: CensusPart) {
        let (next, mut held) = self.begun.take().filter(|_| part.number > 0).unwrap_or_default();
        if part.number != next {
            return;
        }
        let by_id = |replica: HeldReplica| Some((replica.region.as_ref()?.region_id(), replica));
        held.extend(part.replicas.into_iter().filter_map(by_id));
        match part.more {
            true => self.begun = Some((next + 1, held)),
            false => self.held = Some(held),
        }
    }
}
