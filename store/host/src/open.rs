//! The start of a host: checks whose directory it is and whether its two engines fit together, and finishes what a crash interrupted.
//!
//! 1. Lock the directory and read `IDENT`. The directory of another host is rejected before anything in it is touched.
//! 2. Open the log and RocksDB, and check that log and data of each region fit together. Nothing is changed before that. If they do not
//!    fit, something was lost or damaged, and acknowledged entries or votes may be gone. Then the directory is replaced
//!    ([`crate::recovery::data_loss`]), or rejected if other replicas do not make up for it.
//! 3. Accept the log as it is, and finish what a crash interrupted: raft snapshots that were being installed, peers that were being
//!    destroyed.
//! 4. Give the process its incarnation, which is made durable.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use braid_proto::id::{PeerId, RegionId, StoreId};
use braid_proto::key::KeyRange;
use braid_proto::pb::{Domain, Peer, Region};
use braid_rows::{DB, IteratorMode, WriteBatch, WriteOptions};
use braid_world::durable;
use prost::Message as _;

use crate::StateMachine;
use crate::admin::merge::Frozen;
use crate::config::HostConfig;
use crate::database::open_db;
use crate::destroy::{clear_data, put_cleared};
use crate::error::OpenError;
use crate::log::{EngineLog, EngineOpenError, LogOp, LogStore, LogWrite};
use crate::memory_disk::MemoryDisk;
use crate::meta::{
    ApplyState, CF_HOST, FORMAT, HostKey, IDENT, INCARNATION_JUMP, Ident, PeerState, RaftState, RegionState,
    StoredRegion,
};
use crate::recovery::corruption;
use crate::recovery::data_loss::fences::Fences;
use crate::recovery::data_loss::{self, LostDataDir, peer_records};
use crate::snapshot::{replace_data, write_normal};

mod checks;
mod offline;
mod placement_loss;

use checks::{EngineChecks, read};
pub use offline::OfflineHostDir;

/// The name of [`IDENT`] while it is being written. It is renamed then, so it never exists in a directory that has had regions.
const IDENT_NEW: &str = "IDENT.new";

/// Whether a host has been opened in `dir`, or is about to be. If a host had replicas there before and this is false, it must not use its
/// id again: others rely on votes and entries that it has forgotten. The engines' directories prove nothing, because an interrupted copy
/// leaves them empty. If the directory cannot be read, this returns true, and opening it says why.
pub fn is_used(dir: &Path) -> bool {
    [IDENT, IDENT_NEW].iter().any(|file| dir.join(file).try_exists().unwrap_or(true))
}

/// Makes [`is_used`] true for `dir` before a host is first opened there, durably.
///
/// # Errors
/// The directory cannot be written to.
pub fn begin_use(dir: &Path) -> std::io::Result<()> {
    File::create(dir.join(IDENT_NEW))?;
    durable::sync_dir(dir)
}

/// The id of the host that has been opened in `dir`, if there is one.
///
/// # Errors
/// The file that says so cannot be read, is damaged, or is missing beside files of the engines.
pub fn owner(dir: &Path) -> Result<Option<u64>, OpenError> {
    let has_files = |engine: &str| fs::read_dir(dir.join(engine)).is_ok_and(|mut files| files.next().is_some());
    if !is_used(dir) && (has_files("kv") || has_files("log")) {
        return Err(OpenError::damaged(dir, "the file IDENT is missing"));
    }
    Ok(read_ident(dir)?.map(|ident| ident.host_id))
}

/// The host's own directory, opened and repaired.
pub(crate) struct OpenedHostDir {
    /// Held while the directory is in use.
    pub lock: File,
    pub db: Arc<DB>,
    pub log: Arc<dyn LogStore>,
    pub snap_dir: PathBuf,
    pub incarnation: u64,
    pub regions: Vec<StoredRegion>,
    /// Peers that were given up, but that their regions may still count on.
    pub lost_peers: Vec<(Region, Peer)>,
    pub fences: Fences,
}

