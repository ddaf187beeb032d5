//! Stores whose data directory is missing, for example because a disk is not mounted. Pure.
//!
//! Such a store finds an empty directory, and joins as a new store with the same name. Nobody can tell whether the old directory is lost or
//! will come back. So both cases have to end well:
//!
//! | Old store | New store | What happens |
//! |---|---|---|
//! | unresponsive | responds | the old store's replicas are rebuilt at once |
//! | responds again | unresponsive | the new store's replicas are rebuilt at once |
//! | responds | responds | nothing: both serve |
//!
//! A replacement store may disappear as suddenly as it came, and several of them may do so together. So it counts for less until it has
//! existed for `PlannerConfig::store_proven_ms_min`: a change of voters must keep a majority on stores that are not such replacements. If a
//! region has no such majority, a change must not reduce the number of these voters.

use std::collections::{BTreeMap, BTreeSet};

use braid_proto::id::StoreId;

use crate::RegionView;
use crate::step::listed;

/// Stores that share a name. This follows from the names and from which stores respond, and is not stored anywhere.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplacedStores {
    /// Unresponsive stores, each with a store of the same name that responds. Nobody waits for them.
    pub replaced: BTreeMap<StoreId, StoreId>,
    /// Replacement stores that may disappear again, each with the store that it replaces.
    pub provisional: BTreeMap<StoreId, StoreId>,
    /// Stores that respond, each with an older one of the same name that responds as well.
    pub duplicates: BTreeMap<StoreId, StoreId>,
}

/// What has to be known about a store to compare names.
#[derive(Clone, Copy, Debug)]
pub struct NamedStore<'a> {
    /// Its id. Ids increase, so of two stores the one with the lower id is older.
    pub id: StoreId,
    /// The name that an administrator gave its process.
    pub name: &'a str,
    /// Whether it has responded recently.
    pub is_heartbeating: bool,
    /// Whether it has been silent for so long that it counts as gone for now. If a store has only registered, both `is_heartbeating` and
    /// this are false.
    pub unresponsive: bool,
    /// How long it has been known.
    pub lived_ms: u64,
}

