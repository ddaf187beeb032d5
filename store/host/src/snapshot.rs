//! Raft snapshots as files: creating them for followers that cannot catch up from the log, and installing them.
//!
//! **Creating.** One RocksDB snapshot contains the apply state, the region and the data as of one moment, because they are written in one
//! batch. So a helper thread can create a raft snapshot while everything else continues. The data is written to SST files, one or more for
//! each of the machine's data ranges that is not empty.
//!
//! **Installing.** There are four steps, each durable before the next. After a crash, the next start finds how far it came and does the
//! rest again. Repeating a step changes nothing.
//!
//! | step                  | after it, a crash finds                      | redo                               |
//! |-----------------------|----------------------------------------------|------------------------------------|
//! | [`write_intent`]      | "applying"; the log from before the snapshot | clean the log, then steps 3 and 4  |
//! | log cleaned (worker)  | "applying"; the log at the snapshot          | steps 3 and 4                      |
//! | [`replace_data`]      | "applying"; the data, and still the files    | steps 3 and 4                      |
//! | [`write_normal`]      | "normal"                                     | the files are removed              |

use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;

use braid_proto::pb::{Region, SnapshotFile, SnapshotManifest};
use braid_rows::{DB, Options, RawRows, ReadOptions, WriteBatch, WriteOptions, until_it_fits};
use braid_world::pace::Pace;
use crossbeam_channel::Receiver;
use prost::Message as _;
use raft::eraftpb::Snapshot;

use crate::absorb::Absorbed;
use crate::change::conf_state;
use crate::damage::{fatal_for_data, is_damage, is_damage_of};
use crate::error::AbortOnPanic;
use crate::low_priority::lower_priority;
use crate::mail::Note;
use crate::merge::raised;
use crate::meta::{ApplyState, CF_HOST, Key, PeerState, RegionState};
use crate::room::Claim;
use crate::shared::Core;
use crate::storage::{Permit, SnapshotFiles};
use crate::table::Holder;
use crate::tasks::{ApplyTask, Delegate, HelperTask, Install};
use crate::{DataRange, PeerHandle, RegionMachine, StateMachine};

/// Bytes of a file that are written to the disk at once: the raft log is on the same disk, and its next write waits for them.
const PIECE_BYTES: u64 = 1 << 20;
/// Summing up bytes is about this many times less work than making them, and counts that much less against the limit.
const CHECKSUM_EASE: usize = 32;
/// Size at which the next file starts.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// A helper thread's body. Creating a raft snapshot is slow on purpose, and only reads: it gets a thread of its own, with low priority.
/// Permits limit their number. The other tasks keep the normal priority, because all writes of the store wait while RocksDB adds files,
/// and a peer whose snapshot has arrived applies nothing until its data is in place.
pub(crate) fn run(core: &Arc<Core>, tasks: &Receiver<HelperTask>) {
    thread::scope(|scope| {
        for task in tasks.iter().take_while(|task| !matches!(task, HelperTask::Stop)) {
            let HelperTask::Generate { region, peer, to, .. } = task else {
                carry_out(core, task);
                continue;
            };
            let begun = thread::Builder::new().name("raft-snapshot".to_owned()).spawn_scoped(scope, move || {
                let _guard = AbortOnPanic("raft snapshot");
                lower_priority();
                carry_out(core, task);
            });
            if let Err(error) = begun {
                let result = Err(format!("no thread can be started: {error}"));
                core.note(region, Note::Generated { region, peer, to, result });
            }
        }
    });
}

/// Does one task.
pub(crate) fn carry_out(core: &Arc<Core>, task: HelperTask) {
    match task {
        HelperTask::Stop => {}
        HelperTask::Generate { region, peer, to, is_repair, permit } => {
            let result = generate(core, region, is_repair, permit);
            if let Err(why) = &result
                && is_damage_of(core.db.path(), why)
            {
                core.apply_later(ApplyTask::Damaged { region, why: why.clone() });
            }
            core.note(region, Note::Generated { region, peer, to, result });
        }
        HelperTask::Intend(install) => write_intent(core, install),
        HelperTask::Install(install) => take_in(core, *install),
        HelperTask::Clear { region } => crate::destroy::clear_away(core, &region),
        HelperTask::Forget { region } => core.miss_no_more(region),
    }
}

