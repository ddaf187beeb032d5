//! The file in which a member or a store keeps the credential of peer ports, while one is required (docs/decisions/tls-and-credential.md).
//!
//! Its first line is the credential, so that it can serve as a `--peer-credential-file`. The second one has the generation and the version
//! of users from which it was taken, and the third one a checksum.

use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use anyhow::{Context as _, Result};
use braid_common::file_checksum;
use braid_common::peer_credential::{self, CredentialTracker};
use braid_proto::pb::PeerAccess;
use braid_world::{durable, world};
use tokio::task::JoinSet;

use super::DataDir;
use super::write_retry::WriteRetry;

pub const FILE: &str = "peer-credential";
const TEMPORARY_FILE: &str = "peer-credential.new";

/// What `data_dir` has saved. A directory without an identity has saved nothing.
pub fn load(data_dir: &DataDir) -> Result<PeerAccess> {
    if data_dir.identity().is_none() { Ok(PeerAccess::default()) } else { read(data_dir.path()) }
}

/// The same for a directory that has an identity, and need not be open.
pub(crate) fn read(data_dir: &Path) -> Result<PeerAccess> {
    let path = data_dir.join(FILE);
    let read = match fs::read_to_string(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(PeerAccess::default()),
        read => read.and_then(|text| parse(&text).ok_or_else(|| io::Error::other("it is damaged"))),
    };
    read.with_context(|| format!("cannot read {}; copy it from another server or store, or delete it", path.display()))
}

/// Saves what `tracker` learns, until the result is dropped. The directory must have its identity.
pub fn follow(data_dir: &DataDir, tracker: &'static CredentialTracker) -> Result<JoinSet<()>> {
    let mut task = JoinSet::new();
    task.spawn(persist(Arc::from(data_dir.path()), load(data_dir)?, tracker));
    Ok(task)
}

fn parse(text: &str) -> Option<PeerAccess> {
    file_checksum::verify_lines(text.lines()).ok()?;
    let (generation, users_version) = text.lines().nth(1)?.split_once(' ')?;
    Some(PeerAccess {
        generation: generation.parse().ok()?,
        users_version: users_version.parse().ok()?,
        is_required: true,
        credential: peer_credential::parse(text)?.to_owned(),
    })
}

/// The credential that belongs in the file; `None`: there should be no file.
fn required(access: &PeerAccess) -> Option<&str> {
    (access.is_required && !access.credential.is_empty()).then_some(&access.credential)
}

async fn persist(data_dir: Arc<Path>, mut saved: PeerAccess, tracker: &'static CredentialTracker) {
    let (mut known, mut retry) = (tracker.subscribe(), WriteRetry::default());
    loop {
        let is_unsaved = |access: &PeerAccess| required(access) != required(&saved);
        let access = known.wait_for(is_unsaved).await.map(|access| access.clone()).expect("the tracker is static");
        let (to, written) = (Arc::clone(&data_dir), access.clone());
        // CRASH: required, but not saved. Safe: the next start asks the members, which call the process back.
        match retry.is_written(FILE, world::off_thread(move || write(&to, &written)).await) {
            true => saved = access,
            false => retry.due().await,
        }
    }
}

fn write(data_dir: &Path, access: &PeerAccess) -> io::Result<()> {
    let Some(credential) = required(access) else {
        return match fs::remove_file(data_dir.join(FILE)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => durable::sync_dir(data_dir),
        };
    };
    // The data directory may have existed before, with wider permissions.
    fs::File::options().create(true).append(true).mode(0o600).open(data_dir.join(TEMPORARY_FILE))?;
    let text = format!("{credential}\n{} {}\n", access.generation, access.users_version);
    let checksum = file_checksum::line_for(text.lines());
    durable::replace(data_dir, FILE, TEMPORARY_FILE, (text + &checksum).as_bytes())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;
    use crate::data_dir::identity::{DataDirRole, IdentityClaim};

    #[test]
    fn only_the_owner_reads_the_file_and_it_exists_only_while_the_credential_is_required() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut data_dir = DataDir::open_without_reserve(dir.path()).expect("it is free");
        data_dir.claim(IdentityClaim::new(DataDirRole::Store, "s1")).expect("it is new");
        let access = PeerAccess { generation: 2, users_version: 7, is_required: true, credential: "ab".repeat(32) };
        let path = dir.path().join(FILE);
        write(dir.path(), &access).expect("written");
        assert_eq!(load(&data_dir).expect("it is whole"), access);
        assert_eq!(peer_credential::read(&path).as_ref(), Ok(&access.credential));
        assert_eq!(fs::metadata(&path).expect("it exists").permissions().mode() & 0o777, 0o600);

        fs::write(&path, fs::read_to_string(&path).expect("it exists").replace("2 7", "2 6")).expect("written");
        load(&data_dir).expect_err("its checksum does not match");
        fs::write(&path, "abab\n2 7\n").expect("written");
        load(&data_dir).expect_err("a damaged file must not open the port");
        write(dir.path(), &PeerAccess { is_required: false, ..access }).expect("removed");
        assert_eq!(load(&data_dir).expect("there is none"), PeerAccess::default());
    }
}
