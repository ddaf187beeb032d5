//! Writes a data set as a backup: `braid restore` fills a cluster with it many times faster than puts do.

use std::fs::{self, File};
use std::io::BufWriter;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result};
use braid_archive::block::ArchiveWriter;
use braid_archive::manifest::{MANIFEST, Manifest, Part, hex};
use braid_archive::name::BackupName;
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::pb::RestoredChange;
use bytes::Bytes;

/// The number of files, each with a range of the keys, as `braid backup` writes them.
const FILES: u64 = 32;
/// How many keys are sampled to find ranges of equal size.
const SAMPLE: u64 = 16_384;
/// The revision of the first put in an etcd.
const FIRST: i64 = 2;
/// The cluster id in the backup. No cluster has it.
const CLUSTER: u64 = 0xda7a;

/// The backup that was written.
pub struct GeneratedBackup {
    /// The backup's own directory.
    pub dir: PathBuf,
    /// Bytes of keys and values.
    pub bytes: u64,
}

/// Writes a backup into `dest` in which `count` keys were put one after the other.
///
/// # Errors
/// The disk is full or fails.
pub fn write(dest: &Path, count: u64, entry: impl Fn(u64) -> (Bytes, Bytes)) -> Result<GeneratedBackup> {
    let revision = FIRST + i64::try_from(count)? - 1;
    let time = i64::try_from(SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs())?;
    let name = BackupName { cluster: CLUSTER, revision, after: 0, time };
    let dir = dest.join(name.to_string());
    let failed = || format!("cannot write {}", dir.display());
    fs::create_dir_all(&dir).with_context(failed)?;

    let cuts = cuts(count, |index| entry(index).0);
    let file = |at| File::create(dir.join(file_name(at))).map(BufWriter::new).and_then(ArchiveWriter::begin);
    let mut files = (0..=cuts.len()).map(file).collect::<Result<Vec<_>, _>>().with_context(failed)?;
    let mut bytes = 0;
    for index in 0..count {
        let (key, value) = entry(index);
        bytes += (key.len() + value.len()) as u64;
        let at = cuts.partition_point(|cut| *cut <= key);
        let revision = FIRST + index as i64;
        let kv = KeyValue {
            key,
            value,
            create_revision: revision,
            mod_revision: revision,
            version: 1,
            ..Default::default()
        };
        let change = RestoredChange { kv: Some(kv), ..Default::default() };
        files[at].change(revision, change).with_context(failed)?;
    }

    let mut manifest = Manifest { revision, changes: count, ..Manifest::default() }.made_at(time);
    for (at, file) in files.into_iter().enumerate() {
        let (_, seal) = file.finish().with_context(failed)?;
        let [from, to] = [at.checked_sub(1), Some(at)]
            .map(|at| at.and_then(|at| cuts.get(at)).map_or_else(String::new, |cut| hex(cut)));
        manifest.files.push(Part { name: file_name(at), bytes: seal.bytes, check: seal.check, from, to, by_key: None });
    }
    fs::write(dir.join(MANIFEST), manifest.encode()).with_context(failed)?;
    Ok(GeneratedBackup { dir, bytes })
}

fn file_name(at: usize) -> String {
    format!("keys-{at:02}")
}

/// Keys that divide the data set into parts of about the same size.
fn cuts(count: u64, key_of: impl Fn(u64) -> Bytes) -> Vec<Bytes> {
    let sample = SAMPLE.min(count);
    let mut keys: Vec<Bytes> = (0..sample).map(|at| key_of(at * (count / sample))).collect();
    keys.sort_unstable();
    let mut cuts: Vec<Bytes> = (1..FILES.min(sample)).map(|at| keys[(at * sample / FILES) as usize].clone()).collect();
    cuts.dedup();
    cuts
}

#[cfg(test)]
mod tests {
    use braid_archive::merge::ArchiveMerger;

    use super::*;
    use crate::dataset::Dataset;

    #[test]
    fn a_backup_has_every_key_once_in_the_file_of_its_range() {
        let (dest, data) = (tempfile::tempdir().expect("a folder"), Dataset::new(1));
        for count in [0, 1, 5_000] {
            let entry = |index| (data.key_of(index), data.value_of(index, 1));
            let GeneratedBackup { dir, bytes } = write(dest.path(), count, entry).expect("room");
            let manifest = Manifest::decode(&fs::read(dir.join(MANIFEST)).expect("a manifest")).expect("a whole one");
            let mut found = 0;
            for part in &manifest.files {
                let file = File::open(dir.join(&part.name)).expect("a file");
                let mut changes = ArchiveMerger::of([(file, part.seal())]).expect("a whole file");
                while let Some((revision, change)) = changes.next_change().expect("a whole file") {
                    let kv = change.kv.expect("a key");
                    assert_eq!((kv.key.clone(), kv.value), entry((revision - FIRST) as u64));
                    assert!(hex(&kv.key) >= part.from && (part.to.is_empty() || hex(&kv.key) < part.to));
                    found += 1;
                }
            }
            assert_eq!((found, manifest.changes, bytes > 0), (count, count, count > 0));
        }
    }
}