/// Both engines, and the state of every region in the database.
struct Engines {
    db: Arc<DB>,
    log: Arc<dyn LogStore>,
    states: Vec<(u64, RegionState)>,
}

/// What was found in a directory.
enum HostDirCheck {
    Intact(Engines),
    Lost(LostDataDir),
}

pub(crate) fn open(config: &HostConfig, machine: &dyn StateMachine) -> Result<OpenedHostDir, OpenError> {
    let dir = &config.dir;
    let io = |error| OpenError::io(dir, error);
    durable::create_dir(dir).map_err(io)?;
    let lock = lock(dir)?;
    let fresh = check_ident(config)?;
    data_loss::finish(dir).map_err(io)?;
    let (accepts, is_placement) = (data_loss::accepts_loss(dir), config.domain == Domain::Placement);
    if accepts && data_loss::is_set_aside(dir) {
        restore_set_aside(config, machine)?;
    }
    let engines = match open_and_check(config, machine, fresh, accepts)? {
        HostDirCheck::Intact(engines) => engines,
        HostDirCheck::Lost(loss) => {
            data_loss::begin(config, machine, &loss).map_err(|error| match error {
                // Its text would advise `ACCEPT-LOSS`.
                OpenError::Lost { what, .. } if is_placement && placement_loss::names_table(&what) => {
                    OpenError::rows_lost(dir, what)
                }
                error => error,
            })?;
            match open_and_check(config, machine, fresh, false)? {
                HostDirCheck::Intact(engines) => engines,
                HostDirCheck::Lost(loss) => return Err(OpenError::damaged(dir, loss.what)),
            }
        }
    };
    let opened = finish_open(config, machine, (lock, engines), (fresh, accepts));
    // If a person has accepted the loss, the next start would not set the directory aside either, and would fail in the same way.
    if !accepts && let Err(OpenError::Damaged { what, .. }) = &opened {
        // The engines are open, so only the next start can set them aside.
        corruption::restart_if_corrupt(&dir.join("kv"), what);
    }
    opened.map_err(|error| match error {
        OpenError::Damaged { what, .. } if is_placement && placement_loss::names_table(&what) => {
            OpenError::rows_lost(dir, what)
        }
        error => error,
    })
}

/// Repairs a directory whose engines fit together. `accepts`: a person has accepted the loss.
fn finish_open(
    config: &HostConfig,
    machine: &dyn StateMachine,
    (lock, engines): (File, Engines),
    (fresh, accepts): (bool, bool),
) -> Result<OpenedHostDir, OpenError> {
    let dir = &config.dir;
    let io = |error| OpenError::io(dir, error);
    let Engines { db, log, states } = engines;
    log.trust().map_err(|error| OpenError::io(&dir.join("log"), error))?;
    let snap_dir = dir.join("snap");
    durable::create_dir(&snap_dir).map_err(|error| OpenError::io(&snap_dir, error))?;
    machine.opened(&db).map_err(|why| OpenError::damaged(dir, why))?;
    let missed: Vec<(Region, Peer)> = states.iter().filter_map(|(_, state)| data_loss::lost_peer(state)).collect();
    let recovery = CrashRecovery { dir, db: &db, log: &*log, machine, snap_dir: &snap_dir, accepts };
    if accepts {
        recovery.continue_after_loss(&states, StoreId(config.host_id))?;
        machine.loss_accepted(log.regions().into_iter().filter_map(|id| Some((id, log.span(id)?.1))).collect());
    }
    let lacks_rows = data_loss::has_recorded_corruption(dir)
        || states.iter().any(|(_, state)| lacks_file(&snap_dir, state).is_some());
    let regions = recovery.regions(states)?;
    let mut fences = Fences::open(dir, StoreId(config.host_id), &regions).map_err(io)?;
    // Nothing stands above placement's own group that could choose among its copies.
    if accepts && config.domain == Domain::Store {
        fences.lacks_rows |= lacks_rows;
        fences.fence_all(dir, &*log, &regions).map_err(io)?;
    }
    recovery.clean_snapshots()?;
    if fresh {
        write_ident(config)?;
    }
    let leap = if accepts { INCARNATION_JUMP } else { 0 };
    let last = incarnation(dir, &db)?.filter(|_| !accepts);
    let incarnation = next_incarnation(dir, &db, config.first_incarnation, leap)?;
    machine.started(&db, last, incarnation).map_err(|why| OpenError::engine(dir, why))?;
    peer_records::incarnation(&*log, incarnation).map_err(|error| OpenError::engine(dir, error))?;
    if accepts {
        data_loss::loss_accepted(dir).map_err(io)?;
    }
    if missed.is_empty() {
        data_loss::clear(dir);
    }
    Ok(OpenedHostDir { lock, db, log, snap_dir, incarnation, regions, lost_peers: missed, fences })
}

