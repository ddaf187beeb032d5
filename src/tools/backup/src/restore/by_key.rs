//! Divides versions in key order into parts. Servers ingest keys that arrive with their whole history as sorted files, several times faster
//! than one transaction at a time.

use anyhow::Result;
use braid_archive::order::{ChangeOrder, RevisionedChange, key_of};
use braid_control::pb::RestorePart;
use braid_proto::pb::RestoredTxn;

use super::parts::PartBuilder;
use super::source::PartSink;
use crate::sort::{RUN_BYTES, Sorter, VersionIter, memory_of};

/// Passes the keys from `start` on to `take`, in parts that need about `part_bytes` of memory.
pub fn divide(versions: VersionIter, start: &[u8], part_bytes: usize, take: PartSink<'_>) -> Result<()> {
    let mut versions =
        versions.skip_while(|next| matches!(next, Ok((_, change)) if &key_of(change)[..] < start)).peekable();
    let (mut txns, mut bytes, mut history) = (Vec::new(), 0, Vec::new());
    while let Some(newest) = versions.next().transpose()? {
        let (key, mut history_bytes) = (key_of(&newest.1).clone(), memory_of(&newest.1));
        history.push(newest);
        // An error counts as a version, so that a partial history is never passed on.
        let mut older =
            std::iter::from_fn(|| versions.next_if(|next| !matches!(next, Ok((_, next)) if *key_of(next) != key)));
        while history_bytes <= part_bytes
            && let Some(version) = older.next().transpose()?
        {
            history_bytes += memory_of(&version.1);
            history.push(version);
        }
        if bytes + history_bytes > part_bytes && !txns.is_empty() {
            take(RestorePart { txns: std::mem::take(&mut txns), by_key: true, ..RestorePart::default() })?;
            bytes = 0;
        }
        if history_bytes > part_bytes {
            replay(history.drain(..).map(Ok).chain(older), take)?;
            continue;
        }
        bytes += history_bytes;
        txns.extend(history.drain(..).rev().map(|(revision, change)| RestoredTxn { revision, changes: vec![change] }));
    }
    if txns.is_empty() { Ok(()) } else { take(RestorePart { txns, by_key: true, ..RestorePart::default() }) }
}

/// Leaves only the newest change of each key in a part that [`divide`] has sorted by key. Deletes stay: an interrupted run with smaller
/// parts may have replayed the start of that key's history.
pub fn drop_history(part: &mut RestorePart) {
    part.txns.dedup_by(|newer, kept| {
        let is_same_key = key_of(&newer.changes[0]) == key_of(&kept.changes[0]);
        if is_same_key {
            std::mem::swap(newer, kept);
        }
        is_same_key
    });
}

/// Passes on a history that is larger than a part, as transactions.
fn replay(history: impl Iterator<Item = Result<RevisionedChange>>, take: PartSink<'_>) -> Result<()> {
    let mut parts = PartBuilder::default();
    for version in Sorter::new(ChangeOrder::Revision, RUN_BYTES).sort(history)? {
        let (revision, change) = version?;
        parts.add(revision, change).map_or(Ok(()), &mut *take)?;
    }
    parts.rest().map_or(Ok(()), take)
}

#[cfg(test)]
mod tests {
    use anyhow::{anyhow, ensure};
    use braid_proto::pb::RestoredChange;

    use super::*;
    use crate::tests::put;

    fn versions() -> VersionIter {
        let all = [
            ("a", 4, 10),
            ("a", 2, 10),
            ("b", 8, 600),
            ("b", 6, 600),
            ("b", 3, 600),
            ("c", 7, 10),
            ("c", 1, 10),
            ("d", 5, 10),
        ];
        Box::new(all.into_iter().map(|(key, revision, bytes)| Ok((revision, put(key, bytes)))))
    }

    #[test]
    fn key_comes_with_its_whole_history_and_a_long_one_by_itself() {
        let expected = [(true, vec![2, 4]), (false, vec![3, 6, 8]), (true, vec![1, 7, 5])];
        for (skipped, start) in ["", "b", "bb", "e"].into_iter().enumerate() {
            let mut parts = Vec::new();
            let mut take = |part: RestorePart| {
                parts.push((part.by_key, part.txns.iter().map(|txn| txn.revision).collect::<Vec<_>>()));
                Ok(())
            };
            divide(versions(), start.as_bytes(), 1_000, &mut take).expect("all is taken");
            assert_eq!(parts, expected[skipped..]);
        }
    }

    #[test]
    fn without_history_the_newest_change_remains_even_if_it_is_a_delete() {
        let changes =
            [("a", 2, false), ("a", 3, true), ("a", 4, false), ("b", 5, false), ("b", 6, true), ("c", 1, false)];
        let txns = changes.map(|(key, revision, deleted)| RestoredTxn {
            revision,
            changes: vec![RestoredChange { deleted, ..put(key, 1) }],
        });
        let mut part = RestorePart { txns: txns.into(), by_key: true, ..RestorePart::default() };
        drop_history(&mut part);
        assert_eq!(part.txns.iter().map(|txn| txn.revision).collect::<Vec<_>>(), [4, 6, 1]);
    }

    #[test]
    fn first_error_ends_it() {
        for accepted in 0..3 {
            let mut offered = 0;
            let ended = divide(versions(), b"", 1_000, &mut |_| {
                offered += 1;
                ensure!(offered <= accepted);
                Ok(())
            });
            assert!(ended.is_err() && offered == accepted + 1, "{accepted}");
        }
        let truncated = Box::new(versions().take(4).chain([Err(anyhow!("it is truncated"))]));
        assert!(divide(truncated, b"b", 1_000, &mut |_| panic!("the history is incomplete")).is_err());
    }
}
