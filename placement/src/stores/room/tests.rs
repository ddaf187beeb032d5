use braid_proto::id::RegionId;
use braid_scripts::rng::TestRng;

use super::*;

/// A store's labels, such as `zone=a,host=x`, its used and available bytes, and its share of the data.
type Row<'a> = (&'a str, u64, u64, f64);

fn room_with(rows: &[Row<'_>], replicas: usize, change: impl FnOnce(&mut [StoreSpace<'_>])) -> Room {
    let parse = |text: &str| -> Labels {
        let pairs = text.split(',').filter_map(|pair| pair.split_once('='));
        pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    };
    let labels: Vec<Labels> = rows.iter().map(|row| parse(row.0)).collect();
    let names: Vec<String> = (1..=rows.len()).map(|number| format!("n{number}")).collect();
    let stores = rows.iter().enumerate().map(|(at, &(_, used_bytes, available_bytes, share))| StoreSpace {
        id: StoreId(at as u64 + 1),
        name: &names[at],
        labels: &labels[at],
        used_bytes,
        available_bytes,
        share,
        stays: true,
        bytes_per_hour: None,
    });
    let mut stores: Vec<StoreSpace<'_>> = stores.collect();
    change(&mut stores);
    estimate(&stores, &["zone", "rack", "host"], replicas)
}

/// The room of stores of these sizes in a cluster without data, and what limits it.
fn empty_room(stores: &[(&str, u64)], replicas: usize) -> String {
    let rows: Vec<Row<'_>> = stores.iter().map(|&(labels, bytes)| (labels, 0, bytes, 1.0)).collect();
    let room = room_with(&rows, replicas, |_| {});
    format!("{}, {}", room.available_bytes, room.limited_by)
}

#[test]
fn stores_in_two_of_three_zones_add_no_room() {
    let (a, b) = (("zone=a", 400, 600, 0.5), ("zone=b", 400, 600, 0.5));
    let room = room_with(&[a, a, b, b, ("zone=c", 996, 4, 1.0)], 3, |_| {});
    assert_eq!((room.used_bytes, room.available_bytes), (996, 4), "the cluster is as full as that store");
    assert_eq!((room.limited_by.as_str(), room.limiting_stores), ("store n5 (s5) in zone c", vec![5]));
}

#[test]
fn room_follows_replicas_and_failure_domains() {
    let (a, b, c) = (("zone=a", 300), ("zone=b", 300), ("zone=c", 300));
    let check = |stores: &[(&str, u64)], replicas, expected: &str| {
        assert_eq!(empty_room(stores, replicas), expected, "{replicas} replicas on {stores:?}");
    };
    check(&[("", 300)], 1, "300, store n1 (s1)");
    check(&[("", 300), ("", 100)], 1, "400, all stores");
    check(&[("", 300), ("", 100)], 3, "100, store n2 (s2)");
    check(&[("", 300); 3], 3, "300, all stores");
    check(&[("", 300); 4], 3, "400, all stores");
    // A store takes at most one replica of each region, however large it is.
    check(&[("", 9_000), ("", 9_000), ("", 100), ("", 200)], 3, "300, store n3 (s3), store n4 (s4)");
    check(&[a, a, a, b, b, b, c, c], 3, "600, zone c");
    check(&[a, a, b, b], 3, "400, all stores");
    check(&[a, a, a, a, b], 3, "300, store n5 (s5) in zone b");
    // Each of four zones has one of five replicas, even if the others could take two.
    check(&[a, a, b, b, c, c, ("zone=d", 10)], 5, "10, store n7 (s7) in zone d");
    check(&[("host=x", 100), ("host=x", 100), ("host=y", 900), ("host=z", 900)], 3, "200, machine x");
    let (big, small) = (("zone=a,host=x", 900), ("zone=a,host=y", 100));
    check(&[big, big, small, ("zone=b,host=z", 900)], 3, "100, store n3 (s3) in zone a");
    // A store without the label gets no replicas while three zones have stores.
    check(&[a, b, c, ("", 300)], 3, "300, store n1 (s1) in zone a, store n2 (s2) in zone b, store n3 (s3) in zone c");
    check(&[a, b, ("", 300), ("", 300)], 3, "400, all stores");
}

#[test]
fn new_store_counts_before_replicas_have_moved_and_drained_store_does_not() {
    let old = ("", 900, 0, 1.0);
    let rows = [old, old, old, ("", 0, 900, 0.0)];
    let grown = room_with(&rows, 3, |_| {});
    assert_eq!((grown.used_bytes, grown.available_bytes), (900, 300));
    assert_eq!(room_with(&rows, 3, |stores| stores[0].stays = false).available_bytes, 0);
    let small = room_with(&[old, old, old, ("", 0, 100, 0.0)], 3, |stores| stores[0].stays = false);
    assert_eq!((small.used_bytes, small.available_bytes, small.limiting_stores), (900, 0, vec![4]));
}

