//! The keys of copies that have lost a recovery, for people: one line of JSON for each key, as etcd's gateway writes it.
//!
//! A copy is set aside as the file `aside/r<region>-p<peer>-<newest revision>.jsonl`. Nothing else records it, so deleting the file
//! discards it. The same lines can be exported from the folder of a store that does not run.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use braid_host::{ASIDE, StoppedFolder, is_damage};
use braid_proto::key::TAG_USER;
use braid_proto::pb::{Change, CopyRevision, Peer, Region, RegionEntry};
use braid_rows::DB;
use braid_store_core::record::Record;
use braid_world::{durable, world};
use bytes::Bytes;
use prost::Message as _;

use crate::engine::{self, LATEST};
use crate::space::free_bytes;

/// How long a copy is kept.
const KEPT: Duration = Duration::from_secs(7 * 24 * 3_600);
/// Copies that placement is told of.
const NAMED_MAX: usize = 64;
/// Bytes of the disk that writing a copy leaves free, for the raft log.
const FREE_BYTES_MIN: u64 = 128 << 20;
/// Bytes of keys and values between two looks at the free space.
const LOOK_BYTES: usize = 1 << 20;

/// Sets the keys of `region` aside, unless that has been done. Of damaged data it keeps the keys before the damage.
pub fn keep(db: &DB, region: &Region, own: Peer) -> Result<(), String> {
    let (dir, name) = (db.path().with_file_name(ASIDE), format!("r{}-p{}-", region.id, own.id));
    if entries(&dir).any(|(known, _)| known.starts_with(&name)) {
        return Ok(());
    }
    let unfinished = dir.join(format!("unfinished-p{}", own.id));
    let kept = || -> io::Result<()> {
        durable::create_private_dir(&dir)?;
        let file = dir.join(format!("{name}{}.jsonl", write(db, region, &unfinished)?));
        fs::rename(&unfinished, &file)?;
        tracing::warn!(region = region.id, file = %file.display(), "a copy that does not continue is kept for a week");
        durable::sync_dir(&dir)
    };
    kept().map_err(|error| {
        _ = fs::remove_file(&unfinished);
        format!("{}: {error}", dir.display())
    })
}

/// Writes the keys of `region` to a file, and returns their newest revision.
fn write(db: &DB, region: &Region, path: &Path) -> io::Result<i64> {
    let mut out = BufWriter::new(File::create(path)?);
    let (mut newest, mut bytes, mut written) = (0, 0, Ok(()));
    let read = engine::each_live(db, region, &mut |key, record| {
        newest = record.mod_revision.max(newest);
        bytes += key.len() + record.value.len();
        written = line(&mut out, key, record);
        if bytes >= LOOK_BYTES {
            bytes = 0;
            if free_bytes(db.path()).is_some_and(|free| free < FREE_BYTES_MIN) {
                written = Err(io::Error::other("there is no room for another copy; move some files from there"));
            }
        }
        if written.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    written?;
    if let Err(damage) = read {
        if damage.0.contains("IO error") && !is_damage(&damage.0) {
            return Err(io::Error::other(damage.0));
        }
        tracing::error!(region = region.id, why = damage.0, "only a part of a damaged copy is set aside");
    }
    out.flush()?;
    world::sync(out.get_ref())?;
    Ok(newest)
}

/// Removes what has been aside for a week, beside the database in `kv`. Returns the newest of the other copies.
pub fn sweep(kv: &Path, now_ms: u64) -> Vec<CopyRevision> {
    let mut copies = Vec::new();
    for (name, path) in entries(&kv.with_file_name(ASIDE)) {
        let written = fs::metadata(&path).and_then(|file| file.modified());
        if written.is_ok_and(|written| written + KEPT < UNIX_EPOCH + Duration::from_millis(now_ms)) {
            match if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) } {
                Ok(()) => tracing::info!(name, "a copy has been aside for a week, and is removed"),
                Err(error) => tracing::warn!(name, %error, "a copy that was set aside cannot be removed"),
            }
        } else {
            copies.extend(parse(&name));
        }
    }
    copies.sort_unstable_by_key(|copy: &CopyRevision| (-copy.revision, copy.region_id));
    copies.truncate(NAMED_MAX);
    copies
}

