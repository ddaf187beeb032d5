//! Bridges a gap in a standby's backups: walks a later full backup and the cluster's keys side by side, and loads the difference.
//!
//! Keys that have changed since the standby's revision get their newest version. Keys that the backup lacks were deleted in the gap, at an
//! unknown revision; the next possible one is used, because no client sees this history. A run that is interrupted leaves a mix, which the
//! next one compares again.

use std::collections::VecDeque;
use std::sync::Arc;

use anyhow::{Result, bail};
use braid_archive::order::{NewestFilter, RevisionedChange, key_of};
use braid_command::client::EndpointSession;
use braid_command::{key_text, progress};
use braid_control::pb::{ListRestoredRequest, RestorePart, RestoreProgress, StandbyMetadata};
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::pb::RestoredChange;
use bytes::Bytes;

use super::history::tail_of_full;
use crate::backup::read::{ChainReader, copied};
use crate::restore::load::{RestoreTarget, read_ahead, service};
use crate::restore::parts::parts_of;
use crate::sort::memory_of;

/// Memory of the versions that are read, and of the differences that are sent, at a time.
const BATCH_BYTES: usize = 4 << 20;
/// The position of the first delete within its revision: behind all real changes.
const FIRST_SUB: u32 = 1 << 31;

/// The backup shows that the source has lost writes that the standby has.
#[derive(Debug, thiserror::Error)]
#[error("disagrees with the standby about {key} up to revision {revision}, so one of the two clusters has lost writes")]
pub struct Disagreement {
    key: String,
    revision: i64,
    /// The source has lost the whole key, which the standby could delete. Otherwise the key would have to go back to an older version.
    pub is_lost_key: bool,
}

/// Brings a standby from `done` to the revision of `full`, whose leases and users are `metadata`.
pub async fn run(
    target: &RestoreTarget,
    full: &Arc<ChainReader>,
    done: &RestoreProgress,
    may_lose_keys: bool,
    metadata: StandbyMetadata,
) -> Result<()> {
    let (revision, manifest) = (full.revision, &full.links[0].1);
    let difference = || Difference::between(done.revision, revision);
    if done.reload <= done.revision && done.revision > 0 {
        // Changes nothing, so that a standby with writes that its source has lost can still be promoted.
        let compacted = (!may_lose_keys).then_some(manifest.compacted);
        compare(target, full, Difference { compacted, ..difference() }, None).await?;
    }
    let begun = RestoreProgress { sent: revision, reload: revision, ..done.clone() };
    target.send(&mut 1, RestorePart::default(), begun.clone()).await?;
    let keys = compare(target, full, difference(), Some(&begun)).await?;
    let loaded = RestoreProgress { revision, keys: Some(keys), tail: tail_of_full(manifest), ..begun };
    target.send_with_metadata(&mut 1, RestorePart::default(), loaded, Some(metadata)).await
}

/// Compares the standby with `full`, and sends the `difference` if that is `begun`. Returns the backup's number of keys.
async fn compare(
    target: &RestoreTarget,
    full: &Arc<ChainReader>,
    mut difference: Difference,
    begun: Option<&RestoreProgress>,
) -> Result<u64> {
    let (full, mut turn, mut keys) = (Arc::clone(full), 1, 0);
    let bar = progress::items(if begun.is_some() { "loading changed keys" } else { "comparing keys" }, None);
    let mut batches = read_ahead(move |take| read_newest(&full, take));
    let mut cluster = LoadedKeys { target, page: VecDeque::new(), next: Some(Bytes::new()) };
    let mut send = async |difference: &mut Difference, bytes_min: usize| {
        for part in difference.take(bytes_min) {
            let Some(begun) = begun else { break };
            target.send(&mut turn, part, begun.clone()).await?;
        }
        anyhow::Ok(())
    };
    while let Some(batch) = batches.next().await {
        keys += batch.iter().filter(|(_, change)| !change.deleted).count() as u64;
        for version in batch {
            let key = key_of(&version.1).clone();
            while let Some(deleted) = cluster.next_if(|loaded| loaded.key < key).await? {
                difference.add_deleted(deleted, None)?;
                send(&mut difference, BATCH_BYTES).await?;
            }
            difference.add(version, cluster.next_if(|loaded| loaded.key == key).await?)?;
            send(&mut difference, BATCH_BYTES).await?;
        }
        bar.set_position(keys);
    }
    // Before the remaining keys count as deleted.
    batches.end().await?;
    while let Some(deleted) = cluster.next_if(|_| true).await? {
        difference.add_deleted(deleted, None)?;
        send(&mut difference, BATCH_BYTES).await?;
    }
    send(&mut difference, 0).await?;
    Ok(keys)
}

/// Passes the newest version of each key in a full backup, which may be a delete, to `take`, in order. Blocks.
fn read_newest(full: &ChainReader, take: &mut dyn FnMut(Vec<RevisionedChange>) -> Result<()>) -> Result<()> {
    let (mut newest, mut batch, mut bytes) = (NewestFilter::default(), Vec::new(), 0);
    for group in full.full_groups() {
        for version in full.read_group_by_key(group)? {
            let (revision, change) = version?;
            bytes += memory_of(&change);
            if newest.accept(revision, &change) {
                batch.push((revision, change));
            }
            if bytes >= BATCH_BYTES {
                take(std::mem::take(&mut batch))?;
                bytes = 0;
            }
        }
    }
    take(batch)
}

