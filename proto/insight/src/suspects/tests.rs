//! Each trouble is named, and what only resembles it is not.

use braid_proto::pb::suspect::Kind;
use braid_proto::pb::{LoadSource, Phases, StoreFigures, StoreVitals};

use super::*;

/// Milliseconds of a sync, of a round trip and of the raft thread's delay, and the percentage of one of two cores.
type Step = [u32; 4];

const WELL: Step = [2, 1, 0, 50];
const NOW_MS: u64 = 3 * STEP_MS;

/// Stores 1, 2 and so on, with three steps each.
fn cluster(steps: &[[Step; 3]]) -> Stores {
    let mut stores = Stores::default();
    for (store_id, steps) in (1..).zip(steps) {
        for (step, [sync, trip, late, cpu_percent]) in (0_u64..).zip(*steps) {
            let [sync_micros, round_trip_micros, late_micros] = [sync, trip, late].map(|ms| ms * 1_000);
            let figures = Some(StoreFigures {
                sync_micros,
                round_trip_micros,
                late_micros,
                cpu_percent,
                ..StoreFigures::default()
            });
            stores.add(
                STEP_MS * step,
                StoreVitals { store_id, figures, cpu_percent_limit: 200, ..StoreVitals::default() },
            );
        }
    }
    stores
}

fn among(steps: &[[Step; 3]], now_ms: u64) -> Vec<(Kind, u64)> {
    let suspects = find(&cluster(steps), now_ms, &[], &LoadSources::default(), 0);
    suspects.iter().map(|suspect| (suspect.kind(), suspect.store_id)).collect()
}

#[test]
fn a_store_is_named_for_its_cause_alone() {
    for (case, steps, kind) in [
        ("idle", [[0; 4]; 3], None),
        ("slower, but quick", [WELL, [15, 15, 15, 150], [15, 15, 15, 150]], None),
        ("a hiccup", [WELL, WELL, [900, 900, 900, 200]], None),
        ("recovered", [[900, 1, 0, 0], [900, 1, 0, 0], WELL], None),
        ("at a distant site", [[2, 60, 0, 0]; 3], None),
        ("a worse disk", [[30, 1, 0, 0]; 3], Some(Kind::SlowDisk)),
        ("a disk that holds up the raft thread", [[700, 400, 600, 0]; 3], Some(Kind::SlowDisk)),
        ("a network that was quick", [WELL, [2, 60, 0, 0], [2, 60, 0, 0]], Some(Kind::SlowNetwork)),
        ("a network that never was", [[2, 300, 0, 0]; 3], Some(Kind::SlowNetwork)),
        ("starved", [[2, 300, 200, 10]; 3], Some(Kind::ShortOfCpu)),
        ("busy", [[2, 1, 0, 190]; 3], Some(Kind::ShortOfCpu)),
    ] {
        let expected = Vec::from_iter(kind.map(|kind| (kind, 2)));
        assert_eq!(among(&[[WELL; 3], steps, [WELL; 3]], NOW_MS), expected, "{case}");
    }
}

#[test]
fn of_many_slow_stores_the_worst_are_named_while_they_report() {
    let slow: Vec<_> = (0..1_000).map(|more| [[100 + more, 200, 0, 0]; 3]).collect();
    assert_eq!(among(&slow, NOW_MS), [1_000, 999, 998].map(|store| (Kind::SlowDisk, store)));
    assert!(among(&slow, NOW_MS + 2 * WINDOW_MS).is_empty());
    // Stores that do not write say nothing about disks.
    assert!(among(&[[[0; 4]; 3], [[0; 4]; 3], [[30, 0, 0, 0]; 3]], NOW_MS).is_empty());
}

#[test]
fn a_network_that_has_become_slow_for_all_is_named() {
    let steps = [WELL, [2, 300, 0, 0], [2, 300, 0, 0]];
    assert_eq!(among(&[steps; 2], NOW_MS), [(Kind::SlowNetwork, 1), (Kind::SlowNetwork, 2)]);
}

#[test]
fn the_busiest_client_is_named_only_for_lists_or_for_harm() {
    let slow = |client: &str, response_keys| {
        vec![SlowRequest { client: client.to_owned(), response_keys, ..SlowRequest::default() }; 5]
    };
    for (case, [cost, requests, keys], slow, is_named) in [
        ("the only client", [100, 900_000, 900_000], slow("a", 1), false),
        ("one of two alike", [50, 900_000, 900_000], slow("b", 1), false),
        ("a flood", [90, 900_000, 900_000], slow("b", 1), true),
        ("one long list", [90, 1, 900_000], vec![], false),
        ("a few quick lists", [90, 10, 9_000], vec![], false),
        ("a few slow lists", [90, 10, 9_000], slow("a", 900), true),
        ("lists in a loop", [90, 300, 900_000], vec![], true),
        ("sorts that return one key", [14_000_000, 300, 300], vec![], true),
        ("lists of ten seconds each", [30_000_000, 3, 9_000_000], vec![], true),
        ("the same in a large cluster", [5, 300, 900_000], vec![], false),
    ] {
        let total = Some(LoadSource { cost: 100, ..LoadSource::default() });
        let clients = vec![LoadSource { name: "a".into(), cost, requests, keys, ..LoadSource::default() }];
        let found =
            find(&Stores::default(), NOW_MS, &slow, &LoadSources { total, clients, ..LoadSources::default() }, 30);
        let found: Vec<_> = found.iter().map(|suspect| (suspect.kind(), suspect.client.as_str())).collect();
        assert_eq!(found, Vec::from_iter(is_named.then_some((Kind::HeavyClient, "a"))), "{case}");
    }
}

#[test]
fn lists_over_many_connections_are_found_by_their_prefix() {
    let prefixes =
        vec![LoadSource { name: "/pods/".into(), cost: 9, requests: 300, keys: 900_000, ..LoadSource::default() }];
    let found = find(&Stores::default(), NOW_MS, &[], &LoadSources { prefixes, ..LoadSources::default() }, 30);
    assert_eq!((found[0].kind(), &found[0].key[..]), (Kind::HeavyClient, &b"/pods/"[..]));
}

#[test]
fn a_key_is_contended_if_its_writers_fail_or_wait_for_each_other() {
    let stores = cluster(&[[WELL; 3], [[700, 1, 0, 0]; 3]]);
    let waits = |store_id, lock_us| {
        let phases = Some(Phases { lock_us, ..Phases::default() });
        vec![SlowRequest { key: "k".into(), store_id, took_us: 100, phases, ..SlowRequest::default() }; 5]
    };
    for (case, writes, conflicts, slow, count) in [
        ("only busy", 90_000, 900, waits(1, 10), 0),
        ("candidates that poll", 45, 30, vec![], 0),
        ("waits on a slow disk", 0, 0, waits(2, 90), 0),
        ("waits", 0, 0, waits(1, 90), 1),
        ("conflicts", 900, 800, vec![], 1),
        ("both", 900, 800, waits(1, 90), 1),
    ] {
        let keys = vec![LoadSource { name: "k".into(), writes, conflicts, ..LoadSource::default() }];
        let found = find(&stores, NOW_MS, &slow, &LoadSources { keys, ..LoadSources::default() }, 30);
        let named = found.iter().filter(|suspect| suspect.kind() == Kind::ContendedKey && suspect.key == "k");
        assert_eq!(named.count(), count, "{case}");
    }
}
