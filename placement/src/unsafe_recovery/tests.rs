//! Which replicas are chosen, and in which order they continue.

use std::collections::{BTreeMap, BTreeSet};

use braid_control::pb::Recovery;
use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::{CensusPart, HeldReplica, Holdings, Peer, Region, RegionEpoch};
use tokio::time::Instant;

use super::decision::{carried_out, chosen, empty, epoch_after, is_to_create, orders};
use super::plan::RecoveryPlan;
use crate::stores::inventory::{InventoryCollector, ReplicaInventory, StoreInventory, has_peer_on};

mod histories;

/// The stores that are up.
#[derive(Clone, Default)]
struct Stores(BTreeMap<StoreId, StoreInventory>);

impl Stores {
    /// Gives `store` a replica that knows no leader.
    fn hold(&mut self, store: u64, region: &Region, (term, last_index): (u64, u64)) -> &mut HeldReplica {
        let peer_id = region.peer_on(StoreId(store)).expect("the store has a peer").id;
        let held = self.0.entry(StoreId(store)).or_default().entry(region.region_id()).or_default();
        let region = Some(region.clone());
        *held = HeldReplica { region, peer_id, term, last_index, is_unled: true, ..HeldReplica::default() };
        held
    }

    fn census(&self) -> ReplicaInventory<'_> {
        self.0.iter().map(|(store, held)| (*store, held)).collect()
    }

    fn plan(&self, silent: &[u64]) -> RecoveryPlan<'_> {
        RecoveryPlan::new(&self.census(), &silent.iter().copied().map(StoreId).collect())
    }

    /// The chosen stores, and whether their regions continue whole.
    fn chosen(&self) -> Vec<(u64, bool)> {
        self.plan(&[]).choices.iter().map(|choice| (choice.from.store.0, choice.is_whole)).collect()
    }
}

fn region(stores: &[u64]) -> Region {
    let peers = stores.iter().map(|store| Peer::voter(70 + store, *store)).collect();
    Region { id: 7, epoch: Some(RegionEpoch { conf_ver: 4, version: 3 }), peers, ..Region::default() }
}

fn halves(whole: &Region) -> (Region, Region) {
    let cut = Region { epoch: Some(RegionEpoch { conf_ver: 4, version: 4 }), ..whole.clone() };
    (Region { end: "m".into(), ..cut.clone() }, Region { id: 8, start: "m".into(), ..cut })
}

#[test]
fn the_newest_sound_log_is_chosen_by_term_and_then_by_length() {
    let (mut stores, region) = (Stores::default(), region(&[1, 2, 3, 4, 5]));
    stores.hold(4, &region, (6, 900));
    stores.hold(5, &region, (7, 12));
    assert_eq!(stores.chosen(), [(5, true)]);
    stores.hold(4, &region, (7, 13));
    assert_eq!(stores.chosen(), [(4, true)]);
    stores.hold(4, &region, (7, 13)).is_damaged = true;
    assert_eq!(stores.chosen(), [(5, true)]);
    stores.hold(5, &region, (7, 12)).is_frozen = true;
    assert_eq!(stores.chosen(), [(5, false)]);
}

#[test]
fn a_person_is_asked_only_if_a_damaged_copy_may_have_more_writes_than_the_sound_one() {
    let (mut stores, region) = (Stores::default(), region(&[1, 2, 3]));
    stores.hold(1, &region, (6, 9)).revision = 4;
    for (revision, applied_index, is_accepted) in [(4, 10, true), (5, 10, false), (4, 9, false)] {
        let held = stores.hold(2, &region, (7, 10));
        *held = HeldReplica { revision, applied_index, is_fenced: true, is_damaged: true, ..held.clone() };
        assert_eq!(stores.plan(&[]).choices[0].is_accepted(), is_accepted, "{revision}, {applied_index}");
    }
}

#[test]
fn what_may_still_help_is_waited_for() {
    let (mut stores, region) = (Stores::default(), region(&[1, 2, 3]));
    stores.hold(1, &region, (6, 9)).is_unled = false;
    let plan = stores.plan(&[3]);
    assert!(plan.choices.is_empty());
    assert_eq!(plan.waiting, BTreeMap::from([(StoreId(3), BTreeSet::from([RegionId(7)]))]));
    assert_eq!(stores.plan(&[]).unsettled, BTreeSet::from([StoreId(1)]));
}

#[test]
fn both_sets_of_voters_count_and_a_learner_is_better_than_nothing() {
    let changing = |peer: Peer| Peer { changing: true, ..peer };
    // Voters 1, 2 and 3 before the change, 1, 4 and 5 after it.
    let (mut stores, mut joint) = (Stores::default(), region(&[1]));
    joint
        .peers
        .extend([Peer::learner(72, 2), Peer::learner(73, 3), Peer::voter(74, 4), Peer::voter(75, 5)].map(changing));
    for store in [1, 4, 5] {
        stores.hold(store, &joint, (6, 9));
    }
    assert_eq!(stores.chosen(), [(1, true)], "the old voters have no majority");
    let (mut stores, mut growing) = (Stores::default(), region(&[1, 2]));
    growing.peers.push(Peer::learner(74, 4));
    stores.hold(4, &growing, (6, 9));
    assert_eq!(stores.chosen(), [(4, true)]);
}

