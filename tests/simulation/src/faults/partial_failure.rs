//! Faults that leave every process alive, and last long enough for waits to be judged.

use std::time::Duration;

use super::{ActiveFault, FaultContext, SimFaultInjector};
use crate::machine::DiskHang;
use crate::net::{self, ComputerId, NetPath};
use crate::server::{PLACEMENT_PORT, STORE_PORT};

/// What a server that leads regions suffers from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PartialFailure {
    /// Its link to one other server is broken.
    BrokenLink,
    /// Its disk writes nothing.
    HangingDisk,
    /// Its disk takes no rows, though its raft log goes on.
    StuckRows,
    /// It reaches the other stores, but no other member of placement.
    NoPlacement,
    /// It reaches placement, but no other store.
    NoStores,
    Frozen,
    /// Its store keeps its open connections, but accepts no new ones, as with an expired certificate.
    NoNewConnections,
}

impl PartialFailure {
    /// All of them.
    pub const ALL: [Self; 7] = [
        Self::BrokenLink,
        Self::HangingDisk,
        Self::StuckRows,
        Self::NoPlacement,
        Self::NoStores,
        Self::Frozen,
        Self::NoNewConnections,
    ];
    /// When one begins, counted from the cluster's first response.
    pub const FROM: Duration = Duration::from_secs(3);
    /// How long it lasts.
    pub const LENGTH: Duration = Duration::from_secs(22);
}

impl SimFaultInjector {
    pub(super) fn inject_partial_failure(&mut self, on: &mut FaultContext<'_, '_>, handicap: PartialFailure) {
        let count = on.machines.len() as u64;
        let first = self.random.below(count);
        let leads = |server: &ComputerId| {
            let leads_any = on.machines[*server as usize - 1].leads_any.lock();
            leads_any.as_ref().is_some_and(|leads_any| leads_any())
        };
        let server = (0..count).map(|place| 1 + (first + place) % count).find(leads).unwrap_or(1 + first);
        let others: Vec<ComputerId> = (1..=count).filter(|other| *other != server).collect();
        let mut cut = |others: &[ComputerId], port| {
            NetPath::around(server, others.iter().copied(), port).map(|way| on.cut(way)).collect()
        };
        let troubles = match handicap {
            PartialFailure::BrokenLink => cut(&[others[self.random.below(count - 1) as usize]], None),
            PartialFailure::NoPlacement => cut(&others, Some(PLACEMENT_PORT)),
            PartialFailure::NoStores => cut(&others, Some(STORE_PORT)),
            PartialFailure::HangingDisk => vec![on.hang_disk(server, DiskHang::All)],
            PartialFailure::StuckRows => vec![on.hang_disk(server, DiskHang::Rows)],
            PartialFailure::Frozen => vec![on.freeze(server)],
            PartialFailure::NoNewConnections => {
                on.disturb(server, server);
                net::set_refusing(server, STORE_PORT, true);
                vec![ActiveFault::Refusing(server)]
            }
        };
        tracing::info!(server, ?handicap, "a handicap begins");
        self.outage_ends = on.computers.elapsed() + PartialFailure::LENGTH;
        troubles.into_iter().for_each(|active_fault| self.add(self.outage_ends, active_fault));
    }
}
