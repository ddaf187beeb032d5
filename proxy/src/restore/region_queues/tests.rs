use std::collections::{BTreeMap, BTreeSet, HashMap};

use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::pb::RestoredChange;
use braid_scripts::rng::TestRng;

use super::*;

const KEYS: u64 = 26;

fn key(number: u64) -> Bytes {
    vec![b'a' + number as u8].into()
}

fn change(key: &Bytes) -> RestoredChange {
    RestoredChange { kv: Some(KeyValue { key: key.clone(), ..KeyValue::default() }), ..RestoredChange::default() }
}

fn keys(load: &RestoreBatch) -> impl Iterator<Item = (&Bytes, i64)> {
    load.txns
        .iter()
        .flat_map(|txn| txn.changes.iter().map(|change| (&change.kv.as_ref().expect("a key").key, txn.revision)))
}

/// The start keys of regions. Senders may know an outdated version.
type Cuts = BTreeSet<Bytes>;

fn region(cuts: &Cuts, key: &Bytes) -> KeyRange {
    let start = cuts.range(..=key.clone()).next_back().cloned().unwrap_or_default();
    let end = cuts.range::<Bytes, _>((Bound::Excluded(key), Bound::Unbounded)).next().cloned().unwrap_or_default();
    KeyRange { start, end }
}

fn spread(queues: &mut RestoreQueues, cuts: &Cuts, load: RestoreBatch) {
    let mut parts = BTreeMap::<Bytes, (KeyRange, RestoreBatch)>::new();
    for txn in load.txns {
        for change in txn.changes {
            let range = region(cuts, &change.kv.as_ref().expect("a key").key);
            let (_, part) = parts.entry(range.start.clone()).or_insert_with(|| (range, RestoreBatch::default()));
            match part.txns.last_mut().filter(|last| last.revision == txn.revision) {
                Some(last) => last.changes.push(change),
                None => part.txns.push(RestoredTxn { revision: txn.revision, changes: vec![change] }),
            }
        }
    }
    parts.into_values().for_each(|(range, part)| queues.add(&range, part));
}

/// Regions are split and merged while loads are on their way, and the sender learns of it at any time.
#[test]
fn every_change_arrives_once_and_those_of_a_key_in_order() {
    for seed in 0..300 {
        let mut random = TestRng::new(seed);
        let (mut real, mut known) = (Cuts::new(), Cuts::new());
        let mut queues = RestoreQueues::default();
        let mut under_way: Vec<(Bytes, RestoreBatch)> = Vec::new();
        let (mut sent, mut arrived) = (HashMap::<Bytes, Vec<i64>>::new(), HashMap::<Bytes, Vec<i64>>::new());
        let (mut revision, mut side_by_side) = (0, 0);
        while revision < 200 || !under_way.is_empty() {
            match random.below(8) {
                0 => _ = real.insert(key(random.below(KEYS))),
                1 => _ = real.remove(&key(random.below(KEYS))),
                2 => known.clone_from(&real),
                3 | 4 if revision < 200 && queues.held.is_empty() => {
                    let mut load = RestoreBatch::default();
                    for _ in 0..=random.below(5) {
                        revision += 1;
                        let changed: BTreeSet<Bytes> = (0..=random.below(4)).map(|_| key(random.below(KEYS))).collect();
                        changed.iter().for_each(|key| sent.entry(key.clone()).or_default().push(revision));
                        load.txns.push(RestoredTxn { revision, changes: changed.iter().map(change).collect() });
                    }
                    spread(&mut queues, &known, load);
                }
                _ if !under_way.is_empty() => {
                    let (queue, load) = under_way.swap_remove(random.below(under_way.len() as u64) as usize);
                    let regions: BTreeSet<Bytes> = keys(&load).map(|(key, _)| region(&real, key).start).collect();
                    if regions.len() == 1 {
                        keys(&load).for_each(|(key, revision)| arrived.entry(key.clone()).or_default().push(revision));
                        queues.done(queue);
                    } else {
                        known.clone_from(&real);
                        queues.cut(&queue, load).into_iter().for_each(|load| spread(&mut queues, &known, load));
                    }
                    queues.released().into_iter().for_each(|load| spread(&mut queues, &known, load));
                }
                _ => {}
            }
            under_way.extend(std::iter::from_fn(|| queues.next()).map(|next| (next.queue, next.load)));
            side_by_side = side_by_side.max(under_way.len());
        }
        assert_eq!(sent, arrived, "seed {seed}");
        assert!(queues.held.is_empty() && queues.queues.is_empty(), "seed {seed}");
        assert!(side_by_side > 1, "seed {seed}");
    }
}

#[test]
fn what_waits_goes_together_in_order() {
    let (mut queues, all) = (RestoreQueues::default(), KeyRange::default());
    let txns = |revision| vec![RestoredTxn { revision, changes: vec![change(&key(1))] }];
    let load = |revision| RestoreBatch { txns: txns(revision), ..RestoreBatch::default() };
    let revisions = |load: &RestoreBatch| load.txns.iter().map(|txn| txn.revision).collect::<Vec<_>>();
    queues.add(&all, load(5));
    let first = queues.next().expect("it may go");
    // Loads for other keys of the same region, which come from another file.
    [6, 7, 2, 3].into_iter().for_each(|revision| queues.add(&all, load(revision)));
    queues.done(first.queue);
    for expected in [[6, 7], [2, 3]] {
        let next = queues.next().expect("it may go");
        assert_eq!(revisions(&next.load), expected);
        queues.done(next.queue);
    }
    assert!(queues.next().is_none() && queues.queues.is_empty());

    // Loads with whole histories of keys are not combined, because the next ones may have happened earlier, or be repetitions.
    for (revision, by_key) in [(1, true), (2, true), (3, false), (4, false)] {
        queues.add(&all, RestoreBatch { txns: txns(revision), by_key, ..RestoreBatch::default() });
    }
    for expected in [&[1][..], &[2], &[3, 4]] {
        let next = queues.next().expect("it may go");
        assert_eq!((&revisions(&next.load)[..], next.load.by_key), (expected, expected.len() == 1));
        queues.done(next.queue);
    }
}
