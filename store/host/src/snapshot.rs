//! Installs raft snapshots, on helper threads.
//!
//! There are four steps, each durable before the next. After a crash, the next start finds how far it came and does the
//! rest again. Repeating a step changes nothing.
//!
//! | step                  | after it, a crash finds                      | redo                               |
//! |-----------------------|----------------------------------------------|------------------------------------|
//! | [`write_intent`]      | "applying"; the log from before the snapshot | clean the log, then steps 3 and 4  |
//! | log cleaned (worker)  | "applying"; the log at the snapshot          | steps 3 and 4                      |
//! | [`replace_data`]      | "applying"; the data, and still the files    | steps 3 and 4                      |
//! | [`write_normal`]      | "normal"                                     | the files are removed              |

mod build;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;

use braid_proto::pb::{Region, SnapshotManifest};
use braid_rows::{DB, WriteBatch, WriteOptions, retry_while_disk_full};
use crossbeam_channel::Receiver;
use prost::Message as _;

use crate::admin::merge::raised;
use crate::context::HostContext;
use crate::error::AbortOnPanic;
use crate::low_priority::lower_priority;
use crate::mailbox::TaskResult;
use crate::merge_source::AbsorbedPeer;
use crate::meta::{ApplyState, CF_HOST, HostKey, PeerState, RegionState};
use crate::recovery::corruption::{fatal_for_data, is_corruption};
use crate::region_table::RangeReservation;
use crate::snapshot::build::generate;
use crate::tasks::{ApplyDelegate, ApplyTask, BuildSnapshotTask, HelperTask, InstallSnapshotTask};
use crate::{DataRange, PeerHandle, RegionMachine, StateMachine};

/// Chunks that a snapshot's thread may be ahead of the transport.
const CHUNKS_AHEAD: usize = 16;

/// A helper thread's body. Each outgoing raft snapshot gets a thread of its own, with low priority; permits limit their number. The other
/// tasks keep the normal priority, because all writes of the store wait while RocksDB adds files.
pub(crate) fn run(core: &Arc<HostContext>, tasks: &Receiver<HelperTask>) {
    thread::scope(|scope| {
        for task in tasks.iter().take_while(|task| !matches!(task, HelperTask::Stop)) {
            let HelperTask::Generate(task @ BuildSnapshotTask { region, peer, to, .. }) = task else {
                run_task(core, task);
                continue;
            };
            let begun = thread::Builder::new().name("raft-snapshot".to_owned()).spawn_scoped(scope, move || {
                let _guard = AbortOnPanic("raft snapshot");
                lower_priority();
                generate(core, task, CHUNKS_AHEAD);
            });
            if let Err(error) = begun {
                let result = Err(format!("cannot start a thread: {error}"));
                core.notify_worker(region, TaskResult::Generated { region, peer, to, result });
            }
        }
    });
}

pub(crate) fn run_task(core: &Arc<HostContext>, task: HelperTask) {
    match task {
        HelperTask::Stop => {}
        // A simulation has one thread, which cannot wait for the transport.
        HelperTask::Generate(task) => generate(core, task, tokio::sync::Semaphore::MAX_PERMITS),
        HelperTask::WriteIntent(install) => write_intent(core, install),
        HelperTask::Install(install) => install_snapshot(core, *install),
        HelperTask::Clear { region } => crate::destroy::clear_destroyed_peer(core, &region),
        HelperTask::ForgetLostPeer { region } => core.forget_lost_peer(region),
    }
}

/// Step 1: makes the decision to replace the region's data durable. This also ends the peers of regions that it has absorbed.
fn write_intent(core: &HostContext, mut install: Box<InstallSnapshotTask>) {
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
    for AbsorbedPeer { region, own, rest } in ended {
        core.schedule_apply(ApplyTask::Absorbed { region: region.id, own, rest: rest.map(Box::new) });
    }
    core.notify_worker(install.region.id, TaskResult::IntentWritten(install));
}

