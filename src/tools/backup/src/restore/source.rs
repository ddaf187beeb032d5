//! The backup to restore: a file in etcd's format, or a directory or bucket written by `braid backup`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context as _, Result, bail, ensure};
use braid_archive::block::is_ours;
use braid_archive::manifest::{Part, hex, unhex};
use braid_archive::name::format_time;
use braid_archive::order::{ChangeOrder, NewestFilter, RevisionedChange, key_of};
use braid_command::key_text::escape;
use braid_command::progress;
use braid_control::pb::{RestorePart, RestoreProgress};
use braid_proto::pb::{RestoredChange, RestoredTxn};
use braid_proto::text::counted;
use braid_snapshot::reader::EtcdSnapshot;
use braid_world::world;
use bytes::Bytes;
use ring::digest::{SHA256, digest};

use super::by_key::{BlockSink, pack_all};
use crate::args::restore::RestoreArgs;
use crate::backup::destination::{Destination, dest_around};
use crate::backup::point_in_time::RestoredMetadata;
use crate::backup::read::{ChainReader, RestorePoint, copied};
use crate::backup::warn;
use crate::sort::{SNAPSHOT_RUN_BYTES, Sorter, VersionIter};

/// A key range that can be loaded independently of the others.
pub struct LoadTask {
    /// The first key to load.
    pub start: Bytes,
    /// The first key of the next range. Empty: there is none.
    pub end: Bytes,
    /// Empty for a file in etcd's format, which is a single task.
    files: Vec<Part>,
}

/// What a backup has of a key range.
pub struct SortedRange {
    /// In [`ChangeOrder::Key`]. Older versions of a key may be missing.
    pub versions: VersionIter,
    pub count: u64,
    /// The revision of the whole backup.
    pub revision: i64,
    /// Seconds, by lease id.
    pub ttls: BTreeMap<i64, i64>,
}

/// A backup.
#[expect(clippy::large_enum_variant, reason = "a command has only one at a time")]
pub enum BackupSource {
    /// One file with the whole cluster at one revision.
    EtcdSnapshot(EtcdSnapshot),
    /// Backups that can restore any moment.
    Archive(ChainReader, Box<RestoredMetadata>),
}

impl BackupSource {
    /// Opens the backup that the command line names.
    pub async fn open(args: &RestoreArgs) -> Result<Self> {
        let path = Path::new(&args.backup);
        let target = match (args.revision, args.at) {
            (Some(revision), _) => RestorePoint::Revision(revision),
            (None, Some(time)) => RestorePoint::Time(time),
            (None, None) => RestorePoint::Newest,
        };
        if is_destination(&args.backup) {
            if args.skip_hash_check {
                warn("--skip-hash-check has no effect on backups made by braid backup");
            }
            let (destination, (start, end)) =
                (Destination::open(&args.backup, false)?, args.keys().unwrap_or_default());
            let past = ChainReader::find_range(destination, args.cluster, target, (&start, &end)).await;
            let past = match dest_around(&args.backup) {
                Some(dest) => past
                    .with_context(|| format!("this is a part of {dest}: specify that path, the DEST of braid backup")),
                None => past,
            }?;
            let time = past.time.or(past.is_at_an_end().then(|| past.last().time));
            let of = time.map_or_else(String::new, |time| format!(" of {}", format_time(time)));
            crate::backup::say(format_args!(
                "restoring revision {}{of}, from {}",
                past.revision,
                counted(past.links.len(), "backup", "backups")
            ));
            let needs_leases = args.with_leases || args.to_file.is_some() || args.branch.is_some();
            let others = if args.keys().is_some() && !needs_leases {
                RestoredMetadata::default()
            } else {
                past.metadata().await?
            };
            return Ok(Self::Archive(past, Box::new(others)));
        }
        let (path, skip_hash) = (path.to_owned(), args.skip_hash_check);
        let saved = world::off_thread(move || {
            let _bar = progress::waiting("checking the file's hash");
            let mut first = Vec::new();
            File::open(&path)?.take(32).read_to_end(&mut first)?;
            if is_ours(&first) {
                bail!(
                    "this is a single file of a braid backup: specify the whole backup directory, the DEST of braid \
                     backup"
                );
            }
            Ok(EtcdSnapshot::open(&path, skip_hash)?)
        });
        let saved = saved.await??;
        ensure!(
            target == RestorePoint::Newest,
            "a file in etcd's format has only one revision: --revision and --at are for backups made by braid backup"
        );
        if args.cluster.is_some() {
            warn("--cluster has no effect on a file in etcd's format");
        }
        Ok(Self::EtcdSnapshot(saved))
    }