/// Opens both engines and decides whether the host can use them. Changes nothing that matters.
fn open_and_check(
    config: &HostConfig,
    machine: &dyn StateMachine,
    fresh: bool,
    accepts: bool,
) -> Result<HostDirCheck, OpenError> {
    let dir = &config.dir;
    let memory = MemoryDisk::at(dir);
    let open_log = |lenient| match &memory {
        Some(disk) => Ok(Arc::new(disk.log.open()) as Arc<dyn LogStore>),
        None => EngineLog::open(&dir.join("log"), config.log_purge_bytes, lenient).map(|log| log as Arc<dyn LogStore>),
    };
    let mut log = open_log(accepts);
    if let Err(EngineOpenError::Lost(what)) = &log
        && accepts
    {
        tracing::error!(dir = %dir.display(), what, "continuing without the raft log");
        data_loss::set_log_aside(dir).map_err(|error| OpenError::io(dir, error))?;
        log = open_log(accepts);
    }
    let data = match (accepts, config.domain) {
        (true, Domain::Store) => salvaged_database(config, machine, fresh),
        (true, Domain::Placement) => repaired_placement_database(config, machine, fresh),
        (false, _) => verified_database(config, machine, fresh),
    };
    let (db, states, incarnation) = match data {
        Ok(found) => found,
        Err(EngineOpenError::Failed(error)) => return Err(error),
        Err(EngineOpenError::Lost(what)) => {
            // The readable part of a damaged log may lack peers that have voted. They would return without knowing of their votes.
            let log = log.map_err(|error| match error {
                EngineOpenError::Lost(log) => OpenError::damaged(dir, format!("{what}; {log}")),
                EngineOpenError::Failed(error) => error,
            })?;
            let loss = peer_records::loss(&*log, what).map_err(|what| OpenError::damaged(dir, what))?;
            return Ok(HostDirCheck::Lost(loss));
        }
    };
    if fresh && (!states.is_empty() || log.as_ref().is_ok_and(|log| !log.regions().is_empty())) {
        // Regions are created after `IDENT`, so an interrupted first start leaves only engines without regions.
        return Err(OpenError::damaged(dir, "the file IDENT is missing"));
    }
    let noted = if accepts {
        None
    } else {
        data_loss::recorded_corruption(config, &states).map_err(|error| OpenError::io(dir, error))?
    };
    let (what, log) = match log {
        Ok(log) if accepts => {
            if config.domain == Domain::Placement {
                placement_loss::verify(dir, &EngineChecks { db: &db, log: &*log }, &states)?;
            }
            return Ok(HostDirCheck::Intact(Engines { db, log, states }));
        }
        Ok(log) => {
            let what = noted.or_else(|| EngineChecks { db: &db, log: &*log }.regions(&states).err());
            let what = what.or_else(|| states.iter().find_map(|(_, state)| lacks_file(&dir.join("snap"), state)));
            let Some(what) = what else {
                check_unknown_regions(dir, &*log, &states)?;
                return Ok(HostDirCheck::Intact(Engines { db, log, states }));
            };
            if corruption::is_resource_exhausted(&what) {
                return Err(OpenError::engine(dir, what));
            }
            (what, Some(log))
        }
        // The readable part shows which peers may have voted.
        Err(EngineOpenError::Lost(what)) => (noted.unwrap_or(what), open_log(true).ok()),
        Err(EngineOpenError::Failed(error)) => return Err(error),
    };
    let blanks = log.map_or_else(Vec::new, |log| peer_records::uninitialised_peers(&*log, &states));
    Ok(HostDirCheck::Lost(LostDataDir { what, states, uninitialised_peers: blanks, incarnation }))
}