/// Writes the intent; `name` is the directory below `snap/`.
pub(crate) fn put_intent(
    db: &DB,
    install: &InstallSnapshotTask,
    name: &str,
    ended: &[AbsorbedPeer],
) -> Result<(), braid_rows::Error> {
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
    for AbsorbedPeer { region, own, rest } in ended {
        let mut tombstone = RegionState::tombstone(raised(region), *own, false);
        tombstone.replaced.clone_from(rest);
        batch.put_cf(cf, HostKey::RegionState(region.id).encode(), tombstone.encode_to_vec());
        batch.delete_cf(cf, HostKey::ApplyState(region.id).encode());
    }
    batch.put_cf(cf, HostKey::RegionState(id).encode(), state.encode_to_vec());
    batch.put_cf(cf, HostKey::ApplyState(id).encode(), install.apply.encode());
    batch.put_cf(cf, HostKey::SnapshotRaftState(id).encode(), install.raft_state.encode());
    db.write_opt(batch, &WriteOptions { sync: true })
}

/// Steps 3 and 4; then the peer continues.
fn install_snapshot(core: &Arc<HostContext>, install: InstallSnapshotTask) {
    let InstallSnapshotTask { handle, region, replaced, manifest, dir, apply, .. } = install;
    let dir = dir.path();
    let id = region.id;
    handle.0.replacements.fetch_add(1, Ordering::SeqCst);
    if let Err(why) =
        retry_while_disk_full(|| replace_data(&core.db, &*core.machine, replaced.as_ref(), &region, &manifest, dir))
    {
        fatal_for_data(core.db.path(), format_args!("the raft snapshot of r{id} cannot be installed"), &why);
    }
    // CRASH: data is complete, the region still says "applying". Safe: the files are still there, and steps 3 and 4 are repeated.
    if let Err(error) = write_normal(&core.db, &region, &manifest.absorbed) {
        let what = format_args!("the raft snapshot of r{id} cannot be finished");
        fatal_for_data(core.db.path(), what, error.as_ref());
    }
    if let Err(error) = fs::remove_dir_all(dir) {
        tracing::warn!(dir = %dir.display(), %error, "cannot remove an installed snapshot; will retry at the next start");
    }
    core.keep_lost_if_superseded(id, region.region_epoch().conf_ver);
    let machine = reopen(core, &handle, region, manifest.absorbed, apply);
    core.forget_lost_peer(id);
    handle.0.replacements.fetch_add(1, Ordering::SeqCst);
    core.notify_worker(id, TaskResult::Installed { region: id, peer: handle.peer().id, machine, apply });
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
    if replaced.is_none() {
        machine.before_ingest(db, region, manifest);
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
            link_or_copy(&dir.join(format!("{number}.sst")), &link).map_err(named)?;
            paths.push(link);
        }
        db.ingest_new_cf(handle, paths)?;
    }
    fs::remove_dir_all(&links).map_err(named)?;
    // CRASH: the files are added, the derived data is missing. Safe: the region still says "applying", and step 3 is repeated.
    machine.on_snapshot(db, region, manifest)
}

/// Gives a file a second name, or copies it if the file system has no hard links.
fn link_or_copy(file: &Path, to: &Path) -> std::io::Result<()> {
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
/// affected. If the last row cannot be read, everything up to the end of the range is deleted.
pub(crate) fn clear(db: &DB, range: &DataRange) -> Result<(), String> {
    let cf = db.cf_handle(range.cf).ok_or_else(|| format!("no column family {}", range.cf))?;
    let mut rows = db.raw_iterator_cf_opt(cf, range.read_options());
    rows.seek_to_last();
    let end = match (rows.status(), rows.key()) {
        (Err(error), _) if !is_corruption(error.as_ref()) => return Err(error.to_string()),
        (Err(_), _) => range.upper_bound().to_vec(),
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
    batch.put_cf(cf, HostKey::RegionState(region.id).encode(), state.encode_to_vec());
    batch.delete_cf(cf, HostKey::SnapshotRaftState(region.id).encode());
    db.write_opt(batch, &WriteOptions { sync: true })
}

/// Opens the machine on the installed data. The apply thread is told before the worker, and so before the worker hands over any entry of
/// the region.
fn reopen(
    core: &HostContext,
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
        table.release(id, RangeReservation::Snapshot);
    }
    core.table_changed.notify_all();
    shared.applied_index.set(apply.applied_index);
    shared.applied_term.store(apply.applied_term, Ordering::Release);
    core.refresh_neighbours();
    let machine = core.machine.open_region(Arc::clone(&core.db), handle.clone());
    let delegate = ApplyDelegate { handle: handle.clone(), machine: Arc::clone(&machine), state: apply };
    core.schedule_apply(ApplyTask::Register(Box::new(delegate)));
    machine
}
