//! The state of a move that is kept between commands, in a separate directory.

use std::collections::BTreeSet;
use std::fs::{self, File, TryLockError};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use braid_control::pb::RestorePart;
use braid_world::durable;
use prost::Message as _;
use serde::{Deserialize, Serialize};
use tokio::time::{Duration, Instant};

use super::compare::Checkpoint;
use super::users::UsersVersion;

const NOTES: &str = "migration.json";
/// Locked while a command is running.
const LOCK: &str = "lock";
/// The file with the revision that the new side has reached. It is written at every step, but not synced.
const REACHED: &str = "reached";
/// Maximum age of the synced notes. After a failure of the machine, a command repeats some of the work.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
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
    pub base_changes: Option<u64>,
    /// The revision at which the cut-over compacts the new side, according to the snapshot; 0 if there is none.
    pub compacted: i64,
    /// The new side has everything up to this revision.
    pub revision: i64,
    /// A revision of the new side before all writes of clients; 0 if it never accepted any.
    pub opened: i64,
    /// The number of changes of users and roles on the new side at that time.
    pub users: Option<u64>,
    /// The version of the old side's users and roles that are saved in the directory.
    pub saved_users: Option<UsersVersion>,
    /// The old side has required a login since its users were saved.
    pub has_required_login: bool,
    /// A take-over gives the new side a user root with [`Self::password`], because the old side's users are not known.
    pub has_substitute_root: bool,
    /// The client addresses of the new side's servers.
    pub servers: BTreeSet<String>,
    /// The password for the old side while it is locked.
    pub password: String,
    /// Only calls with this secret can fill, read or open the new side while it is closed.
    pub secret: String,
    /// Set while the old side may be locked.
    #[serde(default)]
    pub is_locked: bool,
    /// The old side would serve clients or renew their leases, so it must not run while the new side is open.
    #[serde(default)]
    pub needs_stop: bool,
    /// The [own addresses](super::old_members) of the old side's members. Empty unless every member has one.
    #[serde(default)]
    pub old_addresses: BTreeSet<String>,
    /// The old side can no longer be kept in sync: something else has written to it, or the new side's revision has jumped.
    pub has_diverged: bool,
    /// Set by an undo if clients may have seen revisions that the old side does not have.
    pub seen: Option<ClosedRevisions>,
    /// How far an interrupted cut-over has compared both sides.
    pub compared: Option<Checkpoint>,
    pub stage: MigrationStage,
}

impl MoveState {
    /// Whether a cut-over has saved all that the old side had. A take-over of a lost old side neither locks it nor waits for it.
    pub fn has_closed_old(&self) -> bool {
        self.is_locked || self.needs_stop
    }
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

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MigrationStage {
    /// The snapshot is saved. The new side may be closed, but has received nothing.
    #[default]
    Begun,
    /// The new side is receiving changes.
    Following,
    /// The old side may be fenced.
    Moving,
    /// The old side is fenced, and all that it has is saved. It is being locked or stopped. The new side could still continue to follow.
    Closing,
    /// The old side is locked, stopped or lost. The new side is receiving its leases and users.
    Granting,
    /// The new side may accept writes.
    Opening,
    /// Clients use the new side.
    Moved,
    /// Clients use the new side, and the old one is kept in sync.
    Returning,
    /// The new side rejects writes for good, but may still serve reads and renew leases.
    Leaving,
    /// The old side may accept writes again.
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
            Ok(text) => Some(parse(&text)),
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

    /// Writes the file `name` to disk atomically.
    pub fn save(&self, name: &str, part: &RestorePart) -> Result<()> {
        let written = durable::replace(&self.dir, name, "part.next", &part.encode_to_vec());
        written.with_context(|| format!("cannot write {}", self.path(name).display()))
    }

    /// Reads a file of [`Self::save`].
    pub fn load(&self, name: &str) -> Result<RestorePart> {
        let failed = || format!("cannot read {}", self.path(name).display());
        RestorePart::decode(&fs::read(self.path(name)).with_context(failed)?[..]).with_context(failed)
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

fn parse(text: &[u8]) -> Result<MoveState> {
    let damaged = || format!("{NOTES} is damaged");
    let fields: serde_json::Value = serde_json::from_slice(text).with_context(damaged)?;
    ensure!(
        fields["stage"].is_null() || fields["secret"].is_string(),
        "this migration was begun by braid 0.6.0 or earlier: end it with that release or with 0.7.0, and use an empty \
         directory for a new migration"
    );
    // Release 0.7.0 recorded its lock as an object, and also locked an etcd that had users.
    ensure!(
        fields["lock"]["had_users"] != true,
        "braid 0.7.0 has changed etcd's users for this migration, and only that release can restore them: keep this \
         directory, and run braid migrate cut-over or undo with 0.7.0. Stop etcd as soon as the cut-over is complete"
    );
    let state = MoveState::deserialize(&fields).with_context(damaged)?;
    Ok(MoveState { is_locked: state.is_locked || fields["lock"].is_object(), ..state })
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
        MoveState { id: u64::MAX, base: 10, revision: 10, stage: MigrationStage::Following, ..MoveState::default() }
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
    fn notes_without_a_secret_are_refused_as_too_old() {
        let error = |text: &str| parse(text.as_bytes()).expect_err("it is refused").to_string();
        for text in [r#"{"id": 7, "stage": "reopening"}"#, r#"{"id": 7, "secret": null, "stage": "moved"}"#] {
            assert!(error(text).contains("begun by braid 0.6.0 or earlier"), "{text}");
        }
        for text in ["{", "{}", "[]", r#"{"secret": "s", "stage": "moved"}"#] {
            assert_eq!(error(text), "migration.json is damaged");
        }
    }

    #[test]
    fn a_lock_of_release_0_7_is_taken_over_unless_it_has_changed_users() {
        let with = |lock: &str| {
            let text = format!(
                r#"{{"id": 7, "from": 1, "to": 2, "base": 4, "base_changes": 3, "compacted": 0, "revision": 4, "opened": 4,
                "users": 1, "saved_users": null, "has_required_login": false, "has_substitute_root": false, "servers": [],
                "password": "p", "secret": "s", "lock": {lock}, "has_diverged": false, "seen": null, "compared": null,
                "stage": "moved"}}"#
            );
            parse(text.as_bytes())
        };
        assert!(!with("null").expect("it is read").is_locked);
        assert!(with(r#"{"user": "root", "had_users": false}"#).expect("it is read").is_locked);
        let refusal = with(r#"{"user": "braid-migrate-7", "had_users": true}"#).expect_err("it is refused");
        assert!(refusal.to_string().contains("undo with 0.7.0"), "{refusal}");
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
