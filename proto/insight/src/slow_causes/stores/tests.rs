//! Which verdicts are shown, and which processes are named for their own figures.

use braid_proto::pb::{ProcessVitals, Reporter, StoreVitals};

use super::*;
use crate::STEP_MS;

const NOW_MS: u64 = 3 * STEP_MS;

/// With two cores, and a memory of 1,000 bytes.
fn vitals(store_id: u64, figures: StoreFigures) -> StoreVitals {
    StoreVitals {
        store_id,
        figures: Some(figures),
        cpu_percent_limit: 200,
        memory_bytes_limit: 1_000,
        ..StoreVitals::default()
    }
}

/// Adds three steps of a store with round trips of `trip_ms`, and the verdict that it now takes `ms`.
fn add_slow(stores: &mut VitalsTable, store_id: u64, trip_ms: u32, kind: Kind, ms: u32, stands_out: bool) {
    let figures = StoreFigures { round_trip_micros: 1_000 * trip_ms, ..StoreFigures::default() };
    (0..3).for_each(|step| stores.add(step * STEP_MS, vitals(store_id, figures)));
    stores.slow.push(SlowStore { store_id, kind, may_be_cpu: false, evidence: format!("{ms} ms"), ms, stands_out });
}

pub(in crate::slow_causes) fn with_slow_disk(store_id: u64) -> VitalsTable {
    let mut stores = VitalsTable::default();
    add_slow(&mut stores, store_id, 1, Kind::SlowDisk, 700, true);
    stores
}

pub(in crate::slow_causes) fn short_of_cpu(store_id: u64) -> VitalsTable {
    let mut stores = VitalsTable::default();
    add_slow(&mut stores, store_id, 1, Kind::ShortOfCpu, 40, true);
    stores
}

fn named(stores: &VitalsTable, now_ms: u64) -> Vec<(Kind, u64)> {
    find(stores, now_ms).iter().map(|suspect| (suspect.kind(), suspect.store_id)).collect()
}

#[test]
fn every_verdict_is_shown_except_for_distance() {
    for (case, earlier_ms, kind, stands_out, is_named) in [
        ("all disks are slow", 1, Kind::SlowDisk, false, true),
        ("a late raft thread", 1, Kind::ShortOfCpu, true, true),
        ("a network that never was quick", 300, Kind::SlowNetwork, true, true),
        ("a network that has become slow for all", 1, Kind::SlowNetwork, false, true),
        ("distant sites", 290, Kind::SlowNetwork, false, false),
    ] {
        let mut stores = VitalsTable::default();
        add_slow(&mut stores, 2, earlier_ms, kind, 300, stands_out);
        assert_eq!(named(&stores, NOW_MS), Vec::from_iter(is_named.then_some((kind, 2))), "{case}");
    }
}

#[test]
fn slow_network_suspect_says_that_it_may_be_cpu() {
    let mut stores = VitalsTable::default();
    (1..=2).for_each(|id| add_slow(&mut stores, id, 1, Kind::SlowNetwork, 300, true));
    stores.slow[1].may_be_cpu = true;
    assert_eq!(find(&stores, NOW_MS).iter().map(|suspect| suspect.may_be_cpu).collect::<Vec<_>>(), [false, true]);
}

#[test]
fn of_many_slow_stores_the_worst_are_named_while_they_report() {
    let mut stores = VitalsTable::default();
    (1..=1_000_u32).for_each(|id| add_slow(&mut stores, id.into(), 1, Kind::SlowDisk, 100 + id, false));
    assert_eq!(named(&stores, NOW_MS), [1_000, 999, 998].map(|store| (Kind::SlowDisk, store)));
    assert!(named(&stores, 3 * NOW_MS).is_empty());
}

#[test]
fn any_process_is_named_for_a_lack_of_cpu_or_memory_that_lasts() {
    let figures = |[cpu_percent, wake_ms, throttled_percent, memory]: [u32; 4]| StoreFigures {
        cpu_percent,
        wake_micros: 1_000 * wake_ms,
        throttled_percent,
        memory_bytes: memory.into(),
        ..StoreFigures::default()
    };
    for (case, steps, kind) in [
        ("near all limits", [[170, 15, 20, 850]; 2], None),
        ("a hiccup", [[0; 4], [200, 900, 100, 990]], None),
        ("recovered", [[200, 900, 100, 990], [0; 4]], None),
        ("busy", [[190, 0, 0, 0]; 2], Some(Kind::ShortOfCpu)),
        ("on a busy machine", [[10, 25, 0, 0]; 2], Some(Kind::ShortOfCpu)),
        ("throttled in bursts", [[60, 5, 30, 0]; 2], Some(Kind::ShortOfCpu)),
        ("full", [[0, 0, 0, 950]; 2], Some(Kind::ShortOfMemory)),
    ] {
        let (mut stores, proxy) =
            (VitalsTable::default(), Reporter { store_id: 0, member_id: 7, name: "x1".to_owned() });
        for (unix_ms, step) in [STEP_MS, 2 * STEP_MS].into_iter().zip(steps) {
            stores.add(unix_ms, vitals(1, figures(step)));
            let vitals = Some(vitals(0, figures(step)));
            stores.add_process(
                unix_ms,
                &proxy,
                ProcessVitals { role: "proxy".to_owned(), name: String::new(), vitals },
            );
        }
        let suspects = find(&stores, NOW_MS);
        let found: Vec<_> = suspects.iter().map(|it| (it.kind(), it.store_id, it.process.as_str())).collect();
        let expected: Vec<_> = kind.into_iter().flat_map(|kind| [(kind, 0, "x1"), (kind, 1, "")]).collect();
        assert_eq!(found, expected, "{case}");
    }
}