    /// Its name for people.
    pub fn display_name(&self) -> &'static str {
        match self {
            Self::EtcdSnapshot(_) => "file",
            Self::Archive(..) => "backup",
        }
    }

    /// Tells it apart from all other backups and revisions, wherever it is stored. May block.
    pub fn identity(&self) -> Result<String> {
        Ok(match self {
            Self::EtcdSnapshot(saved) => format!("the snapshot file with the hash {}", hex(&saved.hash()?)),
            Self::Archive(past, _) => {
                let (full, manifest) = &past.links[0];
                let manifest = hex(&digest(&SHA256, &manifest.encode()).as_ref()[..8]);
                format!("--revision {} from {full} (manifest {manifest})", past.revision)
            }
        })
    }

    /// What remains of the full backup after `done`, in key order.
    pub fn tasks(&self, done: &RestoreProgress) -> Vec<LoadTask> {
        let Self::Archive(past, _) = self else {
            return vec![LoadTask { start: done.next_key.clone(), end: Bytes::new(), files: Vec::new() }];
        };
        let left = past.full_groups().into_iter().filter(|group| !group.iter().all(|part| is_loaded(part, done)));
        left.map(|group| LoadTask {
            start: unhex(&group[0].from).max(done.next_key.clone()),
            end: unhex(&group[group.len() - 1].to),
            files: group.to_vec(),
        })
        .collect()
    }

    /// Passes the blocks of `task` to `take`, in key order. For a file in etcd's format, returns the number of all its live keys. Blocks.
    pub fn read_task(&self, task: &LoadTask, take: BlockSink<'_>) -> Result<Option<u64>> {
        match self {
            Self::EtcdSnapshot(saved) => {
                let (keys, mut newest) = (Arc::new(AtomicU64::new(0)), NewestFilter::default());
                let counted = Arc::clone(&keys);
                let versions = sort_snapshot(saved, &task.start)?.inspect(move |version| {
                    if let Ok((revision, change)) = version {
                        counted.fetch_add(
                            u64::from(newest.accept(*revision, change) && !change.deleted),
                            Ordering::Relaxed,
                        );
                    }
                });
                pack_all(Box::new(versions), &task.start, take)?;
                Ok(Some(keys.load(Ordering::Relaxed)))
            }
            Self::Archive(past, _) => match past.links[0].1.order() {
                ChangeOrder::Key => past.read_blocks(&task.files, take).map(|()| None),
                ChangeOrder::Revision => {
                    pack_all(past.read_group_by_key(&task.files)?, &task.start, take).map(|()| None)
                }
            },
        }
    }

    /// Counts the live keys of a chain by sorting all of its keys, which is right even if its backups do not continue each other. Blocks.
    pub fn count_keys(&self) -> Result<Option<u64>> {
        let Self::Archive(past, _) = self else { return Ok(None) };
        let bar = progress::items("counting keys", None);
        let (mut sorter, mut added) = (Sorter::new(ChangeOrder::Key, SNAPSHOT_RUN_BYTES), Ok(()));
        past.read(&mut |revision, change| {
            bar.inc(1);
            if added.is_ok() {
                added = sorter.add((revision, without_value(change)));
            }
        })?;
        added?;
        let (mut newest, mut keys) = (NewestFilter::default(), 0);
        for version in sorter.finish()? {
            let (revision, change) = version?;
            keys += u64::from(newest.accept(revision, &change) && !change.deleted);
        }
        Ok(Some(keys))
    }

    /// The revision `bump` above all backups. They may be far above the `restored` one: recoveries and restores skip revisions too.
    pub async fn bumped_revision(&self, restored: i64, bump: u64) -> Result<i64> {
        let highest = match self {
            Self::Archive(past, _) if bump > 0 => past.highest_revision().await?,
            _ => restored,
        };
        bumped(highest, bump)
    }

    /// Reads and sorts the keys that `args` selects. The backup must have been opened with the same `args`. Blocks.
    pub fn sort_range(&self, args: &RestoreArgs) -> Result<SortedRange> {
        let ((start, end), mut unmatched) = (args.keys().unwrap_or_default(), args.except.clone());
        let bar = progress::items("reading changes", None);
        let (mut sorter, mut added, mut count) = (Sorter::new(ChangeOrder::Key, SNAPSHOT_RUN_BYTES), anyhow::Ok(()), 0);
        let mut add = |(revision, change): RevisionedChange| {
            bar.inc(1);
            let key = key_of(&change);
            let is_in_range = *key >= start && (end.is_empty() || *key < end);
            unmatched.retain(|except| !key.starts_with(&except.0));
            if added.is_ok() && is_in_range && !args.except.iter().any(|except| key.starts_with(&except.0)) {
                count += 1;
                added = sorter.add((revision, copied(change)));
            }
            added.is_ok()
        };
        let mut ttls = BTreeMap::new();
        let revision = match self {
            Self::EtcdSnapshot(saved) => {
                let read = saved.read(&mut |part| {
                    ttls.extend(part.leases.iter().map(|lease| (lease.id, lease.ttl)));
                    versions_of(part).all(&mut add)
                });
                read.map(|summary| summary.revision).map_err(anyhow::Error::from)
            }
            Self::Archive(past, others) => {
                ttls.clone_from(&others.ttls);
                past.read(&mut |revision, change| _ = add((revision, change))).map(|()| past.revision)
            }
        };
        // If the sorter has failed, the reader only knows that it was stopped.
        added?;
        let revision = revision?;
        for except in unmatched {
            warn(format_args!("--except {} matches no key in the backup", escape(&except.0)));
        }
        Ok(SortedRange { revision, versions: sorter.finish()?, count, ttls })
    }
}