/// The database of a directory, the states of its regions, and the last incarnation.
type OpenedDatabase = (Arc<DB>, Vec<(u64, RegionState)>, u64);

/// Opens the database, and reads the state of every region and the incarnation of the last start.
fn database(config: &HostConfig, machine: &dyn StateMachine, fresh: bool) -> Result<OpenedDatabase, EngineOpenError> {
    let (dir, kv) = (&config.dir, config.dir.join("kv"));
    // RocksDB would create an empty one and delete the remaining files.
    if !fresh && MemoryDisk::at(dir).is_none() && !kv.join("CURRENT").exists() {
        return Err(EngineOpenError::Lost(format!("the database in {} is missing", kv.display())));
    }
    if DB::is_half_salvaged(&kv) {
        return Err(EngineOpenError::Lost(format!("rebuilding the database in {} was interrupted", kv.display())));
    }
    let db = Arc::new(open_db(config, &kv, machine)?);
    if let Some(disk) = MemoryDisk::at(dir) {
        disk.set_owner(&db);
    }
    let (states, incarnation) = (states(dir, &db)?, incarnation(dir, &db)?.unwrap_or(0));
    Ok((db, states, incarnation))
}

/// Like [`database`], but a database whose repair has not been verified counts as lost.
fn verified_database(
    config: &HostConfig,
    machine: &dyn StateMachine,
    fresh: bool,
) -> Result<OpenedDatabase, EngineOpenError> {
    let kv = config.dir.join("kv");
    if placement_loss::is_unverified(&kv) {
        return Err(EngineOpenError::Lost(format!("the repair of the database in {} has not succeeded", kv.display())));
    }
    database(config, machine, fresh)
}

/// Opens a store's database after a person has accepted the loss. It is rebuilt without its unreadable files if it does not open, or if
/// a damaged block has ended an earlier process. Other damaged blocks stay, because the rebuild would lose their whole files.
fn salvaged_database(
    config: &HostConfig,
    machine: &dyn StateMachine,
    fresh: bool,
) -> Result<OpenedDatabase, EngineOpenError> {
    let dir = &config.dir;
    let readable = database(config, machine, fresh).and_then(|opened| {
        if data_loss::has_recorded_corruption(dir) {
            opened.0.verify_tables().map_err(|error| OpenError::engine(dir, error))?;
        }
        Ok(opened)
    });
    let Err(EngineOpenError::Lost(what)) = &readable else { return readable };
    tracing::error!(dir = %dir.display(), what, "rebuilding the database from its readable files");
    data_loss::note_salvage(dir, what).map_err(|error| OpenError::io(dir, error))?;
    DB::salvage(&dir.join("kv")).map_err(|error| OpenError::engine(dir, error))?;
    database(config, machine, fresh)
}

/// Opens a placement member's database after a person has accepted the loss, within the limits of [`placement_loss`].
fn repaired_placement_database(
    config: &HostConfig,
    machine: &dyn StateMachine,
    fresh: bool,
) -> Result<OpenedDatabase, EngineOpenError> {
    let (dir, opened) = (&config.dir, verified_database(config, machine, fresh));
    let Err(EngineOpenError::Lost(what)) = &opened else { return opened };
    tracing::error!(dir = %dir.display(), what, "repairing the database");
    placement_loss::repair(dir, what)?;
    database(config, machine, fresh).map_err(|error| match error {
        EngineOpenError::Lost(what) => OpenError::rows_lost(dir, what).into(),
        error => error,
    })
}

