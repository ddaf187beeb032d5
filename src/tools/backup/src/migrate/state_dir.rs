//! The state of a move that is kept between commands, in a separate directory.

use std::collections::BTreeSet;
use std::fs::{self, File, TryLockError};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use braid_world::durable;
use serde::{Deserialize, Serialize};
use tokio::time::{Duration, Instant};

use super::compare::Checkpoint;

const NOTES: &str = "migration.json";
/// Locked while a command is running.
const LOCK: &str = "lock";
/// The file with the revision that the new side has reached. It is written at every step, but not synced.
const REACHED: &str = "reached";
/// Maximum age of the synced notes. After a failure of the machine, a command repeats some of the work.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MoveState {
    /// The number of the move, by which both sides know it.
    pub id: u64,
    /// Id of the old cluster.
    pub from: u64,
    /// Id of the new cluster.
    pub to: u64,
    /// Revision of the snapshot.
    pub base: i64,
    /// The number of changes in it.
    #[serde(default)]
    pub base_changes: Option<u64>,
    /// The revision at which the cut-over compacts the new side, according to the snapshot; 0 if there is none.
    pub compacted: i64,
    /// The new side has everything up to this revision.
    pub revision: i64,
    /// The new side's newest revision when it started to accept writes; 0 if it never did.
    pub opened: i64,
    /// The number of changes of users and roles on the new side at that time.
    #[serde(default)]
    pub users: Option<u64>,
    /// The same on the old side when the new one began to receive its users.
    #[serde(default)]
    pub old_users: Option<u64>,
    /// The client addresses of the new side's servers.
    #[serde(default)]
    pub servers: BTreeSet<String>,
    /// The password for the old side while it is kept in sync with the new one.
    pub password: String,
    /// Something else has written to the old side while it was kept in sync.
    #[serde(default)]
    pub has_diverged: bool,
    /// Set by an undo if clients may have seen revisions that the old side does not have.
    #[serde(default)]
    pub seen: Option<ClosedRevisions>,
    /// How far an interrupted cut-over has compared both sides.
    #[serde(default)]
    pub compared: Option<Checkpoint>,
    pub stage: MigrationStage,
}

/// The newest revisions of both sides while both were closed.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct ClosedRevisions {
    /// That of the old side.
    pub old: i64,
    /// That of the new side, or an estimate if it is gone.
    pub new: i64,
    /// Whether the new side may have changes that the old one lacks.
    pub is_lost: bool,
}

impl MoveState {
    /// Whether the old side may be locked with [`Self::password`].
    pub fn has_gate(&self) -> bool {
        matches!(self.stage, MigrationStage::Returning | MigrationStage::Reopening)
    }