/// Whether `backup` names a directory or bucket, rather than a file in etcd's format.
pub fn is_destination(backup: &str) -> bool {
    backup.starts_with("s3://") || Path::new(backup).is_dir()
}

pub fn bumped(highest: i64, bump: u64) -> Result<i64> {
    let revision = highest.checked_add_unsigned(bump).filter(|revision| *revision < 1 << 61);
    revision.with_context(|| format!("--bump-revision {bump} is too large"))
}

/// Whether all of this file of the full backup is in the cluster.
pub fn is_loaded(part: &Part, done: &RestoreProgress) -> bool {
    done.is_loaded || done.revision > 0 || !part.to.is_empty() && unhex(&part.to) <= done.next_key
}

fn versions_of(part: RestorePart) -> impl Iterator<Item = RevisionedChange> {
    let versions = |txn: RestoredTxn| txn.changes.into_iter().map(move |change| (txn.revision, change));
    part.txns.into_iter().flat_map(versions)
}

fn without_value(mut change: RestoredChange) -> RestoredChange {
    change.kv.iter_mut().for_each(|kv| kv.value = Bytes::new());
    copied(change)
}

/// All versions. Keys before `start` are only counted, so they have no values.
fn sort_snapshot(saved: &EtcdSnapshot, start: &Bytes) -> Result<VersionIter> {
    let (mut sorter, mut added) = (Sorter::new(ChangeOrder::Key, SNAPSHOT_RUN_BYTES), Ok(()));
    let read = saved.read(&mut |part| {
        added = versions_of(part).try_for_each(|(revision, change)| {
            sorter.add((revision, if key_of(&change) < start { without_value(change) } else { change }))
        });
        added.is_ok()
    });
    // If the sorter has failed, the reader only knows that it was stopped.
    added?;
    read?;
    sorter.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resumed_restore_sorts_only_the_remaining_values_of_a_snapshot() {
        let saved = EtcdSnapshot::open(Path::new("../../../proxy/tests/fixtures/etcd-3.7.1.snapshot"), false)
            .expect("a snapshot");
        let sorted = |start: &'static str| -> Vec<RevisionedChange> {
            sort_snapshot(&saved, &start.into()).and_then(Iterator::collect).expect("readable")
        };
        let all = sorted("");
        let loaded = all.iter().position(|(_, change)| key_of(change) == "leased").expect("it has the key");
        assert!(loaded > 0);
        let rest = sorted("leased");
        assert_eq!(rest[loaded..], all[loaded..]);
        assert!(rest[..loaded].iter().all(|(_, change)| change.kv.as_ref().is_some_and(|kv| kv.value.is_empty())));
    }
}
