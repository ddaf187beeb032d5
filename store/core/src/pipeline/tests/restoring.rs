//! A region of an empty cluster accepts what has happened in another one, and rejects what cannot have happened.

use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::pb::{LoadedFile, LoadedRows, RestoreRequest, RestoredChange, RestoredTxn};

use super::*;

fn put(key: &str, created: i64, version: i64) -> RestoredChange {
    let key = user_key(key.as_bytes());
    let kv = KeyValue { key, create_revision: created, version, ..KeyValue::default() };
    RestoredChange { kv: Some(kv), sub: 0, deleted: false }
}

fn delete(key: &str) -> RestoredChange {
    RestoredChange { deleted: true, ..put(key, 0, 0) }
}

fn restore(txns: Vec<(i64, Vec<RestoredChange>)>) -> Command {
    restore_as(txns, false)
}

fn restore_as(txns: Vec<(i64, Vec<RestoredChange>)>, again: bool) -> Command {
    let txn = |(revision, mut changes): (i64, Vec<RestoredChange>)| {
        (0..).zip(&mut changes).for_each(|(sub, change)| change.sub = sub);
        RestoredTxn { revision, changes }
    };
    Command::Restore(RestoreRequest { txns: txns.into_iter().map(txn).collect(), again, ..RestoreRequest::default() })
}

#[test]
fn transactions_become_one_entry_at_their_own_revisions() {
    let mut script = PipelineFixture::leading(1);
    script.work(1, restore(vec![(5, vec![put("a", 3, 2), delete("b")]), (9, vec![put("a", 3, 3), put("c", 9, 1)])]));
    let data = script.effects.iter().find_map(|effect| match effect {
        Effect::Propose { data, .. } => Some(data.clone()),
        _ => None,
    });
    let entry = RegionEntry::decode(data.expect("an entry")).expect("it decodes");
    let changes = entry.txns.iter().flat_map(|txn| txn.changes.iter().map(|change| (txn.revision, change.supersedes)));
    // The delete is for a key that the backup does not contain any more.
    assert_eq!(changes.collect::<Vec<_>>(), [(5, 0), (9, 5), (9, 0)]);
    let proposed = script.proposed();
    script.work(2, restore(vec![(10, vec![delete("a")])]));
    assert!(script.answers()[0].contains("one by one"), "one is in progress");
    script.apply(proposed);
    script.effects.clear();
    script.work(3, restore(vec![(10, vec![delete("a")])]));
    let proposed = script.proposed();
    script.apply(proposed);
    assert!(!script.applied.0.contains_key(&user_key(b"a")));
}

#[test]
fn a_transaction_may_have_changed_a_key_twice() {
    let mut script = PipelineFixture::leading(1);
    let txns = vec![
        (2, vec![put("a", 2, 1)]),
        (5, vec![put("a", 2, 2), delete("a"), put("b", 5, 1)]),
        (6, vec![delete("b"), put("b", 6, 1)]),
    ];
    script.work(1, restore(txns.clone()));
    let proposed = script.proposed();
    script.apply(proposed);
    script.effects.clear();
    let live = script.applied.0.iter().map(|(key, record)| (key.clone(), record.mod_revision));
    assert_eq!(live.collect::<Vec<_>>(), [(user_key(b"b"), 6)]);

    // Restored once more, the put at 5 would supersede nothing, and its event would say that it has created the key.
    script.work(2, restore_as(txns, true));
    assert!(!script.effects.iter().any(|effect| matches!(effect, Effect::Propose { .. })));
    let responses = script.answers();
    assert!(responses.len() == 1 && !responses[0].contains("not restored"), "{responses:?}");
}

#[test]
fn a_large_transaction_may_put_what_an_earlier_part_of_it_has_deleted() {
    let mut script = PipelineFixture::leading(1).with_key("a", "old", 2);
    // The delete of `b` is passed over. It gives the put its position behind the delete of `a`.
    for changes in [vec![delete("a")], vec![delete("b"), put("a", 5, 1)]] {
        script.work(1, restore_as(vec![(5, changes)], true));
        let proposed = script.proposed();
        script.apply(proposed);
        script.effects.clear();
    }
    assert_eq!(script.applied.0[&user_key(b"a")].mod_revision, 5);
}