    /// Whether users and roles of the old side, which have changed `now` times, are others than an interrupted command began to copy.
    pub fn has_outdated_users(&self, now: Option<u64>) -> bool {
        self.stage == MigrationStage::Granting && self.old_users.is_some() && self.old_users != now
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MigrationStage {
    /// The snapshot is saved. The new side may be fenced, but has received nothing.
    Begun,
    /// The new side is receiving changes.
    Following,
    /// The old side may be fenced.
    Moving,
    /// The old side is fenced, and the new one is receiving its leases and users.
    Granting,
    /// The new side may accept writes.
    Opening,
    /// Clients use the new side.
    Moved,
    /// Clients use the new side, and the old one is kept in sync.
    Returning,
    /// The old side, which was kept in sync, may accept writes again.
    Reopening,
    /// The old side, which is as it was at the cut-over, may accept writes again.
    Undoing,
    /// Clients use the old side again, and the new one can no longer be used.
    Undone,
}

/// An open directory. No other command can use it in the meantime.
pub struct MigrationDir {
    dir: PathBuf,
    state: Option<MoveState>,
    written: Instant,
    reached: File,
    _lock: File,
}

impl MigrationDir {
    /// Opens the directory, and creates it if it is missing.
    pub fn open(dir: &Path) -> Result<Self> {
        let failed = || format!("cannot use {}", dir.display());
        // A snapshot contains all data in plain text.
        durable::create_private_dir(dir).with_context(failed)?;
        let lock = File::options().create(true).append(true).open(dir.join(LOCK)).with_context(failed)?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                bail!("{} is in use by another braid migrate: stop that first (Ctrl-C); nothing is lost", dir.display())
            }
            Err(TryLockError::Error(error)) => return Err(error).with_context(failed),
        }
        let state = match fs::read(dir.join(NOTES)) {
            Ok(text) => Some(serde_json::from_slice::<MoveState>(&text).with_context(|| format!("{NOTES} is damaged"))),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
            Err(error) => Some(Err(error.into())),
        };
        let mut state = state.transpose().with_context(failed)?;
        let reached = File::options().read(true).write(true).create(true).truncate(false).open(dir.join(REACHED));
        let reached = reached.with_context(failed)?;
        if let Some(state) = &mut state {
            let mut bytes = [0; 24];
            // The file may be new.
            let read = reached.read_exact_at(&mut bytes, 0).is_ok();
            state.revision =
                state.revision.max(read.then(|| revision_in(bytes, state.id)).flatten().unwrap_or_default());
        }
        Ok(Self { dir: dir.to_owned(), state, written: Instant::now(), reached, _lock: lock })
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// The saved state; `None` if no move has started.
    pub fn begun(&self) -> Option<&MoveState> {
        self.state.as_ref()
    }

    /// The saved state.
    ///
    /// # Errors
    /// No move has started.
    pub fn state(&self) -> Result<&MoveState> {
        let nothing =
            || format!("{} does not contain a migration: start one with braid migrate follow", self.dir.display());
        self.state.as_ref().with_context(nothing)
    }

    pub fn set_state(&mut self, state: MoveState) -> Result<()> {
        self.state = Some(state);
        self.write()
    }

    pub fn is_at(&mut self, stage: MigrationStage) -> Result<()> {
        let state = MoveState { stage, ..self.state()?.clone() };
        self.set_state(state)
    }

    pub fn set_compared(&mut self, compared: Option<Checkpoint>) -> Result<()> {
        self.set_state(MoveState { compared, ..self.state()?.clone() })
    }

    /// Records the revision up to which the new side has everything. Synced only from time to time.
    pub fn reached(&mut self, revision: i64) -> Result<()> {
        if let Some(state) = self.state.as_mut().filter(|state| state.revision < revision) {
            state.revision = revision;
            let written = self.reached.write_all_at(&bytes_of(revision, state.id), 0);
            written.with_context(|| format!("cannot write {}", self.dir.join(REACHED).display()))?;
        }
        if self.written.elapsed() < SYNC_INTERVAL { Ok(()) } else { self.write() }
    }

    /// Writes the notes to disk atomically.
    pub fn write(&mut self) -> Result<()> {
        let Some(state) = &self.state else { return Ok(()) };
        let written = durable::replace(&self.dir, NOTES, "migration.next", &serde_json::to_vec_pretty(state)?);
        written.with_context(|| format!("cannot write {}", self.path(NOTES).display()))?;
        self.written = Instant::now();
        Ok(())
    }
}

/// The contents of [`REACHED`]: the number of the move, the revision, and both combined as a check.
fn bytes_of(revision: i64, id: u64) -> [u8; 24] {
    let mut bytes = [0; 24];
    for (place, number) in bytes.chunks_exact_mut(8).zip([id, revision as u64, !id ^ revision as u64]) {
        place.copy_from_slice(&number.to_le_bytes());
    }
    bytes
}

/// The revision, if this is complete and belongs to move `id`.
fn revision_in(bytes: [u8; 24], id: u64) -> Option<i64> {
    let revision = i64::from_le_bytes(std::array::from_fn(|at| bytes[8 + at]));
    (bytes == bytes_of(revision, id)).then_some(revision)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state() -> MoveState {
        MoveState {
            id: u64::MAX,
            from: 1,
            to: 2,
            base: 10,
            base_changes: None,
            compacted: 3,
            revision: 10,
            opened: 0,
            users: None,
            old_users: None,
            servers: BTreeSet::new(),
            password: String::new(),
            has_diverged: false,
            seen: None,
            compared: None,
            stage: MigrationStage::Following,
        }
    }

    #[test]
    fn what_the_new_side_has_is_known_after_a_kill() {
        let dir = tempfile::tempdir().expect("a folder");
        let mut state_dir = MigrationDir::open(dir.path()).expect("a new one");
        state_dir.set_state(state()).expect("it is written");
        for revision in [11, 12, 11] {
            state_dir.reached(revision).expect("it is noted");
        }
        // Nothing more is written, like after a kill.
        drop(state_dir);
        let mut state_dir = MigrationDir::open(dir.path()).expect("it is free");
        assert_eq!(state_dir.state().expect("notes").revision, 12);
        state_dir.set_state(MoveState { id: 7, ..state() }).expect("it is written");
        drop(state_dir);
        let state_dir = MigrationDir::open(dir.path()).expect("it is free");
        assert_eq!(state_dir.state().expect("notes").revision, 10, "that was another move");
    }

    #[test]
    fn users_that_have_changed_after_a_kill_are_not_mixed_with_those_from_before() {
        let killed = MoveState { old_users: Some(4), stage: MigrationStage::Granting, ..state() };
        assert!(killed.has_outdated_users(Some(5)) && !killed.has_outdated_users(Some(4)));
        assert!(
            !MoveState { stage: MigrationStage::Moving, ..killed }.has_outdated_users(Some(5)),
            "none are copied yet"
        );
        assert!(
            !MoveState { stage: MigrationStage::Granting, ..state() }.has_outdated_users(Some(5)),
            "an older version's notes"
        );
    }

    #[test]
    fn notes_are_found_again_and_used_by_one_at_a_time() {
        let dir = tempfile::tempdir().expect("a folder");
        let mut state_dir = MigrationDir::open(dir.path()).expect("a new one");
        assert!(state_dir.state().unwrap_err().to_string().contains("braid migrate follow"));
        state_dir.set_state(state()).expect("it is written");
        state_dir.reached(12).expect("it is noted");
        assert!(MigrationDir::open(dir.path()).err().expect("it is locked").to_string().contains("stop that first"));
        state_dir.is_at(MigrationStage::Moving).expect("it is written");
        drop(state_dir);
        let state = MigrationDir::open(dir.path()).expect("it is free").state().expect("notes").clone();
        assert_eq!((state.id, state.revision, state.stage), (u64::MAX, 12, MigrationStage::Moving));
    }
}