/// The cluster's live keys, in order.
struct LoadedKeys<'t> {
    target: &'t RestoreTarget,
    page: VecDeque<KeyValue>,
    /// Where the next page starts; `None` after the last one.
    next: Option<Bytes>,
}

impl LoadedKeys<'_> {
    async fn next_if(&mut self, is_wanted: impl Fn(&KeyValue) -> bool) -> Result<Option<KeyValue>> {
        while self.page.is_empty()
            && let Some(start) = self.next.take()
        {
            let request = ListRestoredRequest { source: self.target.source.clone(), start };
            let list = async |session: EndpointSession| {
                service(&session).list_restored(self.target.request(&session, request.clone())).await
            };
            let page = self.target.retry(&mut 1, list).await?.into_inner();
            (self.page, self.next) = (page.kvs.into(), Some(page.next).filter(|next| !next.is_empty()));
        }
        Ok(if self.page.front().is_some_and(is_wanted) { self.page.pop_front() } else { None })
    }
}

/// The changes that lead from the keys at one revision to those at a later one.
struct Difference {
    from: i64,
    to: i64,
    /// The backup has all deletes after this revision. `None`: any key that it lacks counts as deleted.
    compacted: Option<i64>,
    changes: Vec<RevisionedChange>,
    bytes: usize,
    next_sub: u32,
}

impl Difference {
    fn between(from: i64, to: i64) -> Self {
        Self { from, to, compacted: None, changes: Vec::new(), bytes: 0, next_sub: FIRST_SUB }
    }

    /// Adds a key of the backup, which the cluster has as `loaded`.
    fn add(&mut self, (revision, change): RevisionedChange, loaded: Option<KeyValue>) -> Result<()> {
        if change.deleted {
            return loaded.map_or(Ok(()), |loaded| self.add_deleted(loaded, Some(revision)));
        }
        let has = loaded.map_or(0, |loaded| loaded.mod_revision);
        if revision == has {
            return Ok(());
        }
        self.push(has.max(self.from), revision, copied(change))
    }

    /// Adds a key that is live only in the cluster. `deleted_at`: the revision of its delete, if the backup has that.
    fn add_deleted(&mut self, loaded: KeyValue, deleted_at: Option<i64>) -> Result<()> {
        let before = loaded.mod_revision.max(self.from);
        if self.compacted.is_some_and(|compacted| deleted_at.unwrap_or(compacted) <= before) {
            bail!(Disagreement { key: key_text::escape(&loaded.key), revision: before, is_lost_key: true });
        }
        let kv = Some(KeyValue { key: Bytes::copy_from_slice(&loaded.key), ..KeyValue::default() });
        self.next_sub = self.next_sub.wrapping_add(1).max(FIRST_SUB);
        self.push(before, before + 1, RestoredChange { kv, sub: self.next_sub, deleted: true })
    }

    /// `before`: the cluster has the key's changes up to this revision.
    fn push(&mut self, before: i64, revision: i64, change: RestoredChange) -> Result<()> {
        if revision <= before || revision > self.to {
            bail!(Disagreement { key: key_text::escape(key_of(&change)), revision: before, is_lost_key: false });
        }
        self.bytes += memory_of(&change);
        self.changes.push((revision, change));
        Ok(())
    }

    /// The changes so far, if they have at least this size.
    fn take(&mut self, bytes_min: usize) -> Vec<RestorePart> {
        if self.bytes < bytes_min {
            return Vec::new();
        }
        self.bytes = 0;
        self.changes.sort_by_key(|(revision, change)| (*revision, change.sub));
        parts_of(std::mem::take(&mut self.changes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::put;

    /// The revision that is sent for a key with these revisions in the backup at 20 and in a standby at 10. 0: it is absent, or not sent.
    fn sent(in_backup: i64, loaded: i64) -> Result<i64> {
        let mut difference = Difference::between(10, 20);
        let kv = KeyValue { key: "k".into(), mod_revision: loaded, ..KeyValue::default() };
        match in_backup {
            0 => difference.add_deleted(kv, None)?,
            _ => difference.add((in_backup, put("k", 1)), (loaded > 0).then_some(kv))?,
        }
        Ok(difference.take(0).first().map_or(0, |part| part.txns[0].revision))
    }

    #[test]
    fn only_changes_within_the_gap_are_sent() {
        for (in_backup, loaded, expected) in [(5, 5, 0), (15, 15, 0), (15, 5, 15), (15, 0, 15), (0, 5, 11), (0, 15, 16)]
        {
            assert_eq!(sent(in_backup, loaded).ok(), Some(expected), "{in_backup} and {loaded}");
        }
    }

    #[test]
    fn key_is_lost_if_the_backup_would_have_its_delete_but_has_not() {
        let is_lost = |compacted, deleted_at| {
            let kv = KeyValue { key: "k".into(), mod_revision: 5, ..KeyValue::default() };
            Difference { compacted, ..Difference::between(10, 20) }.add_deleted(kv, deleted_at).is_err()
        };
        assert!(is_lost(Some(0), None) && is_lost(Some(10), None) && is_lost(Some(0), Some(3)));
        assert!(!is_lost(Some(0), Some(15)) && !is_lost(Some(11), None) && !is_lost(None, None));
    }

    #[test]
    fn another_history_is_rejected() {
        for (in_backup, loaded) in [(5, 0), (5, 7), (7, 5), (12, 15), (0, 20)] {
            assert!(sent(in_backup, loaded).is_err(), "{in_backup} and {loaded}");
        }
    }
}