/// Puts back what was set aside, because a person wants it. Fails if new replicas have been created since, as in directories of 0.2.0.
fn restore_set_aside(config: &HostConfig, machine: &dyn StateMachine) -> Result<(), OpenError> {
    let dir = &config.dir;
    let states = states(dir, &open_db(config, &dir.join("kv"), machine)?)?;
    if !states.iter().any(|(_, state)| data_loss::lost_peer(state).is_some()) {
        // No region misses it any more, so this is about other damage.
        data_loss::clear(dir);
        return Ok(());
    }
    if states.iter().any(|(_, state)| data_loss::live_region(state).is_some()) {
        return Err(OpenError::Config(format!(
            "{} has replicas that were created after its data was lost, so the old replicas cannot be restored: \
             remove its ACCEPT-LOSS file and restart; if they hold the last copies of some keys, first save \
             those with `braid admin recover --export`",
            dir.display()
        )));
    }
    data_loss::restore_set_aside(dir).map_err(|error| OpenError::io(dir, error))
}

/// The missing file of a raft snapshot that is being installed, if there is one. The region's old data may already be gone.
fn lacks_file(snap_dir: &Path, state: &RegionState) -> Option<String> {
    let dir = snap_dir.join(&state.snapshot_dir);
    let manifest = state.manifest.as_ref().filter(|_| state.state() == PeerState::Applying)?;
    let missing = (0..manifest.files.len()).find(|number| !dir.join(format!("{number}.sst")).is_file())?;
    Some(format!("{} lacks file {missing} of a raft snapshot", dir.display()))
}

/// Fails if the log has entries of a region that the database does not know: then the database is another one.
fn check_unknown_regions(dir: &Path, log: &dyn LogStore, states: &[(u64, RegionState)]) -> Result<(), OpenError> {
    // In order of region. There is one for every region that has ever had a peer here.
    let known = |id: &u64| states.binary_search_by_key(id, |(known, _)| *known).is_ok();
    match log.regions().into_iter().find(|id| !known(id) && log.span(*id).is_some()) {
        None => Ok(()),
        Some(id) => {
            let what = format!("the raft log has entries of r{id}, which is missing from the kv directory");
            Err(OpenError::damaged(dir, what))
        }
    }
}

fn lock(dir: &Path) -> Result<File, OpenError> {
    let path = dir.join("LOCK");
    let file = OpenOptions::new().create(true).truncate(false).write(true).open(&path);
    let file = file.map_err(|error| OpenError::io(&path, error))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(OpenError::Locked { dir: dir.to_owned() }),
        Err(TryLockError::Error(error)) => Err(OpenError::io(&path, error)),
    }
}

fn ident(config: &HostConfig) -> Ident {
    let domain = config.domain as i32;
    Ident { format: FORMAT, cluster_id: config.cluster_id.0, domain, host_id: config.host_id }
}

fn describe(ident: &Ident) -> String {
    let kind = match Domain::try_from(ident.domain) {
        Ok(Domain::Store) => "store",
        Ok(Domain::Placement) => "placement member",
        Err(_) => "unknown process",
    };
    format!("{kind} {} of cluster {:x}", ident.host_id, ident.cluster_id)
}

fn read_ident(dir: &Path) -> Result<Option<Ident>, OpenError> {
    let path = dir.join(IDENT);
    let bytes = match fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(OpenError::io(&path, error)),
    };
    let damaged = || OpenError::damaged(dir, "the file IDENT cannot be read");
    let (sum, body) = bytes.split_first_chunk::<4>().ok_or_else(damaged)?;
    if crc32fast::hash(body) != u32::from_le_bytes(*sum) {
        return Err(damaged());
    }
    Ident::decode(body).map(Some).map_err(|_| damaged())
}

