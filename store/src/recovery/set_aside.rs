//! The keys of copies that have lost a recovery, for people: one line of JSON for each key, as etcd's gateway writes it.
//!
//! A copy is set aside as the file `aside/r<region>-p<peer>-<newest revision>.jsonl`. Nothing else records it, so deleting the file
//! discards it. The same lines can be exported from the directory of a store that does not run.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, BufWriter, Write};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::{Duration, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use braid_common::free_space;
use braid_common::task_monitor::TaskMonitor;
use braid_host::{ASIDE, LOST, OfflineHostDir, is_corruption};
use braid_proto::key::TAG_USER;
use braid_proto::pb::{Change, CopyRevision, Peer, Region, RegionEntry};
use braid_rows::DB;
use braid_store_core::entry::has_loaded;
use braid_store_core::record::Record;
use braid_world::{durable, world};
use bytes::Bytes;
use prost::Message as _;

use crate::disk::space::free_bytes;
use crate::engine::{self, LATEST};

/// How long a copy is kept.
const RETENTION: Duration = Duration::from_secs(7 * 24 * 3_600);
/// Copies that placement is told of.
const NAMED_MAX: usize = 64;
/// Bytes of keys and values between two checks of the free space.
const BYTES_BETWEEN_CHECKS: usize = 1 << 20;

/// Sets the keys of `region` aside, unless that has been done. Of damaged data it keeps the keys before the damage.
pub fn save_keys(db: &DB, region: &Region, own: Peer) -> Result<(), String> {
    let (dir, name) = (db.path().with_file_name(ASIDE), format!("r{}-p{}-", region.id, own.id));
    if entries(&dir).any(|(known, _)| known.starts_with(&name)) {
        return Ok(());
    }
    let unfinished = dir.join(format!("unfinished-p{}", own.id));
    let kept = || -> io::Result<()> {
        durable::create_private_dir(&dir)?;
        let file = dir.join(format!("{name}{}.jsonl", write(db, region, &unfinished)?));
        fs::rename(&unfinished, &file)?;
        tracing::warn!(region = %region.region_id(), file = %file.display(), "quarantined a discarded replica for one week");
        durable::sync_dir(&dir)
    };
    kept().map_err(|error| {
        _ = fs::remove_file(&unfinished);
        format!("{}: {error}", dir.display())
    })
}

/// Writes the keys of `region` to a file, and returns their newest revision.
fn write(db: &DB, region: &Region, path: &Path) -> io::Result<i64> {
    let mut out = BufWriter::new(durable::BulkWriter::new(File::create(path)?));
    let (mut newest, mut bytes, mut written) = (0, 0, Ok(()));
    let read = engine::each_live(db, region, &mut |key, record| {
        newest = record.mod_revision.max(newest);
        bytes += key.len() + record.value.len();
        written = line(&mut out, key, record);
        if bytes >= BYTES_BETWEEN_CHECKS {
            bytes = 0;
            if free_bytes(db.path()).is_some_and(|free| free < free_space::ASIDE_LEAVES) {
                written = Err(io::Error::other(
                    "not enough disk space to quarantine another replica; move some files elsewhere",
                ));
            }
        }
        if written.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    written?;
    if let Err(damage) = read {
        if damage.0.contains("IO error") && !is_corruption(&damage.0) {
            return Err(io::Error::other(damage.0));
        }
        tracing::error!(region = %region.region_id(), why = damage.0, "a corrupt replica was only partially quarantined");
    }
    out.flush()?;
    world::sync(&out.get_ref().file)?;
    Ok(newest)
}

/// Removes what has been aside for a week, beside the database in `kv`. Returns the newest of the other copies.
pub fn remove_expired(kv: &Path, now_ms: u64) -> Vec<CopyRevision> {
    static MONITOR: LazyLock<TaskMonitor> = LazyLock::new(|| TaskMonitor::new("remove a quarantined replica"));
    let (mut copies, mut removed) = (Vec::new(), Ok(()));
    for (name, path) in entries(&kv.with_file_name(ASIDE)) {
        let written = fs::metadata(&path).and_then(|file| file.modified());
        if written.is_ok_and(|written| written + RETENTION < UNIX_EPOCH + Duration::from_millis(now_ms)) {
            match if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) } {
                Ok(()) => tracing::info!(name, "removed a quarantined replica after one week"),
                Err(error) => removed = Err(format!("{}: {error}", path.display())),
            }
        } else {
            copies.extend(parse(&name));
        }
    }
    MONITOR.record(removed);
    copies.sort_unstable_by_key(|copy: &CopyRevision| (-copy.revision, copy.region_id));
    copies.truncate(NAMED_MAX);
    copies
}