impl ReplacedStores {
    /// Compares these stores, none of which may be removed. A replacement counts fully after `proven_ms`.
    pub fn among<'a>(stores: impl Iterator<Item = NamedStore<'a>>, proven_ms: u64) -> Self {
        let mut by_name: BTreeMap<&str, Vec<NamedStore>> = BTreeMap::new();
        stores.for_each(|store| by_name.entry(store.name).or_default().push(store));
        let mut found = Self::default();
        for same in by_name.values_mut().filter(|same| same.len() > 1) {
            same.sort_unstable_by_key(|store| store.id);
            let speaking: Vec<StoreId> =
                same.iter().filter(|store| store.is_heartbeating).map(|store| store.id).collect();
            if let Some(first) = speaking.first() {
                found.replaced.extend(same.iter().filter(|store| store.unresponsive).map(|store| (store.id, *first)));
                found.duplicates.extend(speaking[1..].iter().map(|store| (*store, *first)));
            }
            let young = same.windows(2).filter(|pair| pair[1].lived_ms < proven_ms);
            found.provisional.extend(young.map(|pair| (pair[1].id, pair[0].id)));
        }
        found
    }

    /// Whether a region may have these voters instead of its current ones.
    ///
    /// # Errors
    /// Which of them may disappear, and what helps.
    pub fn may_vote(&self, region: &RegionView, voters: &[StoreId]) -> Result<(), String> {
        let lasting = |stores: &[StoreId]| stores.iter().filter(|store| !self.provisional.contains_key(store)).count();
        let (before, after) = (lasting(&region.voter_stores()), lasting(voters));
        if after > voters.len() / 2 || after >= before {
            return Ok(());
        }
        let young: Vec<StoreId> = voters.iter().filter(|store| self.provisional.contains_key(store)).copied().collect();
        let old: BTreeSet<StoreId> = young.iter().map(|store| self.provisional[store]).collect();
        let old: Vec<StoreId> = old.into_iter().collect();
        Err(format!(
            "{} would depend on {}, which may disappear if {} return: waiting until their probation ends (store-proven-seconds-min), or \
             the lost stores are removed with `braid admin store remove`",
            region.id(),
            listed(&young),
            listed(&old)
        ))
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::id::PeerId;
    use braid_proto::pb::{Peer, Region, RegionEpoch};

    use super::*;
    use crate::{RegionMap, ReportedRegion};

    fn ids(pairs: &[(u64, u64)]) -> BTreeMap<StoreId, StoreId> {
        pairs.iter().map(|(one, other)| (StoreId(*one), StoreId(*other))).collect()
    }

    /// Stores with ids from 1 on: name, whether it responds, how long it has been known.
    fn among(stores: &[(&str, bool, u64)]) -> ReplacedStores {
        let named = (1..).zip(stores).map(|(id, (name, speaks, lived_ms))| NamedStore {
            id: StoreId(id),
            name,
            is_heartbeating: *speaks,
            unresponsive: !speaks,
            lived_ms: *lived_ms,
        });
        ReplacedStores::among(named, 1_000)
    }

    #[test]
    fn who_speaks_stands_in_for_who_is_silent_whichever_came_first() {
        let found = among(&[("a", false, 9_000), ("b", true, 9_000), ("a", true, 10)]);
        assert_eq!((found.replaced, found.provisional, found.duplicates), (ids(&[(1, 3)]), ids(&[(3, 1)]), ids(&[])));
        let back = among(&[("a", true, 9_000), ("b", true, 9_000), ("a", false, 10)]);
        assert_eq!((back.replaced, back.provisional, back.duplicates), (ids(&[(3, 1)]), ids(&[(3, 1)]), ids(&[])));
        let both = among(&[("a", true, 9_000), ("b", true, 9_000), ("a", true, 1_000)]);
        assert_eq!((both.replaced, both.provisional, both.duplicates), (ids(&[]), ids(&[]), ids(&[(3, 1)])));
        assert_eq!(among(&[("a", false, 0), ("b", true, 0)]), ReplacedStores::default(), "no other store has its name");
        assert_eq!(among(&[("a", false, 0), ("a", false, 0)]).replaced, ids(&[]), "both may come back");
    }

    #[test]
    fn a_store_that_is_lost_again_is_replaced_too() {
        let found = among(&[("a", false, 9_000), ("a", false, 5_000), ("a", true, 10)]);
        assert_eq!((found.replaced, found.provisional), (ids(&[(1, 3), (2, 3)]), ids(&[(3, 2)])));
    }

    #[test]
    fn a_majority_of_voters_is_there_also_if_all_stand_ins_vanish() {
        let check = |stand_ins: &[u64], before: &[u64], after: &[u64]| {
            let stores = |ids: &[u64]| ids.iter().copied().map(StoreId).collect::<Vec<_>>();
            let region = Region {
                id: 7,
                epoch: Some(RegionEpoch { conf_ver: 1, version: 1 }),
                peers: before.iter().map(|store| Peer::voter(10 + store, *store)).collect(),
                ..Region::default()
            };
            let mut map = RegionMap::new(Vec::new());
            map.on_leader_report(
                ReportedRegion { leader: PeerId(10 + before[0]), region, ..ReportedRegion::default() },
                0,
            );
            let stand_ins = stand_ins.iter().map(|store| (StoreId(*store), StoreId(store - 10))).collect();
            let region = map.regions().next().expect("one was reported");
            ReplacedStores { provisional: stand_ins, ..ReplacedStores::default() }.may_vote(region, &stores(after))
        };
        assert_eq!(check(&[], &[1, 2, 3], &[4, 5, 6]), Ok(()));
        // One directory is lost, then another: the second replacement waits.
        assert_eq!(check(&[12, 13], &[1, 2, 3], &[1, 12, 3]), Ok(()));
        let why = check(&[12, 13], &[1, 12, 3], &[1, 12, 13]).unwrap_err();
        assert!(why.starts_with("r7 would depend on s12, s13, which may disappear if s2, s3 return"), "{why}");
        assert_eq!(check(&[13], &[1, 12, 3], &[1, 12, 13]), Ok(()), "the first is no longer on probation");
        // Without such a majority the last permanent copy stays, and every improvement is allowed.
        assert!(check(&[11, 12, 13], &[1, 12, 13], &[11, 12, 13]).is_err());
        assert_eq!(check(&[12, 13], &[1, 12, 13], &[1, 2, 13]), Ok(()));
        assert_eq!(check(&[12, 13], &[1, 12, 13], &[1, 12, 13]), Ok(()));
        assert!(check(&[11], &[1], &[11]).is_err(), "a single copy does not move to a store that may disappear");
        assert_eq!(check(&[14, 15], &[1, 2, 3, 4, 5], &[1, 2, 3, 14, 15]), Ok(()));
    }
}
