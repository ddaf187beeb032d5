//! The first pass of a restore: verifies the backup, and finds everything that the cluster needs besides the keys themselves.

use std::collections::HashMap;

use anyhow::Result;
use braid_archive::manifest::{Part, PartCounts};
use braid_archive::order::NewestFilter;
use braid_command::progress;
use braid_control::pb::{RestoreProgress, RestoredLease, UsersAndSettings};
use braid_proto::pb::RestoredChange;
use braid_snapshot::reader::{EtcdSnapshot, EtcdSnapshotSummary};
use bytes::Bytes;
use parking_lot::Mutex;

use super::increments::keys_after;
use super::lease_spans::LeaseSpans;
use super::sampler::KeySampler;
use super::source::{BackupSource, is_loaded};
use crate::backup::point_in_time::RestoredMetadata;
use crate::backup::read::{self, ChainReader};

#[derive(Default)]
pub struct BackupScan {
    pub summary: EtcdSnapshotSummary,
    /// Changes that an earlier run has not loaded.
    pub changes_left: u64,
    /// The live keys at the revision of that run's progress, or else in the full backup. `None` for a file in etcd's format.
    pub keys: Option<u64>,
    pub sampler: KeySampler,
    pub leases: Vec<RestoredLease>,
    pub spans: LeaseSpans,
    pub users: UsersAndSettings,
    pub auth_revision: u64,
    /// What the backup does not know about its moment.
    pub warnings: Vec<String>,
    /// Live keys whose leases are restored only for them. Without those, the keys would stay for ever.
    orphans: HashMap<Bytes, i64>,
}

/// Blocks. `done` is the progress of an earlier run, whose files are skipped if possible. `keeps_history`: the restore does not compact.
pub fn scan(source: &BackupSource, done: &RestoreProgress, keeps_history: bool) -> Result<BackupScan> {
    match source {
        BackupSource::EtcdSnapshot(saved) => scan_snapshot(saved, done),
        BackupSource::Archive(past, others) => scan_chain(past, others, done, keeps_history),
    }
}

fn scan_snapshot(saved: &EtcdSnapshot, done: &RestoreProgress) -> Result<BackupScan> {
    let (bar, mut scan) = (progress::items("verifying changes", None), BackupScan::default());
    scan.summary = saved.read(&mut |part| {
        for change in part.txns.iter().flat_map(|txn| &txn.changes) {
            let Some(kv) = &change.kv else { continue };
            bar.inc(1);
            scan.sampler.add(change);
            scan.changes_left += u64::from(kv.key >= done.next_key);
            if kv.lease != 0 {
                scan.spans.add(kv.lease, &kv.key);
            }
        }
        scan.leases.extend(part.leases);
        scan.users.users.extend(part.users);
        scan.auth_revision = scan.auth_revision.max(part.auth_revision);
        true
    })?;
    Ok(scan)
}

fn scan_chain(
    past: &ChainReader,
    others: &RestoredMetadata,
    done: &RestoreProgress,
    keeps_history: bool,
) -> Result<BackupScan> {
    let full = &past.links[0].1;
    let is_plain = |counts: PartCounts| counts.leased == 0 && (counts.deletes == 0 || !keeps_history);
    let can_skip = |part: &Part| {
        done.keys.is_some()
            && full.revision <= past.revision
            && is_loaded(part, done)
            && part.by_key.is_some_and(is_plain)
    };
    let (skipped, groups): (Vec<_>, Vec<_>) =
        past.full_groups().into_iter().partition(|group| group.iter().all(can_skip));
    let changes: u64 = skipped.into_iter().flatten().filter_map(|part| part.by_key).map(|counts| counts.changes).sum();
    let total: u64 = past.links.iter().map(|(_, manifest)| manifest.changes).sum();
    let bar = progress::items("verifying changes", Some(total.saturating_sub(changes)));

    let summary = EtcdSnapshotSummary {
        revision: past.revision,
        compacted: full.compacted,
        changes,
        ..EtcdSnapshotSummary::default()
    };
    let (users, auth_revision) = (others.users.clone(), others.auth_revision);
    let scan = Mutex::new(BackupScan { summary, users, auth_revision, ..BackupScan::default() });
    let keys = read::in_parallel(&groups, |group| {
        let (mut newest, mut keys) = (NewestFilter::default(), 0);
        for version in past.read_group_by_key(group)? {
            let (revision, change) = version?;
            let is_left = done.revision == 0 && change.kv.as_ref().is_some_and(|kv| kv.key >= done.next_key);
            let is_newest = newest.accept(revision, &change);
            keys += u64::from(is_newest && !change.deleted);
            bar.inc(1);
            let mut scan = scan.lock();
            scan.count(revision, &change, is_left);
            if is_newest {
                scan.track_lease(&change, others);
            }
        }
        Ok(keys)
    })?;
    let (mut scan, mut keys) = (scan.into_inner(), keys.into_iter().sum());
    past.read_increments(0, &mut |revision, change| {
        bar.inc(1);
        scan.count(revision, &change, revision > done.revision);
        scan.track_lease(&change, others);
        if revision <= done.revision {
            keys = keys_after(keys, &change);
        }
        Ok(())
    })?;

    scan.keys = done.keys.or(Some(keys));
    scan.leases = others.leases(&scan.orphans.values().copied().collect());
    std::mem::take(&mut scan.orphans).into_iter().for_each(|(key, lease)| scan.spans.add(lease, &key));
    scan.warnings = others.doubts(&scan.leases.iter().map(|lease| lease.id).collect::<Vec<_>>());
    Ok(scan)
}

impl BackupScan {
    fn count(&mut self, revision: i64, change: &RestoredChange, is_left: bool) {
        self.summary.changes += 1;
        self.summary.has_delete_at_compacted |= change.deleted && revision == self.summary.compacted;
        self.changes_left += u64::from(is_left);
        self.sampler.add(change);
    }

    /// The change must be the newest of its key so far.
    fn track_lease(&mut self, change: &RestoredChange, others: &RestoredMetadata) {
        let Some(kv) = &change.kv else { return };
        if !self.orphans.is_empty() {
            self.orphans.remove(&kv.key);
        }
        match kv.lease {
            0 => {}
            lease if others.has_lease(lease) => self.spans.add(lease, &kv.key),
            lease => _ = self.orphans.insert(Bytes::copy_from_slice(&kv.key), lease),
        }
    }
}
