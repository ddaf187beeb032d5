//! Keeps the cluster version in a data directory's identity up to date. That closes the directory to the previous release, which the
//! version waits for before it rises (docs/decisions/cluster-version.md).

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use braid_common::version_tracker::{VersionState, VersionTracker};
use braid_world::world;
use tokio::task::JoinSet;
use tracing::info;

use super::DataDir;
use super::identity::{DataDirIdentity, IDENTITY_FILE};
use super::write_retry::WriteRetry;

/// The state in a directory's identity, or for its first one. Locked while that file is written, because two tasks write it.
#[derive(Clone, Debug)]
pub(super) struct SavedVersion(Arc<Mutex<VersionState>>);

impl SavedVersion {
    pub(super) fn new(state: VersionState) -> Self {
        Self(Arc::new(Mutex::new(state)))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, VersionState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Raises the state in `data_dir` to `state`. Blocks.
    pub(super) fn raise(&self, data_dir: &Path, state: VersionState) -> io::Result<()> {
        let mut saved = self.lock();
        let state = saved.merged(state);
        if state != *saved
            && let Some(identity) = DataDirIdentity::read(data_dir).map_err(io::Error::other)?
        {
            identity.with_version(state).write(data_dir)?;
            let VersionState { version, min_release } = state;
            info!(cluster_version = %version, %min_release, "saved the cluster version in the data directory");
        }
        *saved = state;
        Ok(())
    }
}

/// Tells `versions` what `data_dir` has saved, and saves higher states until the result is dropped. The directory must have its identity.
pub fn follow(data_dir: &DataDir, versions: &VersionTracker) -> JoinSet<()> {
    let saved = *data_dir.version.lock();
    versions.note_saved(saved);
    let mut task = JoinSet::new();
    task.spawn(persist(Arc::from(data_dir.path()), data_dir.version.clone(), saved, versions.clone()));
    task
}

async fn persist(data_dir: Arc<Path>, file: SavedVersion, mut saved: VersionState, versions: VersionTracker) {
    let mut retry = WriteRetry::default();
    loop {
        let known = versions.wait_for(move |known| *known != saved).await;
        let (file, data_dir) = (file.clone(), Arc::clone(&data_dir));
        // CRASH: saved, but not reported. Safe: the next start reports it.
        if retry.is_written(IDENTITY_FILE, world::off_thread(move || file.raise(&data_dir, known)).await) {
            saved = known;
            versions.note_saved(saved);
        } else {
            retry.due().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use braid_proto::cluster_version::{ClusterVersion, Release};
    use braid_proto::id::StoreId;

    use super::*;
    use crate::data_dir::identity::{DataDirRole, IdentityClaim};

    fn claim() -> IdentityClaim {
        IdentityClaim::new(DataDirRole::Store, "s1")
    }

    fn text(dir: &Path) -> String {
        fs::read_to_string(dir.join(IDENTITY_FILE)).expect("it has an identity")
    }

    fn is_open_from(dir: &Path, release: Release) -> bool {
        text(dir).contains(&format!("min-release = \"{release}\"\n"))
    }

    #[tokio::test]
    async fn a_directory_stays_open_to_the_previous_release_until_the_version_begins_to_rise() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut data_dir = DataDir::open_without_reserve(dir.path()).expect("it is free");
        data_dir.claim(claim()).expect("it is new");
        let versions = VersionTracker::default();
        let following = follow(&data_dir, &versions);
        assert!(is_open_from(dir.path(), Release::PREVIOUS), "{}", text(dir.path()));

        let rising = VersionState { version: ClusterVersion::PREVIOUS, min_release: Release::CURRENT };
        versions.observe(rising);
        while versions.saved_min_release() != Release::CURRENT {
            tokio::task::yield_now().await;
        }
        assert!(is_open_from(dir.path(), Release::CURRENT), "{}", text(dir.path()));
        data_dir.claim(IdentityClaim { store_id: Some(StoreId(4)), ..claim() }).expect("it has no id yet");
        drop((following, data_dir));

        let (data_dir, versions) = (DataDir::open_without_reserve(dir.path()).unwrap(), VersionTracker::default());
        let _following = follow(&data_dir, &versions);
        assert_eq!((versions.known(), versions.saved_min_release()), (rising, Release::CURRENT));
        assert_eq!(data_dir.identity().and_then(DataDirIdentity::store_id), Some(StoreId(4)));
    }

    #[test]
    fn a_new_directory_of_a_current_cluster_is_never_open_to_the_previous_release() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut data_dir = DataDir::open_without_reserve(dir.path()).expect("it is free");
        data_dir.raise_version(VersionState::at(ClusterVersion::CURRENT)).expect("there is nothing to write yet");
        assert!(!dir.path().join(IDENTITY_FILE).exists());
        data_dir.claim(claim()).expect("it is new");
        assert!(is_open_from(dir.path(), Release::CURRENT), "{}", text(dir.path()));
    }

    #[test]
    fn a_directory_that_a_later_release_has_closed_is_left_unchanged() {
        let dir = tempfile::tempdir().expect("a directory");
        let later = "format = 2\nmin-release = \"9.1\"\ncluster-version = \"9.0\"\nunknown = 1\n";
        fs::write(dir.path().join(IDENTITY_FILE), later).expect("written");
        let error = DataDir::open(dir.path()).expect_err("it is closed").to_string();
        assert!(error.contains("start it with braid 9.1 or later"), "{error}");
        assert_eq!((fs::read_dir(dir.path()).unwrap().count(), text(dir.path()).as_str()), (1, later));

        let incomplete = "format = 2\nrole = \"store\"\nname = \"s1\"\n";
        fs::write(dir.path().join(IDENTITY_FILE), incomplete).expect("written");
        let error = DataDir::open(dir.path()).expect_err("its version is lost").to_string();
        assert!(error.contains("is damaged"), "{error}");
    }
}