fn generate(
    core: &Core,
    region: u64,
    is_repair: bool,
    permit: Permit,
) -> Result<(Box<Snapshot>, SnapshotFiles), String> {
    let number = core.snapshot_number.fetch_add(1, Ordering::Relaxed);
    let dir = core.snap_dir.join(format!("out-r{region}-{number}"));
    fs::create_dir_all(&dir).map_err(|error| format!("{}: {error}", dir.display()))?;
    let mut files = SnapshotFiles { dir: dir.clone(), files: Vec::new(), _permit: permit, _room: Claim::default() };
    let engine = core.db.snapshot();
    let read = |key: Key| engine.get_cf(core.cf_host(), key.encode()).map_err(|error| error.to_string());
    let state = read(Key::RegionState(region))?.ok_or("the region is gone")?;
    let state = RegionState::decode(&*state).map_err(|error| error.to_string())?;
    if state.state() != PeerState::Normal {
        return Err("the region's own data is not complete".to_owned());
    }
    if state.frozen.is_some() {
        return Err("the region is frozen".to_owned());
    }
    let apply = read(Key::ApplyState(region))?.and_then(|bytes| ApplyState::decode(&bytes));
    let apply = apply.ok_or("the apply state cannot be read")?;
    let region = state.region.ok_or("the region state is empty")?;
    let mut manifest =
        SnapshotManifest { region: Some(region.clone()), absorbed: state.absorbed, is_repair, ..Default::default() };
    let pace = &*core.snapshot_pace;
    let ranges = core.machine.data_ranges(&region);
    // An estimate: data in memory is not included.
    let bytes: u64 = ranges.iter().map(|range| bytes_of(&core.db, range)).sum();
    files._room = core.room.claim(bytes.max(1))?;
    for range in ranges {
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        options.set_iterate_lower_bound(range.start.clone());
        if !range.end.is_empty() {
            options.set_iterate_upper_bound(range.end.clone());
        }
        let cf = core.db.cf_handle(range.cf).ok_or_else(|| format!("no column family {}", range.cf))?;
        let mut file_options = core.machine.file_options(range.cf);
        file_options.set_bytes_per_sync(PIECE_BYTES);
        let mut rows = engine.raw_iterator_cf_opt(cf, options);
        rows.seek_to_first();
        while rows.valid() {
            let path = dir.join(format!("{}.sst", files.files.len()));
            let bytes = write_file(&core.db, (&path, &file_options), &mut rows, pace, is_repair)?;
            let crc32 = checksum(&path, |bytes| _ = pace.take_blocking(bytes / CHECKSUM_EASE, is_repair));
            let crc32 = crc32.map_err(|error| format!("{}: {error}", path.display()))?;
            manifest.files.push(SnapshotFile { cf: range.cf.to_owned(), bytes, crc32 });
            files.files.push(path);
        }
        rows.status().map_err(|error| error.to_string())?;
    }
    manifest.mark = core.machine.snapshot_mark();
    Ok((message_of(&manifest, &apply, &region), files))
}

/// Raft's message for the files in `manifest`, which hold `region` as of `apply`.
fn message_of(manifest: &SnapshotManifest, apply: &ApplyState, region: &Region) -> Box<Snapshot> {
    let mut snapshot = Snapshot { data: manifest.encode_to_vec().into(), ..Snapshot::default() };
    let meta = snapshot.mut_metadata();
    meta.index = apply.applied_index;
    meta.term = apply.applied_term;
    meta.set_conf_state(conf_state(&region.peers));
    Box::new(snapshot)
}

/// Size of a range in the database's files.
fn bytes_of(db: &DB, range: &DataRange) -> u64 {
    // No key starts with `ff`.
    let end = if range.end.is_empty() { &[0xff; 8][..] } else { &range.end };
    db.cf_handle(range.cf).map_or(0, |cf| db.approximate_size_cf(cf, &range.start, end))
}

