//! Indexes and sums always match a fresh count.

use braid_proto::pb::{Peer, Region, RegionEpoch};
use braid_scripts::rng::TestRng;

use super::*;

fn random_news(dice: &mut TestRng, id: u64, version: u64) -> ReportedRegion {
    let first = dice.below(5);
    let peers: Vec<Peer> = (0..3)
        .map(|at| Peer { learner: at == 2 && dice.below(4) == 0, ..Peer::voter(id * 10 + at, (first + at) % 5 + 1) })
        .collect();
    let epoch = Some(RegionEpoch { conf_ver: 1, version });
    let region = Region { id, start: format!("{id:03}").into(), end: format!("{:03}", id + 1).into(), epoch, peers };
    let (bytes, keys) = (dice.below(100) << 20, dice.below(1_000));
    let load = ReportedLoad { ops: dice.below(50), written: dice.below(500) };
    let leader = if dice.below(5) == 0 { PeerId::INVALID } else { PeerId(id * 10) };
    ReportedRegion { region, leader, bytes, keys, load, ..ReportedRegion::default() }
}

fn check(map: &RegionMap) {
    let (mut held, mut planned) = (BTreeMap::<StoreId, StoreTotals>::new(), BTreeMap::<StoreId, StoreTotals>::new());
    for region in map.regions() {
        let add = |sums: &mut BTreeMap<StoreId, StoreTotals>, stores: Vec<StoreId>, leader: StoreId| {
            for store in stores {
                let sum = sums.entry(store).or_default();
                let leads = u64::from(store == leader);
                sum.replicas += 1;
                sum.bytes += region.weight_bytes();
                sum.reported_bytes += region.reported.bytes;
                sum.written += region.reported.load.written;
                sum.leaders += leads;
                sum.steady_ops += leads * region.reported.load.ops;
                sum.work += region.reported.load.replica_work() + leads * region.reported.load.leader_work();
                sum.ops += leads * region.reported.load.ops;
            }
        };
        add(&mut held, region.stores().collect(), region.leader_store());
        let (stores, leader) = region.planned();
        add(&mut planned, stores, leader);
    }
    for store in map.stores() {
        assert_eq!(store.held, held.remove(&store.id).unwrap_or_default(), "{}", store.id);
        assert_eq!(store.planned, planned.remove(&store.id).unwrap_or_default(), "{}", store.id);
        assert_eq!(store.replicas.len() as u64, store.held.replicas);
        assert_eq!(store.leaders.len() as u64, store.held.leaders);
    }
    let (index, regions) = (map.index(), map.regions().len());
    assert_eq!([index.by_start.len(), index.by_bytes.len(), index.by_keys.len()], [regions; 3]);
    assert_eq!(index.by_voters.values().map(|set| set.len()).sum::<usize>(), regions);
    assert_eq!(index.by_crowding.values().map(|set| set.len()).sum::<usize>(), regions);
    assert_eq!(index.unhealthy.len(), map.regions().filter(|region| !region.is_healthy()).count());
    assert_eq!(index.ops, map.regions().map(|region| region.reported.load.ops).sum::<u64>());
}

#[test]
fn the_map_counts_as_if_counted_anew() {
    for seed in 1..=20 {
        let (mut dice, mut map) = (TestRng(seed), RegionMap::new(vec!["zone".to_owned()]));
        for step in 0..200 {
            let id = 1 + dice.below(30);
            match dice.below(7) {
                0 => _ = map.unlink(RegionId(id)),
                1 => _ = map.learn_leader(RegionId(id), PeerId::INVALID, step),
                2 => {
                    let goal = TargetPlacement { stores: vec![StoreId(1), StoreId(2)], leader: Some(StoreId(2)) };
                    map.set_goal(RegionId(id), (dice.below(2) == 0).then_some(goal));
                }
                // A store may join after regions on it are known, or get another label.
                3 => {
                    let zone = format!("z{}", dice.below(2));
                    map.put_store(StoreId(1 + dice.below(5)), [("zone".to_owned(), zone)].into(), 1.0);
                }
                _ => _ = map.on_leader_report(random_news(&mut dice, id, step + 1), step),
            }
        }
        check(&map);
    }
}

#[test]
fn the_map_forgets_what_a_newer_region_covers_and_refuses_older_reports() {
    let (mut dice, mut map) = (TestRng(5), RegionMap::new(Vec::new()));
    (1..=4).for_each(|id| _ = map.on_leader_report(random_news(&mut dice, id, 3), 0));
    let mut merged = random_news(&mut dice, 2, 4);
    merged.region.end = "004".into();
    assert_eq!(map.on_leader_report(merged, 1), Some(vec![RegionId(3)]));
    assert_eq!(map.on_leader_report(random_news(&mut dice, 3, 3), 2), None, "a late report of a merged region");
    assert_eq!(map.on_leader_report(random_news(&mut dice, 2, 3), 2), None);
    let mut over = random_news(&mut dice, 9, 2);
    (over.region.start, over.region.end) = ("001".into(), "002".into());
    assert_eq!(map.on_leader_report(over, 2), None, "an older region with some of a newer one's keys");
}

#[test]
fn schedulers_go_around_a_set_from_any_point() {
    let set = [3, 4, 9].map(RegionId).into();
    for seed in 0..20 {
        let mut seen: Vec<RegionId> = around(&set, seed).collect();
        seen.sort_unstable();
        assert_eq!(seen, [3, 4, 9].map(RegionId));
    }
    assert_eq!(around(&BTreeSet::new(), 5).count(), 0);
}

#[test]
fn new_amounts_are_counted_and_no_message_stays_in_memory() {
    let (mut dice, mut map) = (TestRng(1), RegionMap::default());
    (1..=5).for_each(|id| map.put_store(StoreId(id), BTreeMap::new(), 1.0));
    let first = random_news(&mut dice, 1, 1);
    for keys in [5, 0, 7] {
        map.on_leader_report(
            ReportedRegion {
                keys,
                bytes: keys << 30,
                load: ReportedLoad { ops: keys, written: keys },
                ..first.clone()
            },
            0,
        );
        check(&map);
        assert_eq!((map.index().ops, map.index().empty.len()), (keys, usize::from(keys == 0)));
        assert!(first.region.start.is_unique());
    }
}
