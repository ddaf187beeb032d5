//! Compares ranges that are read after the transaction with ranges over a complete state.

use braid_proto::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};
use braid_proto::key::user_key;
use braid_scripts::rng::TestRng;

use super::*;

fn some_key(random: &mut TestRng) -> Bytes {
    Bytes::from(format!("{}", (b'a' + random.below(10) as u8) as char))
}

/// The revision of the transaction.
const NOW: i64 = 50;

type Live = BTreeMap<Bytes, KeyValue>;

/// The response of a region with the keys `live`.
fn answered(request: &RangeRequest, live: &Live) -> RangeResponse {
    let span = KeyRange::user(&request.key, &request.range_end);
    let inside: Vec<KeyValue> = live.values().filter(|kv| span.contains(&user_key(&kv.key))).cloned().collect();
    let count = inside.len() as i64;
    let read = match fetch(request) {
        Fetch::Nothing => 0,
        Fetch::First(first) => first,
        Fetch::All => usize::MAX,
    };
    finish(request, inside.into_iter().take(read).collect(), count)
}

fn live(random: &mut TestRng) -> Live {
    let key_value = |random: &mut TestRng| {
        let mod_revision = 1 + random.below(NOW as u64 - 1) as i64;
        KeyValue {
            key: some_key(random),
            create_revision: 1 + random.below(mod_revision as u64) as i64,
            mod_revision,
            version: 1 + random.below(4) as i64,
            value: Bytes::from(random.below(3).to_string()),
            lease: 0,
        }
    };
    (0..random.below(12)).map(|_| key_value(random)).map(|kv| (kv.key.clone(), kv)).collect()
}

/// Random changes of a transaction. Applies them to `live`.
fn changes(random: &mut TestRng, live: &mut Live) -> Vec<Change> {
    let mut changes = Vec::new();
    for _ in 0..random.below(6) {
        let key = some_key(random);
        let before = live.get(&key).cloned();
        let mut change = Change {
            key: user_key(&key),
            supersedes: before.as_ref().map_or(0, |before| before.mod_revision),
            ..Change::default()
        };
        match before {
            Some(_) if random.below(2) == 0 => {
                change.delete = true;
                live.remove(&key);
            }
            before => {
                change.create_revision = before.as_ref().map_or(NOW, |before| before.create_revision);
                change.version = before.map_or(1, |before| before.version + 1);
                change.value = Bytes::from(random.below(3).to_string());
                let (create_revision, version, value) = (change.create_revision, change.version, change.value.clone());
                let now = KeyValue { key: key.clone(), create_revision, mod_revision: NOW, version, value, lease: 0 };
                live.insert(key, now);
            }
        }
        changes.push(change);
    }
    changes
}

fn own(changes: Vec<Change>) -> OwnWrites {
    OwnWrites::new(TxnShare { subs: (0..changes.len() as u32).collect(), changes, ..TxnShare::default() }, NOW)
}

fn request(random: &mut TestRng) -> RangeRequest {
    let range_end = if random.below(3) == 0 { Bytes::from_static(&[0]) } else { some_key(random) };
    let mut request = RangeRequest { key: some_key(random), range_end, ..RangeRequest::default() };
    request.limit = random.below(5) as i64;
    request.keys_only = random.below(4) == 0;
    request.count_only = random.below(6) == 0;
    request.sort_order = random.below(3) as i32;
    request.sort_target = if random.below(2) == 0 { 0 } else { random.below(5) as i32 };
    let bound = NOW - 10 + random.below(12) as i64;
    match random.below(9) {
        0 => request.min_mod_revision = bound,
        1 => request.max_mod_revision = bound,
        2 => request.min_create_revision = bound,
        3 => request.max_create_revision = bound,
        _ => {}
    }
    request
}

#[test]
fn txn_range_reads_its_own_writes() {
    let (mut shown, mut more) = (0, 0);
    for seed in 0..20_000 {
        let random = &mut TestRng::new(seed);
        let before = live(random);
        let mut now = before.clone();
        let first = changes(random, &mut now);
        let request = request(random);
        let expected = answered(&request, &now);
        let mut all = first.clone();
        all.extend(changes(random, &mut now));

        let own = own(all);
        let touched = own.of(&KeyRange::user(&request.key, &request.range_end), first.len());
        let wide = touched.widen(&request);
        let read = merge(&wide, [answered(&for_each_region(&wide), &before)]);
        let response = touched.laid_over(&request, read);
        assert_eq!(response, expected, "seed {seed}: {request:?} after {first:?} on {before:?}");
        shown += response.kvs.len();
        more += usize::from(response.more);
    }
    assert!(shown > 10_000 && more > 1_000, "{shown} keys, {more} answers were cut");
}

#[test]
fn as_many_more_keys_are_asked_for_as_may_be_gone() {
    let delete = |key: &str| Change { key: user_key(key.as_bytes()), delete: true, supersedes: 5, ..Change::default() };
    let own = own(vec![delete("b"), delete("c"), delete("x")]);
    let request = RangeRequest { key: "a".into(), range_end: "m".into(), limit: 10, ..RangeRequest::default() };
    let wide = own.of(&KeyRange::user(b"a", b"m"), 3).widen(&request);
    assert_eq!(wide, RangeRequest { limit: 12, ..request.clone() });
    let by_version =
        RangeRequest { sort_order: SortOrder::None.into(), sort_target: SortTarget::Version.into(), ..request };
    assert_eq!(own.of(&KeyRange::user(b"a", b"m"), 1).widen(&by_version).limit, 12, "one more shows what is first");
}