#[test]
fn a_large_transaction_may_delete_what_an_earlier_part_of_it_has_put() {
    for again in [false, true] {
        let mut script = PipelineFixture::leading(1);
        for changes in [vec![put("a", 5, 1)], vec![delete("b"), delete("a")]] {
            script.work(1, restore_as(vec![(5, changes)], again));
            let proposed = script.proposed();
            script.apply(proposed);
            script.effects.clear();
        }
        assert!(script.applied.0.is_empty(), "again: {again}");
    }
}

#[test]
fn what_cannot_have_happened_is_refused_and_not_proposed() {
    let mut script = PipelineFixture::leading(1);
    script.work(1, restore(vec![(5, vec![put("a", 5, 1)])]));
    let proposed = script.proposed();
    script.apply(proposed);
    script.effects.clear();
    let wrong = [
        vec![(5, vec![put("a", 5, 1)])],
        vec![(7, vec![put("b", 8, 1)])],
        vec![(7, vec![put("b", 7, 0)])],
        vec![(8, vec![put("b", 8, 1)]), (7, vec![put("c", 7, 1)])],
        vec![(i64::MAX, vec![put("b", 1, 1)])],
    ];
    for (id, txns) in (2..).zip(wrong) {
        script.work(id, restore(txns));
        assert!(!script.effects.iter().any(|effect| matches!(effect, Effect::Propose { .. })));
        let responses = script.answers();
        assert!(responses[0].contains("not restored"), "{responses:?}");
    }
}

#[test]
fn what_was_taken_is_passed_over_where_it_may_come_again() {
    let mut script = PipelineFixture::leading(1);
    let first = vec![(5, vec![put("a", 5, 1), put("b", 5, 1)]), (6, vec![put("a", 5, 2)]), (7, vec![delete("b")])];
    script.work(1, restore(first.clone()));
    let proposed = script.proposed();
    script.apply(proposed);
    script.effects.clear();

    script.work(2, restore_as(first.clone(), true));
    assert!(
        !script.effects.iter().any(|effect| matches!(effect, Effect::Propose { .. })),
        "everything has been restored already"
    );
    assert_eq!(script.answers().len(), 1);
    script.effects.clear();

    let more = [first, vec![(8, vec![put("b", 8, 1)])]].concat();
    script.work(3, restore_as(more, true));
    let data = script.effects.iter().find_map(|effect| match effect {
        Effect::Propose { data, .. } => Some(data.clone()),
        _ => None,
    });
    let entry = RegionEntry::decode(data.expect("an entry")).expect("it decodes");
    assert_eq!(entry.txns.iter().map(|txn| txn.revision).collect::<Vec<_>>(), [8]);
}

fn rows(first: &str, last: &str) -> Command {
    let file = LoadedFile { family: "latest".into(), file: "rows".into() };
    let [first, last] = [first, last].map(|key| user_key(key.as_bytes()));
    Command::Load(LoadedRows { oldest: 5, newest: 900, first, last, files: vec![file], ..LoadedRows::default() })
}

#[test]
fn rows_are_taken_where_no_key_is_and_everything_else_waits_for_them() {
    let mut script = PipelineFixture::leading(1).with_key("m", "there", 4);
    for (id, (first, last)) in (1..).zip([("a", "z"), ("m", "m"), ("a", "m")]) {
        script.work(id, rows(first, last));
        assert!(script.answers()[0].contains("there are, or were, keys"));
    }
    script.work(4, rows("a", "l"));
    let (entry, data) = script.proposed();
    assert_eq!(crate::entry::decode(&data).expect("an entry").loaded.expect("rows").newest, 900);
    assert_eq!(script.pipeline.frontier(1_000), 4, "what happened at 5 is not applied yet");
    script.work(5, rows("n", "o"));
    assert!(script.answers()[0].contains("one by one"));
    // If it were evaluated now, it would not see the key that is being restored.
    script.submit(6, super::put("b", "new"));
    assert!(script.asks_nothing());
    script.end(entry, EntryOutcome::Applied);
    assert_eq!(script.answers().len(), 1);
    assert_eq!(script.asked().1, 1);
}