/// Writes rows to one file, up to its maximum size, and waits for its turn after each piece. Leaves the iterator on the first row of the
/// next file.
fn write_file(
    db: &DB,
    (path, options): (&Path, &Options),
    rows: &mut RawRows<'_>,
    pace: &Pace,
    is_repair: bool,
) -> Result<u64, String> {
    let wrong = |error: String| format!("{}: {error}", path.display());
    let mut file = db.table_writer(path, options)?;
    let mut paid = 0;
    while let Some((key, value)) = rows.item() {
        file.put(key, value).map_err(wrong)?;
        rows.next();
        let bytes = file.file_size();
        if bytes >= paid + PIECE_BYTES.min(pace.piece() as u64) {
            if !pace.take_blocking((bytes - paid) as usize, is_repair) {
                return Err("the host is stopping".to_owned());
            }
            paid = bytes;
        }
        if bytes >= FILE_BYTES_MAX {
            break;
        }
    }
    file.finish().map_err(wrong)?;
    fs::metadata(path).map(|meta| meta.len()).map_err(|error| format!("{}: {error}", path.display()))
}

/// CRC-32 of a file's bytes. `pause` is called after each piece, with its size.
pub fn checksum(path: &Path, pause: impl Fn(usize)) -> std::io::Result<u32> {
    let mut file = fs::File::open(path)?;
    let mut hasher = crc32fast::Hasher::new();
    let mut buffer = vec![0; 1 << 18];
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(hasher.finalize()),
            read => {
                hasher.update(&buffer[..read]);
                pause(read);
            }
        }
    }
}

/// Step 1: makes the decision to replace the region's data durable. This also ends the peers of regions that it has absorbed.
fn write_intent(core: &Core, mut install: Box<Install>) {
    let ended = core.end_absorbed(&install.region, &install.manifest);
    // Before the decision can be durable: if the host ends right after it, its next start needs the files.
    install.dir.keep();
    let dir = install.dir.path();
    let name = dir.strip_prefix(&core.snap_dir).ok().and_then(Path::to_str);
    let name = name.ok_or_else(|| format!("{} is not below {}", dir.display(), core.snap_dir.display()));
    let written = name.and_then(|name| put_intent(&core.db, &install, name, &ended).map_err(|error| error.to_string()));
    if let Err(why) = written {
        fatal_for_data(core.db.path(), format_args!("a raft snapshot cannot be installed"), &why);
    }
    // CRASH: the absorbed regions have tombstones, but their logs still exist. Safe: the next start removes them.
    for Absorbed { region, own, rest } in ended {
        core.apply_later(ApplyTask::Absorbed { region: region.id, own, rest: rest.map(Box::new) });
    }
    core.note(install.region.id, Note::Intended(install));
}

/// Writes the intent; `name` is the folder below `snap/`.
pub(crate) fn put_intent(db: &DB, install: &Install, name: &str, ended: &[Absorbed]) -> Result<(), braid_rows::Error> {
    let id = install.region.id;
    let cf = db.cf_handle(CF_HOST).expect("opened with the database");
    let state = RegionState {
        region: Some(install.region.clone()),
        state: PeerState::Applying as i32,
        snapshot_dir: name.to_owned(),
        manifest: Some(install.manifest.clone()),
        replaced: install.replaced.clone(),
        ..RegionState::default()
    };
    let mut batch = WriteBatch::new();
    for Absorbed { region, own, rest } in ended {
        let mut tombstone = RegionState::tombstone(raised(region), *own, false);
        tombstone.replaced.clone_from(rest);
        batch.put_cf(cf, Key::RegionState(region.id).encode(), tombstone.encode_to_vec());
        batch.delete_cf(cf, Key::ApplyState(region.id).encode());
    }
    batch.put_cf(cf, Key::RegionState(id).encode(), state.encode_to_vec());
    batch.put_cf(cf, Key::ApplyState(id).encode(), install.apply.encode());
    batch.put_cf(cf, Key::SnapshotRaftState(id).encode(), install.raft_state.encode());
    write_synced(db, batch)
}

fn write_synced(db: &DB, batch: WriteBatch) -> Result<(), braid_rows::Error> {
    let mut options = WriteOptions::default();
    options.set_sync(true);
    db.write_opt(batch, &options)
}

