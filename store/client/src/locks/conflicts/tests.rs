use braid_proto::id::RegionId;
use braid_proto::key::KeyRange;

use super::*;

/// A part with these keys, in key order. One that ends with `?` is only compared, and one that ends with `=` is swapped.
fn part(keys: &[&str]) -> RegionLockSpec {
    let name = |key: &str| key.trim_end_matches(['?', '=']).to_owned();
    let range = |key: &&str| {
        let KeyRange { start, end } = KeyRange::user(name(key).as_bytes(), b"");
        LockRange { start, end, exclusive: !key.ends_with('?') }
    };
    let swap = |key: &&str| Compare {
        key: name(key).into(),
        target_union: Some(TargetUnion::Version(1)),
        ..Compare::default()
    };
    RegionLockSpec {
        region: RegionId(1),
        ranges: keys.iter().map(range).collect(),
        reads: Vec::new(),
        puts: true,
        attaches: Vec::new(),
        compares: keys.iter().filter(|key| key.ends_with('=')).map(swap).collect(),
        early: true,
        deferrable: false,
    }
}

/// Runs `count` transactions on `key` at the same time.
fn overlap(table: &ConflictTable, key: &str, count: usize) {
    let ranges = part(&[key]).ranges;
    let intents: Vec<_> = (0..count).map(|_| table.begin(&ranges)).collect();
    drop(intents);
}

fn agent(table: &ConflictTable, parts: &[RegionLockSpec]) -> usize {
    table.choose(parts).expect("at most two regions are hot").agent
}

#[tokio::test(start_paused = true)]
async fn concurrent_writers_find_the_hot_key_without_a_lock_conflict() {
    let (table, create) = (ConflictTable::default(), [part(&["a/inode"]), part(&["dir", "dir/file"])]);
    (0..10).for_each(|_| overlap(&table, "dir", 1));
    assert_eq!((agent(&table, &create), table.lock().keys.len()), (0, 0));
    overlap(&table, "dir", 8);
    let choice = LastAgentChoice { agent: 1, contended: None, is_hot: true, is_racing: false };
    assert_eq!(table.choose(&create), Some(choice));
    tokio::time::advance(100 * HALF_LIFE).await;
    table.record_lock_conflict(&create[0].ranges, &[0]);
    assert_eq!(table.choose(&create), Some(LastAgentChoice { is_hot: false, ..choice }), "one conflict moves nothing");
}

#[tokio::test(start_paused = true)]
async fn compared_key_attracts_the_last_agent_only_without_a_contended_write() {
    let (table, create) = (ConflictTable::default(), [part(&["dir", "dir/file"]), part(&["inode", "parent?"])]);
    (0..100).for_each(|_| table.record_lock_conflict(&create[1].ranges, &[1]));
    assert_eq!(agent(&table, &create), 1);
    (0..2).for_each(|_| table.record_writers(&create[0].ranges, &[0]));
    assert_eq!(agent(&table, &create), 0);
}

#[tokio::test(start_paused = true)]
async fn failed_compares_concern_only_the_swapped_key() {
    let table = ConflictTable::default();
    let [stale, other] = [part(&["dir", "dir/a="]), part(&["dir", "dir/b="])];
    let is_racing = |part: &RegionLockSpec| table.is_racing(&part.ranges, &part.compares);
    for have_held in [false, true].repeat(20) {
        table.record_compares(&stale, have_held);
        assert!(!is_racing(&stale), "a retry that succeeds is no race");
    }
    (0..RACING).for_each(|_| table.record_compares(&stale, false));
    assert_eq!([&stale, &other].map(is_racing), [true, false]);
    tokio::time::advance(HALF_LIFE).await;
    assert!(!is_racing(&stale));
}

#[tokio::test(start_paused = true)]
async fn race_outside_the_hot_region_leaves_that_unlocked() {
    let (table, update) = (ConflictTable::default(), [part(&["dir"]), part(&["inode="])]);
    (0..RACING).for_each(|_| table.record_compares(&update[1], false));
    assert_eq!(
        table.choose(&update),
        Some(LastAgentChoice { agent: 1, contended: None, is_hot: false, is_racing: true })
    );
    overlap(&table, "dir", 32);
    assert_eq!(
        table.choose(&update),
        Some(LastAgentChoice { agent: 0, contended: Some(1), is_hot: true, is_racing: false })
    );
}

