//! Faults that leave every process alive, and last long enough for waits to be judged.

use std::time::Duration;

use super::{Faults, Struck};
use crate::machine::Stuck;
use crate::net::{Address, Way};
use crate::server::{PLACEMENT_PORT, STORE_PORT};

/// What a server that leads regions suffers from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Handicap {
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
}

impl Handicap {
    /// All of them.
    pub const ALL: [Self; 6] =
        [Self::BrokenLink, Self::HangingDisk, Self::StuckRows, Self::NoPlacement, Self::NoStores, Self::Frozen];
    /// When one begins, counted from the cluster's first response.
    pub const FROM: Duration = Duration::from_secs(3);
    /// How long it lasts.
    pub const LENGTH: Duration = Duration::from_secs(22);
}

impl Faults {
    pub(super) fn deal_handicap(&mut self, on: &mut Struck<'_, '_>, handicap: Handicap) {
        let count = on.machines.len() as u64;
        let first = self.random.below(count);
        let leads = |server: &Address| {
            let leases = on.machines[*server as usize - 1].leases.lock();
            leases.as_ref().is_some_and(|leases| !leases().is_empty())
        };
        let server = (0..count).map(|place| 1 + (first + place) % count).find(leads).unwrap_or(1 + first);
        let others: Vec<Address> = (1..=count).filter(|other| *other != server).collect();
        let mut cut = |others: &[Address], port| {
            Way::around(server, others.iter().copied(), port).map(|way| on.cut(way)).collect()
        };
        let troubles = match handicap {
            Handicap::BrokenLink => cut(&[others[self.random.below(count - 1) as usize]], None),
            Handicap::NoPlacement => cut(&others, Some(PLACEMENT_PORT)),
            Handicap::NoStores => cut(&others, Some(STORE_PORT)),
            Handicap::HangingDisk => vec![on.stick(server, Stuck::All)],
            Handicap::StuckRows => vec![on.stick(server, Stuck::Rows)],
            Handicap::Frozen => vec![on.freeze(server)],
        };
        tracing::info!(server, ?handicap, "a handicap begins");
        self.outage_ends = on.computers.elapsed() + Handicap::LENGTH;
        troubles.into_iter().for_each(|trouble| self.add(self.outage_ends, trouble));
    }
}
