//! Moves take what requests leave: the longer clients' requests wait at a store, the fewer moves it takes part in.
//!
//! 1. A move counts until it ends, because its later steps cost a busy store as much as its copy. It counts at the store that sends the
//!    copy, at those that receive it, and at those that give up a follower. Each of these parts has its own places.
//! 2. A store with room has no limit but those on copies. Every store has at least one place, so moves never stop altogether.
//! 3. A repair counts only other repairs, while everything else counts repairs too. So it goes first.
//!
//! Moves of administrators count, but do not wait. Transfers, splits and moves of regions without data do neither. The stores
//! themselves pace the bytes of a copy.

use braid_proto::id::StoreId;
use braid_proto::pace::{FEWER_MOVES_PERCENT, WAIT_FREE_MS, WAIT_FULL_MS};

use super::{Plan, Priority};
use crate::Config;
use crate::condition::Part;
use crate::map::{RegionMap, StoreView};
use crate::step::Step;

impl Plan {
    /// The stores that take part in it if `sender` makes its copies; none if it copies nothing.
    pub(crate) fn parts(&self, sender: StoreId) -> Vec<(StoreId, Part)> {
        if !self.steps.iter().any(Step::copies) {
            return Vec::new();
        }
        let others = self.steps.iter().filter_map(|step| match step {
            Step::AddLearner { store, .. } => Some((*store, Part::Receives)),
            Step::RemovePeer { store } if *store != sender => Some((*store, Part::Gives)),
            _ => None,
        });
        std::iter::once((sender, Part::Sends)).chain(others).collect()
    }

    /// Whether all stores that take part have a place for it.
    pub(super) fn has_places(&self, sender: StoreId, map: &RegionMap, config: &Config) -> Result<(), String> {
        if self.priority == Priority::Admin {
            return Ok(());
        }
        let counts = |other: Priority| self.priority != Priority::Repair || other == Priority::Repair;
        for (id, part) in self.parts(sender) {
            // What a silent store has last reported says nothing about the present.
            let Some(store) = map.store(id).filter(|store| store.is_up()) else { continue };
            let moves = store.moves.iter().filter(|(other, priority)| *other == part && counts(*priority)).count();
            if places(store, part, config).is_some_and(|places| moves >= places) {
                let (wait_ms, busy) = (store.pace.wait_ms, store.pace.busy_percent);
                return Err(format!(
                    "{id} takes part in as many moves as its clients leave room for: it is {busy} % busy, and requests \
                     wait {wait_ms} ms"
                ));
            }
        }
        Ok(())
    }
}

/// How many moves a store may have this part in; `None`: any number.
fn places(store: &StoreView, part: Part, config: &Config) -> Option<usize> {
    let serves = store.held.ops > 0 || store.held.written > 0;
    let is_busy = serves && store.pace.busy_percent >= FEWER_MOVES_PERCENT && part != Part::Gives;
    let most = match part {
        Part::Receives => config.snapshots_receiving_max,
        Part::Sends | Part::Gives => config.snapshots_sending_max,
    };
    let most = if is_busy { most.div_ceil(2) } else { most };
    match store.pace.wait_ms {
        0..=WAIT_FREE_MS => is_busy.then_some(most),
        WAIT_FULL_MS.. => Some(1),
        wait_ms => Some((most * WAIT_FREE_MS as usize / wait_ms as usize).max(1)),
    }
}