#[tokio::test(start_paused = true)]
async fn two_hot_regions_are_taken_in_key_order_and_with_a_third_part_all_are_locked() {
    let (table, parts) = (ConflictTable::default(), ["a", "b", "c"].map(|key| part(&[key])));
    overlap(&table, "a", 32);
    overlap(&table, "b", 8);
    assert_eq!(agent(&table, &parts), 0, "b is far less hot");
    overlap(&table, "b", 16);
    assert_eq!(table.choose(&parts[..2]).map(|choice| (choice.agent, choice.contended)), Some((1, Some(0))));
    assert_eq!(table.choose(&parts), None);
}

#[tokio::test(start_paused = true)]
async fn keys_stay_ordered_while_lock_requests_wait_although_their_counts_move_apart() {
    let (table, create) = (ConflictTable::default(), ["counter", "dir", "inode"].map(|key| part(&[key])));
    overlap(&table, "counter", 16);
    overlap(&table, "dir", 12);
    for _ in 0..10 {
        assert_eq!(table.choose(&create), None);
        overlap(&table, "counter", 32);
        table.record_wait(&create[0].ranges);
        tokio::time::advance(HALF_LIFE).await;
    }
    assert_eq!(
        agent(&table, &[part(&["counter"]), part(&["other"]), part(&["inode"])]),
        0,
        "one ordered key is no pair"
    );
    for _ in 0..3 {
        table.choose(&create);
        overlap(&table, "counter", 32);
        tokio::time::advance(HALF_LIFE).await;
    }
    assert_eq!(agent(&table, &create), 0, "no request has waited for a while");
}

#[tokio::test(start_paused = true)]
async fn burst_on_a_cold_key_does_not_keep_it_ordered_beside_a_far_hotter_one() {
    let (table, create) = (ConflictTable::default(), ["counter", "dir", "inode"].map(|key| part(&[key])));
    overlap(&table, "counter", 16);
    overlap(&table, "dir", 12);
    assert_eq!(table.choose(&create), None);
    for _ in 0..2 {
        overlap(&table, "counter", 1_000);
        table.record_wait(&create[0].ranges);
        assert_eq!(table.choose(&create), None);
        tokio::time::advance(HALF_LIFE).await;
    }
    assert_eq!(agent(&table, &create), 0);
}

#[tokio::test(start_paused = true)]
async fn rare_key_for_which_most_writers_queue_is_ordered() {
    let (table, create) = (ConflictTable::default(), ["counter", "dir", "inode"].map(|key| part(&[key])));
    overlap(&table, "dir", 200);
    let begin = |parts: &[RegionLockSpec]| table.begin(parts.iter().flat_map(|part| &part.ranges));
    let _queued: Vec<_> = (0..8).map(|_| begin(&create[..2])).collect();
    let without_counter: Vec<_> = (0..8).map(|_| begin(&create[1..2])).collect();
    assert_eq!(agent(&table, &create), 1, "half of the directory's writers do not need the counter");
    drop(without_counter);
    assert_eq!(agent(&table, &create[..2]), 1, "without a third part, locking the directory gains nothing");
    assert_eq!(table.choose(&create), None);
}

#[tokio::test(start_paused = true)]
async fn repeated_aborts_order_only_a_transaction_with_a_second_contended_key() {
    let (table, create) = (ConflictTable::default(), ["counter", "dir", "inode"].map(|key| part(&[key])));
    overlap(&table, "counter", 64);
    table.record_repeated_abort(&create, 0);
    table.record_lock_conflict(&create[1].ranges, &[0]);
    assert_eq!(agent(&table, &create), 0);
    table.record_repeated_abort(&create, 0);
    assert_eq!(table.choose(&create), None);
}

#[tokio::test(start_paused = true)]
async fn full_table_keeps_hot_keys_and_writers() {
    let (table, written) = (ConflictTable::default(), part(&["written"]).ranges);
    overlap(&table, "dir", 8);
    let intent = table.begin(&written);
    (0..3 * KEYS_MAX).for_each(|number| overlap(&table, &number.to_string(), 2));
    drop(intent);
    let keys = table.lock().keys.len();
    assert!(keys < KEYS_MAX + 8, "{keys}");
    assert_eq!(agent(&table, &[part(&["a"]), part(&["dir"])]), 1);
}
