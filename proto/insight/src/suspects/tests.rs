//! Each trouble is named, and what only resembles it is not.

use braid_proto::pb::suspect::Kind;
use braid_proto::pb::{LoadSource, Phases};

use super::*;

const NOW_MS: u64 = 3 * STEP_MS;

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
    let stores = stores::tests::with_slow_disk(2);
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