/// Steps 3 and 4; then the peer continues.
fn take_in(core: &Arc<Core>, install: Install) {
    let Install { handle, region, replaced, manifest, dir, apply, .. } = install;
    let dir = dir.path();
    let id = region.id;
    handle.0.replacements.fetch_add(1, Ordering::SeqCst);
    if let Err(why) =
        until_it_fits(|| replace_data(&core.db, &*core.machine, replaced.as_ref(), &region, &manifest, dir))
    {
        fatal_for_data(core.db.path(), format_args!("the raft snapshot of r{id} cannot be installed"), &why);
    }
    // CRASH: data is complete, the region still says "applying". Safe: the files are still there, and steps 3 and 4 are repeated.
    if let Err(error) = write_normal(&core.db, &region, &manifest.absorbed) {
        let what = format_args!("the raft snapshot of r{id} cannot be finished");
        fatal_for_data(core.db.path(), what, error.as_ref());
    }
    if let Err(error) = fs::remove_dir_all(dir) {
        tracing::warn!(dir = %dir.display(), %error, "cannot remove an installed snapshot; the next start will");
    }
    core.keep_missed_if_outdone(id, region.region_epoch().conf_ver);
    let machine = reopen(core, &handle, region, manifest.absorbed, apply);
    core.miss_no_more(id);
    handle.0.replacements.fetch_add(1, Ordering::SeqCst);
    core.note(id, Note::Installed { region: id, peer: handle.peer().id, machine, apply });
}

/// Step 3: deletes the data in the region's old and new range, adds the files to the database, and has the machine derive its other data
/// from them. Can be repeated. The machine's writes become durable with the synced write of step 4.
pub(crate) fn replace_data(
    db: &DB,
    machine: &dyn StateMachine,
    replaced: Option<&Region>,
    region: &Region,
    manifest: &SnapshotManifest,
    dir: &Path,
) -> Result<(), String> {
    machine.on_snapshot_mark(manifest.mark)?;
    for old in replaced.into_iter().chain([region]) {
        machine.before_clear(db, old)?;
        for range in machine.data_ranges(old) {
            clear(db, &range)?;
        }
    }
    let links = dir.join("links");
    let named = |error: std::io::Error| format!("{}: {error}", dir.display());
    if links.exists() {
        fs::remove_dir_all(&links).map_err(named)?;
    }
    fs::create_dir(&links).map_err(named)?;
    for (cf, numbers) in by_column_family(manifest) {
        let handle = db.cf_handle(cf).ok_or_else(|| format!("no column family {cf}"))?;
        let mut paths: Vec<PathBuf> = Vec::new();
        for number in numbers {
            // The engine moves the files that it adds. The originals stay for a repetition.
            let link = links.join(format!("{number}.sst"));
            lend(&dir.join(format!("{number}.sst")), &link).map_err(named)?;
            paths.push(link);
        }
        db.ingest_cf(handle, paths)?;
    }
    fs::remove_dir_all(&links).map_err(named)?;
    // CRASH: the files are added, the derived data is missing. Safe: the region still says "applying", and step 3 is repeated.
    machine.on_snapshot(db, region)
}

/// Gives a file a second name, or copies it if the file system has no hard links.
fn lend(file: &Path, to: &Path) -> std::io::Result<()> {
    fs::hard_link(file, to).or_else(|_| fs::copy(file, to).map(drop))
}

fn by_column_family(manifest: &SnapshotManifest) -> Vec<(&str, Vec<usize>)> {
    let mut families: Vec<(&str, Vec<usize>)> = Vec::new();
    for (number, file) in manifest.files.iter().enumerate() {
        match families.iter_mut().find(|(cf, _)| *cf == file.cf) {
            Some((_, numbers)) => numbers.push(number),
            None => families.push((&file.cf, vec![number])),
        }
    }
    families
}

