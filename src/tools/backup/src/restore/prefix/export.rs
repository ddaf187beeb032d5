//! `braid restore --prefix --to-file`: writes some keys of a backup to a snapshot file in etcd's format. Needs no cluster.
//!
//! The file has the newest version of each key, with its revisions and its lease, and is compacted at its own revision. It has no users,
//! no roles, and no leases without keys, because nothing says whose those are.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use braid_archive::order::NewestFilter;
use braid_command::confirm::confirm;
use braid_command::progress;
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::pb::KeyVersion;
use braid_proto::text::counted;
use braid_snapshot::spool::Spool;
use braid_snapshot::writer::SnapshotFileMetadata;
use braid_world::durable::{BulkWriter, sync_dir_if_readable};
use braid_world::world;

use super::leases::ttls_of;
use super::plan::PlanOptions;
use crate::args::restore::RestoreArgs;
use crate::backup::say;
use crate::restore::source::{BackupSource, SortedRange};

const ALL_KEYS: &str = "With an empty --prefix, or --from without --to, the file may have the keys of all tenants.";

/// Writes a new file that only its owner can read. It gets its name once it is complete.
pub async fn run(args: &RestoreArgs, source: Arc<BackupSource>, path: &Path) -> Result<()> {
    let (failed, dir) = (|| format!("cannot write {}", path.display()), Path::new(".").join(path).with_file_name(""));
    // Reading the backup may take long, so these mistakes are reported first.
    ensure!(!path.exists(), "{} exists already: delete it, or specify another --to-file", path.display());
    tempfile::tempfile_in(&dir).with_context(failed)?;
    if args.to_file.is_some() && args.keys().is_some_and(|(_, end)| end.is_empty()) {
        confirm(args.yes, "export these keys", ALL_KEYS)?;
    }
    let sorted = super::read(args, &source).await?;
    let revision = source.bumped_revision(sorted.revision, args.bump_revision.unwrap_or(0)).await?;
    let file = tempfile::Builder::new().prefix("braid-export-").tempfile_in(&dir).with_context(failed)?;
    let (options, out) = (PlanOptions::new(args), file.as_file().try_clone()?);
    let (keys, leases) =
        world::off_thread(move || write(&options, sorted, revision, &out)).await?.with_context(failed)?;
    file.persist_noclobber(path).with_context(failed)?;
    sync_dir_if_readable(&dir).with_context(failed)?;
    let (keys, leases) = (counted(keys, "key", "keys"), counted(leases, "lease", "leases"));
    say(format_args!("wrote {keys} and {leases} to {}, at revision {revision}", path.display()));
    Ok(())
}

/// Writes and syncs a snapshot whose newest revision is `revision`. Returns the numbers of its keys and leases. Blocks.
pub fn write(options: &PlanOptions, sorted: SortedRange, revision: i64, file: &File) -> Result<(u64, usize)> {
    let bar = progress::items("exporting changes", Some(sorted.count));
    let (mut spool, mut newest, mut keys) = (Spool::new(std::env::temp_dir()), NewestFilter::default(), 0);
    for version in bar.wrap_iter(sorted.versions) {
        let (mod_revision, change) = version?;
        // A watch may start at the compacted revision, and must then see the deletes of that revision.
        if newest.accept(mod_revision, &change) && (!change.deleted || mod_revision == revision) {
            let kv = Some(options.rename(KeyValue { mod_revision, ..change.kv.unwrap_or_default() })?);
            spool.add(vec![KeyVersion { kv, sub: change.sub, deleted: change.deleted, until: 0 }])?;
            keys += u64::from(!change.deleted);
        }
    }
    ensure!(keys > 0, "the backup has no such keys at revision {}: check the prefix", sorted.revision);
    let spooled = spool.finish()?;
    let leases = ttls_of(spooled.leases(), &sorted.ttls).into_iter().map(|(id, ttl)| (id as u64, ttl)).collect();
    let metadata = SnapshotFileMetadata { revision, compacted: revision, leases, member: 1, ..Default::default() };
    metadata.write(spooled, |_| BulkWriter::new(file))?;
    world::sync(file)?;
    Ok((keys, metadata.leases.len()))
}