/// Returns whether the directory is new.
fn check_ident(config: &HostConfig) -> Result<bool, OpenError> {
    let Some(found) = read_ident(&config.dir)? else { return Ok(true) };
    if found.format > FORMAT {
        return Err(OpenError::Format { dir: config.dir.clone(), found: found.format, known: FORMAT });
    }
    if found.format < FORMAT {
        return Err(OpenError::OldFormat { dir: config.dir.clone(), found: found.format, known: FORMAT });
    }
    let wanted = ident(config);
    if (Ident { format: FORMAT, ..found }) != wanted {
        let (found, wanted) = (describe(&found), describe(&wanted));
        return Err(OpenError::Foreign { dir: config.dir.clone(), found, wanted });
    }
    Ok(false)
}

fn write_ident(config: &HostConfig) -> Result<(), OpenError> {
    let body = ident(config).encode_to_vec();
    let mut bytes = crc32fast::hash(&body).to_le_bytes().to_vec();
    bytes.extend(body);
    let written = durable::replace(&config.dir, IDENT, IDENT_NEW, &bytes);
    written.map_err(|error| OpenError::io(&config.dir.join(IDENT), error))
}

/// Incarnation of the last start, if there was one.
fn incarnation(dir: &Path, db: &DB) -> Result<Option<u64>, OpenError> {
    let cf = db.cf_handle(CF_HOST).expect("opened with the database");
    let bytes = db.get_cf(cf, HostKey::Incarnation.encode()).map_err(|error| OpenError::engine(dir, error))?;
    let number = |bytes: Vec<u8>| bytes.as_slice().try_into().map(u64::from_be_bytes);
    bytes.map(number).transpose().map_err(|_| OpenError::damaged(dir, "the start counter cannot be read"))
}

fn next_incarnation(dir: &Path, db: &DB, first: u64, leap: u64) -> Result<u64, OpenError> {
    let next = incarnation(dir, db)?.map_or(first, |last| first.max(last + 1 + leap));
    let cf = db.cf_handle(CF_HOST).expect("opened with the database");
    let mut batch = WriteBatch::new();
    batch.put_cf(cf, HostKey::Incarnation.encode(), next.to_be_bytes());
    db.write_opt(batch, &WriteOptions { sync: true }).map_err(|error| OpenError::engine(dir, error))?;
    Ok(next)
}

fn states(dir: &Path, db: &DB) -> Result<Vec<(u64, RegionState)>, OpenError> {
    let cf = db.cf_handle(CF_HOST).expect("opened with the database");
    let (start, end) = HostKey::regions();
    let mut states = Vec::new();
    for row in db.iterator_cf(cf, IteratorMode::From(&start)) {
        let (key, value) = row.map_err(|error| OpenError::engine(dir, error))?;
        if *key >= *end {
            break;
        }
        match HostKey::decode(&key) {
            Some(HostKey::RegionState(id)) => {
                let state = RegionState::decode(&*value);
                let damaged = |_| OpenError::damaged(dir, format!("the state of r{id} cannot be read"));
                states.push((id, state.map_err(damaged)?));
            }
            Some(_) => {}
            None => return Err(OpenError::damaged(dir, format!("unknown key {key:?} in the kv directory"))),
        }
    }
    Ok(states)
}

struct CrashRecovery<'a> {
    dir: &'a Path,
    db: &'a DB,
    log: &'a dyn LogStore,
    machine: &'a dyn StateMachine,
    snap_dir: &'a Path,
    /// A person has accepted the loss of data.
    accepts: bool,
}