/// Deletes a range if it is not empty. It writes a range tombstone and deletes no files, so readers of older engine snapshots are not
/// affected. If the last row cannot be read, everything up to the end of the range is deleted; no key starts with `ff`.
pub(crate) fn clear(db: &DB, range: &DataRange) -> Result<(), String> {
    let cf = db.cf_handle(range.cf).ok_or_else(|| format!("no column family {}", range.cf))?;
    let mut options = ReadOptions::default();
    options.set_iterate_lower_bound(range.start.clone());
    if !range.end.is_empty() {
        options.set_iterate_upper_bound(range.end.clone());
    }
    let mut rows = db.raw_iterator_cf_opt(cf, options);
    rows.seek_to_last();
    let end = match (rows.status(), rows.key()) {
        (Err(error), _) if !is_damage(error.as_ref()) => return Err(error.to_string()),
        (Err(_), _) if range.end.is_empty() => vec![0xff; 32],
        (Err(_), _) => range.end.clone(),
        (Ok(()), None) => return Ok(()),
        (Ok(()), Some(last)) => [last, &[0]].concat(),
    };
    let mut batch = WriteBatch::new();
    batch.delete_range_cf(cf, range.start.clone(), end);
    db.write(batch).map_err(|error| error.to_string())
}

/// Step 4: the region takes part again, and this is durable.
pub(crate) fn write_normal(db: &DB, region: &Region, absorbed: &[u64]) -> Result<(), braid_rows::Error> {
    let cf = db.cf_handle(CF_HOST).expect("opened with the database");
    let mut batch = WriteBatch::new();
    let state = RegionState::normal(region.clone(), absorbed);
    batch.put_cf(cf, Key::RegionState(region.id).encode(), state.encode_to_vec());
    batch.delete_cf(cf, Key::SnapshotRaftState(region.id).encode());
    write_synced(db, batch)
}

/// Opens the machine on the installed data. The apply thread is told before the worker, and so before the worker hands over any entry of
/// the region.
fn reopen(
    core: &Core,
    handle: &PeerHandle,
    region: Region,
    absorbed: Vec<u64>,
    apply: ApplyState,
) -> Arc<dyn RegionMachine> {
    let shared = &handle.0;
    {
        let mut table = core.table.lock();
        shared.region.store(Arc::new(region.clone()));
        // Raft snapshots are never created of frozen regions.
        shared.frozen.store(None);
        shared.set_absorbed(absorbed);
        let id = region.id;
        table.put(region, handle.clone());
        table.release(id, Holder::Snapshot);
    }
    core.table_changed.notify_all();
    shared.applied_index.set(apply.applied_index);
    shared.applied_term.store(apply.applied_term, Ordering::Release);
    core.refresh_neighbours();
    let machine = core.machine.open_region(Arc::clone(&core.db), handle.clone());
    let delegate = Delegate { handle: handle.clone(), machine: Arc::clone(&machine), state: apply };
    core.apply_later(ApplyTask::Register(Box::new(delegate)));
    machine
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use braid_rows::ColumnFamilyDescriptor;
    use braid_scripts::dice::Dice;

    use super::*;

    #[test]
    fn a_file_is_written_no_faster_than_it_may_be() {
        let dir = tempfile::tempdir().expect("a folder");
        let mut options = Options::default();
        options.create_if_missing(true);
        let families = [ColumnFamilyDescriptor::new("default", Options::default())];
        let db = DB::open_cf_descriptors(&options, dir.path().join("db"), families).expect("a database");
        let family = db.cf_handle("default").expect("always there");
        // Incompressible bytes.
        let mut random = Dice::new(1);
        for key in 0..4_096_u32 {
            db.put_cf(family, key.to_be_bytes(), random.bytes(1_024)).expect("written");
        }
        let mut rows = db.raw_iterator_cf_opt(family, ReadOptions::default());
        rows.seek_to_first();
        let begun = Instant::now();
        let file = (&*dir.path().join("0.sst"), &Options::default());
        let pace = Pace::new(8 << 20);
        let bytes = write_file(&db, file, &mut rows, &pace, false).expect("a file");
        assert!(bytes > 4 << 20 && !rows.valid());
        // The first piece passes at once, and there is no wait after the last one.
        assert!(begun.elapsed() >= Duration::from_millis(250), "{:?}", begun.elapsed());
    }
}
