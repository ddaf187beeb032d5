//! Checks that both sides have the same keys, with the same values, revisions, versions and leases. Both are read and compared byte by
//! byte: HashKV is a CRC, which proves no equality.
//!
//! Clients keep writing and compacting, so the comparison runs in short rounds, each at the revision that replication has reached:
//!
//! 1. Keys that were compared, and have [changed](super::changed_keys) since, are compared again.
//! 2. The scan of all keys continues. The new side's pages bound those of etcd, which would otherwise count all remaining keys each time.
//! 3. After the scan, the numbers of keys are compared. The source is counted once, and its changes keep that number up to date.
//!
//! So once the scan is complete, a round costs only as much as the changes since the one before.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::future::ready;
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use braid_command::{key_text, progress};
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::text::counted;
use bytes::Bytes;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use indicatif::ProgressBar;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::changed_keys::{ActiveSide, ChangedKeys, MissedChanges};
use super::clusters::{NEW, OLD, Sides};
use super::import::Import;
use super::reads::{Compacted, FIRST, PAGE_BYTES, SideReader};
use crate::backup::say;

/// Pages or batches that are compared in parallel.
const AT_ONCE: usize = 4;
/// Changed keys per transaction: etcd's default limit.
const BATCH_KEYS: usize = 128;

/// Both sides have answered, and their data is not the same.
#[derive(Debug, thiserror::Error)]
#[error("the two sides differ: {0}")]
pub struct Mismatch(String);

/// How far a comparison has come.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Checkpoint {
    /// The keys before this one are equal, unless they have changed after `revision`. `None`: all keys.
    next_key: Option<Vec<u8>>,
    revision: i64,
    /// How many keys the scan has passed.
    scanned: u64,
}

pub struct SideComparison {
    source: ActiveSide,
    /// As in [`Checkpoint`].
    next_key: Option<Bytes>,
    scanned: u64,
    /// `None` before the first round.
    changed: Option<ChangedKeys>,
    /// The source's number of keys before the pending changes.
    count: Option<i64>,
    /// The revision of the last round that a compaction has interrupted.
    interrupted_at: Option<i64>,
    bar: Option<ProgressBar>,
}

impl SideComparison {
    pub fn new(source: ActiveSide) -> Self {
        Self {
            source,
            next_key: Some(FIRST.into()),
            scanned: 0,
            changed: None,
            count: None,
            interrupted_at: None,
            bar: None,
        }
    }

    pub fn resume(source: ActiveSide, Checkpoint { next_key, revision, scanned }: Checkpoint) -> Self {
        let changed = Some(ChangedKeys::after(source, revision));
        Self { next_key: next_key.map(Bytes::from), scanned, changed, ..Self::new(source) }
    }

    pub fn checkpoint(&self) -> Option<Checkpoint> {
        let next_key = self.next_key.as_deref().map(<[u8]>::to_vec);
        Some(Checkpoint { next_key, revision: self.changed.as_ref()?.done(), scanned: self.scanned })
    }

    /// Continues with the old and the new side at these revisions, at which they must be equal. Scans for about `scan_time`. Returns the
    /// result, for people, once all keys are known to be equal. `import` is set while the new side is closed.
    pub async fn round(
        &mut self,
        sides: &Sides,
        import: Option<&Import>,
        (old, new): (i64, i64),
        scan_time: Duration,
    ) -> Result<Option<String>> {
        let views = [
            SideReader { client: &sides.old, side: OLD, revision: old, import: None },
            SideReader { client: &sides.new, side: NEW, revision: new, import },
        ];
        let why = match self.advance(views, scan_time).await {
            Ok(keys) => {
                return Ok(keys.map(|keys| {
                    format!("both sides have the same {} at revision {old}", counted(keys, "key", "keys"))
                }));
            }
            Err(why) => why,
        };
        // Only a newer revision can help.
        if !(why.is::<Compacted>() || why.is::<MissedChanges>()) || self.interrupted_at.replace(old) == Some(old) {
            return Err(why);
        }
        if why.is::<MissedChanges>() {
            say(format_args!("{why:#}; comparing all keys again"));
            *self = Self::new(self.source);
        }
        Ok(None)
    }