/// Writes the keys of every copy in the directory of a store that does not run: of those that were set aside, and then of its replicas. So
/// a key may come more than once.
///
/// # Errors
/// The directory is in use, `out` cannot be written, or keys may be missing. All that can be read has been written then.
pub fn export(dir: &Path, out: &mut dyn Write) -> Result<(), String> {
    let is_store = |dir: &PathBuf| ["kv", "log", LOST, ASIDE].iter().any(|part| dir.join(part).is_dir());
    let dir = [dir.join("store"), dir.to_owned()].into_iter().find(is_store);
    let dir = dir.ok_or("this is not a store's data directory")?;
    let _lock = OfflineHostDir::lock(&dir).map_err(|error| error.to_string())?;
    let (mut copies, mut missing) = (Vec::new(), Vec::new());
    let listed = fs::read_dir(dir.join(ASIDE))
        .and_then(|mut aside| aside.try_for_each(|copy| copy.map(|copy| copies.push(copy.path()))));
    if let Some(error) = listed.err().filter(|error| error.kind() != io::ErrorKind::NotFound) {
        missing.push(format!("{}: {error}", dir.join(ASIDE).display()));
    }
    // The keys of an unfinished file are still in the database.
    copies.retain(|copy| copy.is_dir() || copy.extension().is_some_and(|kind| kind == "jsonl"));
    copies.sort_unstable();
    copies.extend(Some(dir.join(LOST)).filter(|lost| lost.exists()));
    copies.push(dir);
    for copy in copies {
        let read = if copy.is_dir() { export_dir(&copy, out) } else { export_file(&copy, out) };
        out.flush().map_err(|error| format!("the keys cannot be written: {error}"))?;
        missing.extend(read.err().map(|why| format!("{}: {why}", copy.display())));
    }
    match missing.is_empty() {
        true => Ok(()),
        false => Err(format!(
            "the export may lack keys or their latest writes, so keep the directory: {}",
            missing.join("; ")
        )),
    }
}

/// Writes the keys in a database, with the changes that are only in the raft log beside it.
fn export_dir(dir: &Path, out: &mut dyn Write) -> Result<(), String> {
    let folder = OfflineHostDir::open(dir, LATEST)?;
    let (mut logged, mut decoded) = (BTreeMap::<Bytes, Option<Record>>::new(), Ok(()));
    let log = folder.unapplied(|entry| match RegionEntry::decode(entry.data.clone()) {
        _ if has_loaded(&entry.data) => {
            decoded = Err("a restore was in progress; the remaining keys are in its backup".to_owned())
        }
        Ok(found) if found.term == entry.term.0 => {
            for txn in found.txns {
                for Change { key, delete, create_revision, version, lease, value, .. } in txn.changes {
                    let record = Record { create_revision, mod_revision: txn.revision, version, lease, value };
                    logged.insert(key, (!delete).then_some(record));
                }
            }
        }
        Ok(_) => {}
        Err(error) => decoded = Err(format!("raft log entry {} is invalid: {error}", entry.index)),
    });
    for (key, record) in &logged {
        record.iter().try_for_each(|record| line(out, key, record)).map_err(|error| error.to_string())?;
    }
    folder.rows(|key, row| {
        let record = engine::live_record(key, row).map_err(|damage| damage.0)?;
        if logged.contains_key(key) { Ok(()) } else { line(out, key, &record).map_err(|error| error.to_string()) }
    })?;
    log.and(decoded)
}

/// Writes the sound lines of a file that [`save_keys`] has made.
fn export_file(path: &Path, out: &mut dyn Write) -> Result<(), String> {
    let mut damaged = 0_u64;
    let mut copy = || -> io::Result<()> {
        for line in BufReader::new(File::open(path)?).split(b'\n') {
            let line = line?;
            match line.starts_with(b"{\"key\"") && line.ends_with(b"\"}") && line.iter().all(u8::is_ascii_graphic) {
                true => out.write_all(&line).and_then(|()| writeln!(out))?,
                false => damaged += 1,
            }
        }
        Ok(())
    };
    copy().map_err(|error| error.to_string())?;
    if damaged == 0 { Ok(()) } else { Err(format!("{damaged} lines are damaged")) }
}

/// The names and paths in a directory, which usually does not exist.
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
        let after = |days: u64| remove_expired(&kv, world::unix_ms() + days * 86_400_000);
        assert_eq!((after(6), entries(&aside).count()), (vec![CopyRevision { region_id: 4, revision: 812 }], 2));
        assert_eq!((after(8), entries(&aside).count()), (Vec::new(), 0));
    }
}