#[test]
fn forecast_is_that_of_the_limiting_stores() {
    let rows = [("", 100, 900, 1.0), ("", 100, 900, 1.0), ("", 100, 200, 1.0)];
    let forecast = |growing: usize| {
        let room = room_with(&rows, 3, |stores| stores[growing].bytes_per_hour = Some(100));
        (room.growth_bytes_per_hour, room.full_in_seconds)
    };
    assert_eq!([forecast(2), forecast(0)], [(100, Some(7_200)), (0, None)]);
    let halves = [("", 100, 200, 0.5); 2];
    let room = room_with(&halves, 1, |stores| stores.iter_mut().for_each(|store| store.bytes_per_hour = Some(100)));
    assert_eq!((room.available_bytes, room.full_in_seconds), (400, Some(7_200)));
}

#[test]
fn room_is_unknown_without_the_space_of_a_store_that_keeps_its_replicas() {
    let (mut map, silent) = (RegionMap::new(Vec::new()), StoreId(3));
    for id in (1..=3).map(StoreId) {
        map.put_store(id, Default::default(), 1.0);
        map.store_mut(id).replicas.insert(RegionId(1));
    }
    let stats = |id: StoreId| (id != silent).then(|| StoreStats { capacity_bytes: 100, ..StoreStats::default() });
    let names_it = |map: &RegionMap| of(map, &PlannerConfig::default(), stats, 0).unknown.contains("s3");
    assert!(names_it(&map));
    map.store_mut(silent).draining = true;
    assert!(!names_it(&map));
}

#[test]
fn unknown_room_is_not_taken_for_a_full_cluster() {
    let drained = room_with(&[("", 1, 1, 1.0)], 1, |stores| stores[0].stays = false);
    for room in [room_with(&[], 3, |_| {}), room_with(&[("", 0, 9, 0.0)], 1, |_| {}), drained] {
        assert!(!room.unknown.is_empty() && as_size(&room) == StoresSize::default(), "{room:?}");
    }
    let full = StoresSize { used_bytes: EMPTY_BYTES, capacity_bytes: EMPTY_BYTES };
    assert_eq!(as_size(&room_with(&[("", 0, 0, 1.0)], 1, |_| {})), full);
}

/// With at least three zones, a zone holds at most one copy of the data, and any size that leaves three copies is possible.
#[test]
fn room_over_enough_zones_is_the_most_that_fits() {
    let mut rng = TestRng::new(1);
    for _ in 0..500 {
        let zones = 3 + rng.roll(3);
        let labels: Vec<String> = (0..zones).map(|zone| format!("zone={zone}")).collect();
        let stores: Vec<(usize, u64)> = (0..zones + rng.roll(6)).map(|at| (at % zones, rng.below(1_000))).collect();
        let rows: Vec<Row<'_>> = stores.iter().map(|&(zone, bytes)| (labels[zone].as_str(), 0, bytes, 1.0)).collect();
        let room = room_with(&rows, 3, |_| {}).available_bytes;
        let size = |zone: usize| stores.iter().filter(|store| store.0 == zone).map(|store| store.1).sum::<u64>();
        let fits = |data: u64| (0..zones).map(|zone| size(zone).min(data)).sum::<u64>() >= 3 * data;
        assert!(fits(room.saturating_sub(1)) && !fits(room + 1), "{room} on {stores:?}");
    }
}

#[test]
fn room_never_exceeds_the_stores_whatever_their_labels_are() {
    let mut rng = TestRng::new(2);
    let places = ["", "zone=a", "zone=b", "zone=a,rack=1", "zone=a,rack=2,host=x", "zone=c,host=y", "host=x"];
    for _ in 0..2_000 {
        let rows: Vec<Row<'_>> =
            (0..=rng.roll(9)).map(|_| (rng.choose(&places), 0, rng.choose(&[0, 1, 500, 500, 9_000]), 1.0)).collect();
        let copies = (1 + rng.roll(7)).min(rows.len());
        let room = room_with(&rows, copies, |_| {});
        let data = room.available_bytes.saturating_sub(1);
        let held: u64 = rows.iter().map(|row| row.2.min(data)).sum();
        assert!(held >= copies as u64 * data && !room.limiting_stores.is_empty(), "{room:?}: {copies} on {rows:?}");
    }
}
