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
        let clients =
            vec![LoadSource { name: "a".into(), client: "a".into(), cost, requests, keys, ..LoadSource::default() }];
        let found =
            find(&VitalsTable::default(), NOW_MS, &slow, &LoadSources { total, clients, ..LoadSources::default() }, 30);
        let found: Vec<_> = found.iter().map(|suspect| (suspect.kind(), suspect.client.as_str())).collect();
        assert_eq!(found, Vec::from_iter(is_named.then_some((Kind::HeavyClient, "a"))), "{case}");
    }
}

#[test]
fn a_user_is_named_only_if_it_is_heavy_and_small_requests_of_others_are_slow() {
    let slow = |user: &str, response_keys, lock_us, store_id| {
        let (user, phases) = (user.to_owned(), Some(Phases { lock_us, ..Phases::default() }));
        vec![SlowRequest { user, response_keys, phases, store_id, took_us: 100, ..SlowRequest::default() }; 5]
    };
    let (lists, harmed) = ([90, 300, 900_000], slow("bob", 1, 0, 1));
    for (case, [cost, requests, keys], slow, is_named) in [
        ("lists in a loop", lists, harmed.clone(), true),
        ("a flood", [90, 900_000, 0], harmed.clone(), true),
        ("nobody is slow", lists, vec![], false),
        ("a hiccup", lists, harmed[1..].to_vec(), false),
        ("only its own requests are slow", lists, slow("ann", 1, 0, 1), false),
        ("logins are slow", lists, slow("", 0, 0, 1), false),
        ("the others read lists too", lists, slow("bob", 900, 0, 1), false),
        ("the others wait for locks", lists, slow("bob", 1, 90, 1), false),
        ("the others wait for their limit", lists, slow("limited", 1, 0, 1), false),
        ("the others wait for a slow disk", lists, slow("bob", 1, 0, 2), false),
        ("one of two alike", [50, 300, 900_000], harmed.clone(), false),
        ("the busiest of an idle cluster", [90, 300, 300], harmed.clone(), false),
    ] {
        let total = Some(LoadSource { cost: 100, ..LoadSource::default() });
        let users = vec![LoadSource { name: "ann".into(), cost, requests, keys, ..LoadSource::default() }];
        let (load, stores) = (LoadSources { total, users, ..LoadSources::default() }, stores::tests::with_slow_disk(2));
        let found = heavy_user(&stores, NOW_MS, &slow, &load, |user| user == "limited");
        assert_eq!(found.map(|suspect| suspect.user).as_deref(), is_named.then_some("ann"), "{case}");
    }
}

#[test]
fn a_user_is_named_if_it_delays_the_others_although_no_request_is_slow() {
    let other = |name: &'static str, requests, keys, conflicts, mean_ms: u64| {
        let took_us = requests * mean_ms * 1_000;
        LoadSource { name: name.into(), requests, keys, conflicts, took_us, ..LoadSource::default() }
    };
    let (healthy, slow_disk) = (VitalsTable::default(), stores::tests::with_slow_disk(2));
    let busy = stores::tests::short_of_cpu(2);
    let delayed = other("bob", 100, 100, 0, 20);
    for (case, lists_at_once, other, stores, is_named) in [
        ("parallel lists", 24, delayed.clone(), &healthy, true),
        ("the lists take all of a store's CPU", 24, delayed.clone(), &busy, true),
        ("one list at a time in a distant cluster", 1, delayed.clone(), &healthy, false),
        ("the others wait for a slow disk", 24, delayed, &slow_disk, false),
        ("the others are fast", 24, other("bob", 100, 100, 0, 5), &healthy, false),
        ("a hiccup", 24, other("bob", 4, 4, 0, 90), &healthy, false),
        ("the others read lists too", 24, other("bob", 100, 90_000, 0, 20), &healthy, false),
        ("the others wait for locks", 24, other("bob", 100, 100, 50, 20), &healthy, false),
        ("the others wait for their limit", 24, other("limited", 100, 100, 0, 20), &healthy, false),
    ] {
        let (name, took_us) = ("ann".into(), lists_at_once * WINDOW_MS * 1_000);
        let lists = LoadSource { name, cost: 90, requests: 300, keys: 900_000, took_us, ..LoadSource::default() };
        let load = LoadSources { users: vec![lists, other], ..LoadSources::default() };
        let found = heavy_user(stores, NOW_MS, &[], &load, |user| user == "limited");
        assert_eq!(found.is_some(), is_named, "{case}");
    }
}

#[test]
fn lists_from_many_hosts_are_found_by_their_prefix() {
    let prefixes =
        vec![LoadSource { name: "/pods/".into(), cost: 9, requests: 300, keys: 900_000, ..LoadSource::default() }];
    let found = find(&VitalsTable::default(), NOW_MS, &[], &LoadSources { prefixes, ..LoadSources::default() }, 30);
    assert_eq!((found[0].kind(), &found[0].key[..]), (Kind::HeavyClient, &b"/pods/"[..]));
}

#[test]
fn a_flood_is_named_if_another_user_or_program_on_its_host_suffers() {
    let (client, method) = ("a".to_owned(), "Range".to_owned());
    let flood = LoadSource { cost: 90, requests: 900_000, client, method, ..LoadSource::default() };
    let [clients, prefixes] = ["a", "/big/"].map(|name| vec![LoadSource { name: name.into(), ..flood.clone() }]);
    let load = LoadSources { clients, prefixes, ..LoadSources::default() };
    for (user, method, key, count) in
        [("ann", "Range", "/big/1", 1), ("", "Put", "/app/1", 1), ("", "Put", "/big/1", 0), ("", "Range", "/app/1", 0)]
    {
        let [client, user, method] = ["a", user, method].map(str::to_owned);
        let slow = vec![SlowRequest { client, user, method, key: key.into(), ..SlowRequest::default() }; 5];
        let found = clients::heavy(&slow.iter().collect::<Vec<_>>(), &load, 30);
        assert_eq!(found.len(), count, "{:?}", slow[0]);
    }
}

#[test]
fn large_puts_are_not_called_lists() {
    let (name, method) = ("/big/".into(), "Put".to_owned());
    let puts = LoadSource { name, method, cost: 9_000_000, requests: 540, bytes: 540 << 20, ..LoadSource::default() };
    let found = clients::heavy(&[], &LoadSources { prefixes: vec![puts], ..LoadSources::default() }, 30);
    assert_eq!(found[0].evidence, "540 requests, mostly Put, with 540 MiB in 30 s, 100 % of all work");
}

#[test]
fn a_watcher_is_named_if_it_does_not_read_for_long() {
    let source = |(client, requests): (&str, u64)| LoadSource {
        client: client.to_owned(),
        requests,
        cost: requests << 22,
        ..LoadSource::default()
    };
    let unread = [("stuck", 300), ("paused", 10)].map(source).to_vec();
    let found = clients::unread(&LoadSources { unread, ..LoadSources::default() }, 30);
    assert!(
        matches!(&found[..], [only] if only.client == "stuck" && only.evidence.starts_with("40960 KiB")),
        "{found:?}"
    );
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