#[test]
fn a_longer_log_wins_although_it_has_not_applied_a_split() {
    let (mut stores, whole) = (Stores::default(), region(&[1, 2, 3, 4, 5]));
    let (left, right) = halves(&whole);
    stores.hold(1, &whole, (6, 20));
    stores.hold(2, &left, (6, 15));
    stores.hold(2, &right, (6, 7));
    assert_eq!(stores.chosen(), [(1, true), (2, true)]);
    assert_eq!(stores.plan(&[]).choices[0].keys, [left.range()]);
}

#[test]
fn pieces_are_taken_before_their_region_continues_and_then_it_leads() {
    let (mut stores, whole) = (Stores::default(), region(&[1, 2, 3, 4, 5]));
    let (left, right) = halves(&whole);
    stores.hold(1, &left, (6, 20));
    stores.hold(2, &whole, (6, 9));
    let epoch = epoch_after(left.epoch.into_iter());
    let copies = stores.plan(&[]).choices.iter().map(|choice| chosen(choice, epoch, &mut 100)).collect();
    let recovery = Recovery { copies, ..Recovery::default() };
    let leads = |stores: &Stores| {
        [1, 2].map(|store| orders(&recovery, &stores.census(), StoreId(store)).first().map(|order| order.leads))
    };
    assert_eq!(leads(&stores), [None, Some(false)]);
    let piece = &recovery.copies[1].pieces[0];
    assert_eq!((piece.id, piece.range()), (100, right.range()));
    stores.0.remove(&StoreId(2));
    stores.hold(2, piece, (5, 5));
    assert_eq!(leads(&stores), [Some(false), None]);
    let alone = Region { epoch: Some(epoch), peers: vec![Peer::voter(71, 1)], ..left };
    stores.hold(1, &alone, (7, 21));
    assert_eq!(leads(&stores), [Some(true), None]);
    stores.hold(1, &alone, (8, 22)).has_leader = true;
    assert_eq!(leads(&stores), [None, None]);
}

#[test]
fn an_empty_region_is_created_once_wherever_it_goes_afterwards() {
    let (mut stores, (left, right)) = (Stores::default(), halves(&region(&[1])));
    stores.hold(1, &left, (6, 9));
    let (gaps, epoch) = (stores.plan(&[]).gaps, epoch_after(left.epoch.into_iter()));
    assert_eq!(gaps, [right.range()]);
    let recovery = Recovery { copies: vec![empty(&gaps, StoreId(1), epoch, &mut 100)], ..Recovery::default() };
    let state = |stores: &Stores| {
        assert_eq!(orders(&recovery, &stores.census(), StoreId(1)), []);
        (is_to_create(&stores.census(), &recovery.copies[0]), carried_out(&recovery, &stores.census(), |_| false))
    };
    assert_eq!(state(&stores), (true, None));
    let created = &recovery.copies[0].pieces[0];
    stores.hold(1, created, (5, 5)).is_unled = false;
    assert_eq!(state(&stores), (false, None));
    stores.hold(1, created, (6, 6)).has_leader = true;
    assert_eq!(state(&stores), (false, Some(epoch.version)));
    // It is merged into its neighbour, which moves.
    stores.0.insert(StoreId(1), StoreInventory::new());
    stores.hold(2, &region(&[2]), (6, 12));
    assert_eq!(state(&stores), (false, Some(epoch.version)));
}

#[test]
fn a_list_counts_only_with_all_its_parts_and_while_its_process_runs() {
    let (mut taker, now) = (InventoryCollector::default(), Instant::now());
    taker.request(now);
    let mut hear = |incarnation, number: u32, more| {
        let region = Some(Region { id: number.into(), ..Region::default() });
        let inventory = Some(CensusPart { number, more, replicas: vec![HeldReplica { region, ..Default::default() }] });
        taker.on_heartbeat(StoreId(1), incarnation, Some(Holdings { census: inventory, ..Holdings::default() }), now);
        taker.of([StoreId(1)].into_iter()).values().next().map(|held| held.len())
    };
    assert_eq!([hear(1, 0, true), hear(1, 2, false)], [None, None]);
    assert_eq!([hear(1, 0, true), hear(1, 1, false), hear(1, 0, true)], [None, Some(2), Some(2)]);
    assert_eq!(hear(2, 1, false), None);
}

#[test]
fn a_store_may_have_data_while_any_copy_lists_a_peer_on_it() {
    let mut stores = Stores::default();
    stores.hold(1, &region(&[1, 2, 4]), (5, 20));
    assert!(!has_peer_on(&stores.census(), StoreId(3)));
    stores.hold(2, &region(&[1, 2, 3]), (5, 10));
    assert!(has_peer_on(&stores.census(), StoreId(3)));
}