    /// Returns the number of keys if the scan is complete.
    async fn advance(&mut self, [old, new]: [SideReader<'_>; 2], scan_time: Duration) -> Result<Option<u64>> {
        let (source, target) = if self.source == ActiveSide::Old { (old, new) } else { (new, old) };
        self.compare_changed(source, [old, new]).await?;
        self.scan([old, new], scan_time).await?;
        if self.next_key.is_some() {
            return Ok(None);
        }
        self.bar = None;
        let expected = match self.count {
            Some(count) => count,
            None => *self.count.insert(source.count().await?),
        };
        let found = target.count().await?;
        ensure!(
            found == expected,
            Mismatch(format!("{} has {expected} keys, and {} has {found}", source.side, target.side))
        );
        Ok(Some(found.unsigned_abs()))
    }

    async fn compare_changed(&mut self, source: SideReader<'_>, views: [SideReader<'_>; 2]) -> Result<()> {
        let changed = self.changed.get_or_insert_with(|| ChangedKeys::after(self.source, source.revision));
        loop {
            changed.receive(source.client, source.revision).await.context(source.side)?;
            let due = changed.pending.partition_point(|change| change.revision <= source.revision);
            if due == 0 {
                return Ok(());
            }
            let scanned = changed
                .pending
                .range(..due)
                .filter(|change| self.next_key.as_ref().is_none_or(|next| change.key < next));
            compare_keys(views, scanned.map(|change| (change.key.clone(), change.bytes)).collect()).await?;
            let delta: i64 = changed.pending.drain(..due).map(|change| change.count_delta).sum();
            self.count = self.count.map(|count| count + delta);
        }
    }

    async fn scan(&mut self, [old, new]: [SideReader<'_>; 2], scan_time: Duration) -> Result<()> {
        let Some(start) = self.next_key.clone() else { return Ok(()) };
        let bar = match &self.bar {
            Some(bar) => bar,
            None => {
                let left = new.count().await?.unsigned_abs().saturating_sub(self.scanned);
                self.bar.insert(progress::items("comparing keys", Some(left)))
            }
        };
        let (begun, mut is_over) = (Instant::now(), false);
        let pages =
            new.pages(start).take_while(|_| ready(!std::mem::replace(&mut is_over, begun.elapsed() >= scan_time)));
        let compared = pages.map_ok(|page| async move {
            must_match(&old.counterpart(&page).await?, &page.kvs)?;
            Ok((page.end, page.kvs.len() as u64))
        });
        let mut compared = pin!(compared.try_buffered(AT_ONCE));
        while let Some((end, keys)) = compared.try_next().await? {
            (self.next_key, self.scanned) = (end, self.scanned + keys);
            bar.inc(keys);
        }
        Ok(())
    }
}

/// Compares single keys. Each comes with its approximate size.
async fn compare_keys([old, new]: [SideReader<'_>; 2], keys: BTreeMap<Bytes, usize>) -> Result<()> {
    let (mut batches, mut bytes) = (Vec::<Vec<Bytes>>::new(), 0);
    for (key, size) in keys {
        bytes += size;
        match batches.last_mut().filter(|last| last.len() < BATCH_KEYS && bytes <= PAGE_BYTES) {
            Some(last) => last.push(key),
            None => {
                batches.push(vec![key]);
                bytes = size;
            }
        }
    }
    let compared = stream::iter(batches).map(|keys| async move {
        let (old, new) = tokio::try_join!(old.get_all(&keys), new.get_all(&keys))?;
        anyhow::Ok(must_match(&old, &new)?)
    });
    compared.buffer_unordered(AT_ONCE).try_collect().await
}

/// Names the first key that differs between two sorted lists.
fn must_match(old: &[KeyValue], new: &[KeyValue]) -> Result<(), Mismatch> {
    let equal = old.iter().zip(new).take_while(|(old, new)| old == new).count();
    let only = |side: &str, kv: &KeyValue| format!("only the {side} side has {}", key_text::escape(&kv.key));
    Err(Mismatch(match (old.get(equal), new.get(equal)) {
        (None, None) => return Ok(()),
        (Some(old), None) => only("old", old),
        (None, Some(new)) => only("new", new),
        (Some(old), Some(new)) => match old.key.cmp(&new.key) {
            Ordering::Less => only("old", old),
            Ordering::Greater => only("new", new),
            Ordering::Equal => format!(
                "{} has revision {} on the old side, and {} on the new side{}",
                key_text::escape(&old.key),
                old.mod_revision,
                new.mod_revision,
                if old.value == new.value { "" } else { ", and the values differ" }
            ),
        },
    }))
}