impl CrashRecovery<'_> {
    fn regions(&self, states: Vec<(u64, RegionState)>) -> Result<Vec<StoredRegion>, OpenError> {
        let checks = EngineChecks { db: self.db, log: self.log };
        let mut regions: Vec<StoredRegion> = Vec::new();
        let mut graves: Vec<(u64, RegionState)> = Vec::new();
        for (id, state) in states {
            if state.state() == PeerState::Tombstone {
                graves.push((id, state));
                continue;
            }
            let region = state.region.clone().filter(|region| region.id == id);
            let region = region.ok_or_else(|| self.damaged(format!("the state of r{id} is empty")))?;
            let applying = state.state() == PeerState::Applying;
            if applying {
                self.finish_snapshot(&region, &state)?;
                checks.region(id).map_err(|what| self.damaged(format!("r{id}: {what}")))?;
            }
            let apply = checks.apply_state(id).map_err(|what| self.damaged(format!("r{id}: {what}")))?;
            let absorbed = if applying { state.manifest.unwrap_or_default().absorbed } else { state.absorbed };
            regions.push(StoredRegion { region, apply, frozen: state.frozen.map(Frozen::from), absorbed });
        }
        let live: Vec<KeyRange> = regions.iter().map(|found| found.region.range()).collect();
        let mut notes = self.log.tombstones().map_err(|error| OpenError::engine(self.dir, error))?;
        for (id, state) in graves {
            self.finish_destruction(id, &state, notes.remove(&id), &live)?;
        }
        Ok(regions)
    }

    /// A person has accepted the loss: regions whose log does not fit continue from their applied state.
    fn continue_after_loss(&self, states: &[(u64, RegionState)], host: StoreId) -> Result<(), OpenError> {
        let checks = EngineChecks { db: self.db, log: self.log };
        for (id, state) in states.iter().filter(|(_, state)| state.state() == PeerState::Normal) {
            let Err(what) = checks.region(*id) else { continue };
            let apply = checks.apply_state(*id).map_err(|what| self.damaged(format!("r{id}: {what}")))?;
            let own = state.region.as_ref().and_then(|region| region.peer_on(host)).map_or(0, |peer| peer.id);
            let stored = self.log.raft_state(*id).ok().flatten().filter(|stored| stored.peer_id == own);
            // A later term, because the vote in the last one may be lost.
            let term = stored.map_or(0, |stored| stored.term).max(apply.applied_term) + 1;
            let raft_state = RaftState { peer_id: own, term, vote: 0, commit: apply.applied_index };
            let mut write = LogWrite::default();
            write.push(*id, LogOp::Clean);
            write.push(*id, LogOp::State(raft_state));
            self.log.write(write, true).map_err(|error| OpenError::engine(self.dir, error))?;
            // CRASH: the log is new, the apply state is not. Safe: they do not fit, and the file that accepts the loss is still there.
            let apply = ApplyState::at(apply.applied_index, apply.applied_term);
            let mut batch = WriteBatch::new();
            let cf = self.db.cf_handle(CF_HOST).expect("opened with the database");
            batch.put_cf(cf, HostKey::ApplyState(*id).encode(), apply.encode());
            self.db
                .write_opt(batch, &WriteOptions { sync: true })
                .map_err(|error| OpenError::engine(self.dir, error))?;
            tracing::warn!(region = %RegionId(*id), what, "raft log loss accepted; resuming from the applied state");
        }
        Ok(())
    }

    fn damaged(&self, what: impl Into<String>) -> OpenError {
        OpenError::damaged(self.dir, what)
    }

    /// Steps 2 to 4 of an installation that a crash interrupted.
    fn finish_snapshot(&self, region: &Region, state: &RegionState) -> Result<(), OpenError> {
        let id = region.id;
        let brought =
            read(self.db, HostKey::SnapshotRaftState(id)).map_err(|error| OpenError::engine(self.dir, error))?;
        let brought = brought.and_then(|bytes| RaftState::decode(&bytes));
        let brought = brought.ok_or_else(|| self.damaged(format!("the raft snapshot of r{id} has no raft state")))?;
        let apply = EngineChecks { db: self.db, log: self.log }.apply_state(id);
        let apply = apply.map_err(|what| self.damaged(format!("r{id}: {what}")))?;
        // Version 0.1.0 (508803b) included entries that had arrived together with the snapshot (see `checks`).
        let brought = RaftState { commit: brought.commit.min(apply.applied_index), ..brought };
        let stored = self.log.raft_state(id).map_err(|error| self.damaged(error.to_string()))?;
        let behind = stored.is_none_or(|stored| stored.peer_id != brought.peer_id || stored.commit < brought.commit);
        if behind {
            // The crash came between intent and log: the log is still the one from before the snapshot.
            let newer = stored.filter(|stored| stored.peer_id == brought.peer_id && stored.term > brought.term);
            let raft_state = newer.map_or(brought, |stored| RaftState { commit: brought.commit, ..stored });
            let mut write = LogWrite::default();
            write.push(id, LogOp::Clean);
            write.push(id, LogOp::State(raft_state));
            self.log.write(write, true).map_err(|error| OpenError::engine(self.dir, error))?;
        }
        let dir = self.snap_dir.join(&state.snapshot_dir);
        let manifest = state.manifest.clone().unwrap_or_default();
        let own = region.peers.iter().find(|peer| peer.id == brought.peer_id);
        let host = StoreId(own.map_or(0, |peer| peer.store_id));
        match lacks_file(self.snap_dir, state) {
            None => replace_data(self.db, self.machine, state.replaced.as_ref(), region, &manifest, &dir),
            // If the other voters can decide, their data counts: this peer would claim to have the snapshot's, and could replace theirs.
            Some(what) if self.accepts && !data_loss::has_quorum_without(&region.peers, host) => {
                tracing::warn!(region = %RegionId(id), what, "data loss accepted; resuming with the remaining data");
                // The new range may be smaller.
                let old = state.replaced.as_ref();
                old.map_or(Ok(()), |old| clear_data(self.db, self.machine, old, &[region.range()]))
                    // The crash may have come after the files were added and before the data derived from them was.
                    .and_then(|()| self.machine.on_snapshot(self.db, region, &Default::default()))
            }
            Some(what) => return Err(self.damaged(what)),
        }
        .map_err(|why| OpenError::engine(self.dir, why))?;
        write_normal(self.db, region, &manifest.absorbed).map_err(|error| OpenError::engine(self.dir, error))?;
        tracing::info!(region = %RegionId(id), "finished installing a raft snapshot");
        Ok(())
    }

    /// Steps 2 to 4 of a destruction that a crash interrupted. `noted` is the log's copy of the tombstone.
    fn finish_destruction(
        &self,
        id: u64,
        state: &RegionState,
        noted: Option<Vec<u8>>,
        live: &[KeyRange],
    ) -> Result<(), OpenError> {
        let own = state.own.ok_or_else(|| self.damaged(format!("the tombstone of r{id} names no peer")))?;
        let stored = self.log.raft_state(id).map_err(|error| self.damaged(error.to_string()))?;
        // A later peer of the region may have voted already; its vote is kept.
        let later = stored.is_some_and(|stored| stored.peer_id > own.id);
        let has_log = !later && (stored.is_some() || self.log.span(id).is_some());
        let mut write = LogWrite::default();
        // Versions up to 0.5.0 have left their copy of the tombstone in the region's group.
        if has_log || (!later && self.log.peer_record(id).is_some()) {
            write.push(id, LogOp::Clean);
        }
        let note = peer_records::of_tombstone(state);
        if noted.as_ref() != Some(&note) {
            write.push(id, LogOp::Tombstone(note));
        }
        if !write.is_empty() {
            self.log.write(write, has_log).map_err(|error| OpenError::engine(self.dir, error))?;
        }
        if let Some(region) = &state.replaced {
            if state.aside {
                self.machine.set_aside(self.db, region, own).map_err(|why| OpenError::engine(self.dir, why))?;
            }
            clear_data(self.db, self.machine, region, live).map_err(|why| OpenError::engine(self.dir, why))?;
            put_cleared(self.db, id, state);
            tracing::info!(region = %RegionId(id), peer = %PeerId(own.id), "finished destroying a peer");
        }
        Ok(())
    }

    /// Removes the remains of raft snapshots: once the regions are complete, nothing in the directory is needed.
    fn clean_snapshots(&self) -> Result<(), OpenError> {
        let entries = fs::read_dir(self.snap_dir).map_err(|error| OpenError::io(self.snap_dir, error))?;
        for entry in entries {
            let path = entry.map_err(|error| OpenError::io(self.snap_dir, error))?.path();
            let removed = if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
            removed.map_err(|error| OpenError::io(&path, error))?;
        }
        Ok(())
    }
}