/// Writes all keys in the folder of a store that does not run, with the changes that are only in its raft log.
///
/// # Errors
/// The folder is in use, something in it cannot be read, or `out` cannot be written. What was written until then is valid.
pub fn export(dir: &Path, out: &mut dyn Write) -> Result<(), String> {
    let dir = [dir.join("store"), dir.to_owned()].into_iter().find(|dir| dir.join("kv").is_dir());
    let folder = StoppedFolder::open(&dir.ok_or("this is not the data folder of a store")?, LATEST)?;
    let mut logged: BTreeMap<Bytes, Option<Record>> = BTreeMap::new();
    let log = folder.unapplied(|entry| {
        // Entries with the files of a restore do not decode. Their keys are in its backup.
        let decoded = RegionEntry::decode(entry.data).ok().filter(|decoded| decoded.term == entry.term.0);
        for txn in decoded.into_iter().flat_map(|decoded| decoded.txns) {
            for Change { key, delete, create_revision, version, lease, value, .. } in txn.changes {
                let record = Record { create_revision, mod_revision: txn.revision, version, lease, value };
                logged.insert(key, (!delete).then_some(record));
            }
        }
    });
    for (key, record) in &logged {
        record.iter().try_for_each(|record| line(out, key, record)).map_err(|error| error.to_string())?;
    }
    folder.rows(|key, row| {
        let record = engine::live_record(key, row).map_err(|damage| damage.0)?;
        if logged.contains_key(key) { Ok(()) } else { line(out, key, &record).map_err(|error| error.to_string()) }
    })?;
    out.flush().map_err(|error| error.to_string())?;
    log.map_err(|why| format!("the latest writes may be missing, because the raft log cannot be read: {why}"))
}

/// The names and paths in a folder, which usually does not exist.
fn entries(dir: &Path) -> impl Iterator<Item = (String, PathBuf)> {
    let all = fs::read_dir(dir).into_iter().flatten().flatten();
    all.map(|entry| (entry.file_name().to_string_lossy().into_owned(), entry.path()))
}

fn parse(name: &str) -> Option<CopyRevision> {
    let mut parts = name.strip_prefix('r')?.strip_suffix(".jsonl")?.split('-');
    Some(CopyRevision { region_id: parts.next()?.parse().ok()?, revision: parts.nth(1)?.parse().ok()? })
}

fn line(out: &mut dyn Write, internal: &[u8], record: &Record) -> io::Result<()> {
    let Some(key) = internal.strip_prefix(&[TAG_USER]) else { return Ok(()) };
    let Record { create_revision, mod_revision, version, lease, value } = record;
    let (key, value) = (STANDARD.encode(key), STANDARD.encode(value));
    write!(out, r#"{{"key":"{key}","create_revision":"{create_revision}","mod_revision":"{mod_revision}","#)?;
    writeln!(out, r#""version":"{version}","value":"{value}","lease":"{lease}"}}"#)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_are_named_for_a_week_and_then_removed() {
        let dir = tempfile::tempdir().expect("a folder");
        let (kv, aside) = (dir.path().join("kv"), dir.path().join(ASIDE));
        fs::create_dir_all(aside.join("folder-1/kv")).expect("created");
        fs::write(aside.join("r4-p7-812.jsonl"), "").expect("written");
        let after = |days: u64| sweep(&kv, world::unix_ms() + days * 86_400_000);
        assert_eq!((after(6), entries(&aside).count()), (vec![CopyRevision { region_id: 4, revision: 812 }], 2));
        assert_eq!((after(8), entries(&aside).count()), (Vec::new(), 0));
    }
}
