//! `members.toml`: who the members of the cluster are, and where each was reached last. By this a directory keeps its ids
//! when addresses change, and finds members that have not moved yet, or have moved already.
//!
//! Written before `identity.toml` says that the directory belongs to the cluster, and anew whenever a member is found
//! elsewhere.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;

use braid_common::file_checksum;
use braid_host::transport::AddressBook;
use braid_proto::id::ClusterId;
use braid_proto::pb::Domain;
use braid_proto::url::Url;
use braid_world::{durable, world};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::identity::{HexId, IdentityError, one_line, read_text};
use super::write_retry::WriteRetry;
use crate::cluster::known_cluster::{AddressUpdate, KnownCluster, KnownMember};

pub const MEMBERS_FILE: &str = "members.toml";
/// What it is called while it is being written.
pub const TEMPORARY_FILE: &str = "members.toml.tmp";

const HEADER: &str = "# Written by braid: the members of this directory's cluster, and where each was reached last.\n";

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
struct MembersFile {
    cluster_id: HexId,
    token: String,
    #[serde(default)]
    has_changed: bool,
    #[serde(default)]
    is_founded: bool,
    /// See [`AddressUpdate`]. Older versions ignore both keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    updated_address: Option<String>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    replaced_addresses: BTreeSet<String>,
    members: Vec<StoredMember>,
}

#[derive(Serialize, Deserialize)]
struct StoredMember {
    name: String,
    id: HexId,
    url: String,
}

/// What `data_dir` remembers; nothing in a directory that an older braid has made, and in a new one.
pub fn load(data_dir: &Path) -> Result<Option<KnownCluster>, IdentityError> {
    let path = data_dir.join(MEMBERS_FILE);
    let Some(text) = read_text(&path)? else { return Ok(None) };
    parse(&text).map(Some).map_err(|what| IdentityError::DamagedMembers { path, what })
}

fn parse(text: &str) -> Result<KnownCluster, String> {
    file_checksum::verify_lines(text.lines()).map_err(|error| error.to_string())?;
    let stored: MembersFile = toml::from_str(text).map_err(|error| one_line(&error))?;
    let known = |member: StoredMember| -> Result<KnownMember, String> {
        let url: Url = member.url.parse().map_err(|error| format!("{error}"))?;
        Ok(KnownMember { id: member.id.0, name: member.name, url })
    };
    let members = stored.members.into_iter().map(known).collect::<Result<_, _>>()?;
    let (cluster_id, has_changed) = (ClusterId(stored.cluster_id.0), stored.has_changed);
    let update = stored.updated_address.map(|addr| AddressUpdate { addr, replaced: stored.replaced_addresses });
    Ok(KnownCluster {
        cluster_id,
        token: stored.token,
        members,
        has_changed,
        is_first: false,
        is_founded: stored.is_founded,
        update,
    })
}

/// Writes it into `data_dir`, so that after a crash the directory has the old file or the new one.
pub fn write(data_dir: &Path, known_cluster: &KnownCluster) -> io::Result<()> {
    let stored = |known: &KnownMember| StoredMember {
        name: known.name.clone(),
        id: HexId(known.id),
        url: known.url.without_tls().to_string(),
    };
    let members = known_cluster.members.iter().map(stored).collect();
    let (cluster_id, token) = (HexId(known_cluster.cluster_id.0), known_cluster.token.clone());
    let (updated_address, replaced) = known_cluster.update.clone().map(|update| (update.addr, update.replaced)).unzip();
    let stored = MembersFile {
        cluster_id,
        token,
        has_changed: known_cluster.has_changed,
        is_founded: known_cluster.is_founded,
        updated_address,
        replaced_addresses: replaced.unwrap_or_default(),
        members,
    };
    let text = toml::to_string(&stored).map_err(io::Error::other)?;
    durable::replace(
        data_dir,
        MEMBERS_FILE,
        TEMPORARY_FILE,
        file_checksum::seal_text(&format!("{HEADER}{text}")).as_bytes(),
    )
}

/// Writes down who the members are and where `book` has them, each time that changes, for as long as it is polled, and again where
/// that fails. `known_cluster` is what the directory says.
pub async fn persist_changes(
    data_dir: Arc<Path>,
    mut known_cluster: KnownCluster,
    mut rosters: watch::Receiver<KnownCluster>,
    book: AddressBook,
) {
    let (mut changes, mut retry) = (book.changes(), WriteRetry::default());
    loop {
        // Marked as seen before it is read: what comes in between is written again.
        changes.borrow_and_update();
        let mut now = rosters.borrow_and_update().clone();
        for member in &mut now.members {
            if let Some(addr) = book.get(Domain::Placement, member.id) {
                member.url = Url::of_address(addr.to_string());
            }
        }
        if now != known_cluster {
            let (to, what) = (Arc::clone(&data_dir), now.clone());
            let ended = world::off_thread(move || write(&to, &what)).await;
            if retry.is_written(MEMBERS_FILE, ended) {
                known_cluster = now;
            }
        }
        let changed = tokio::select! {
            changed = changes.changed() => changed,
            changed = rosters.changed() => changed,
            () = retry.due() => Ok(()),
        };
        if changed.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn roster() -> KnownCluster {
        let known = |id: u64, name: &str| KnownMember {
            id: u64::MAX - id,
            name: name.to_owned(),
            url: format!("http://10.0.0.{id}:2380").parse().expect("a URL"),
        };
        let members = vec![known(1, "n1"), known(2, "a \"name\"")];
        KnownCluster {
            cluster_id: ClusterId(u64::MAX),
            token: "braid-cluster".to_owned(),
            members,
            has_changed: true,
            is_first: false,
            is_founded: true,
            update: Some(AddressUpdate { addr: "b:1".to_owned(), replaced: ["a:1".to_owned()].into() }),
        }
    }

    #[test]
    fn what_was_written_is_recalled_and_damage_is_named() {
        let data_dir = tempfile::tempdir().expect("a folder");
        assert_eq!(load(data_dir.path()).expect("no file"), None);
        write(data_dir.path(), &roster()).expect("written");
        assert_eq!(load(data_dir.path()).expect("readable"), Some(roster()));
        fs::write(data_dir.path().join(MEMBERS_FILE), "cluster-id = 5").expect("written");
        let error = load(data_dir.path()).expect_err("damaged").to_string();
        assert!(error.contains("members.toml is damaged") && error.lines().count() == 1, "{error}");
    }

    #[test]
    fn no_flipped_bit_changes_the_members() {
        let data_dir = tempfile::tempdir().expect("a directory");
        write(data_dir.path(), &roster()).expect("written");
        let bytes = fs::read(data_dir.path().join(MEMBERS_FILE)).expect("it exists");
        for bit in 0..bytes.len() * 8 {
            let mut damaged = bytes.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            let read = String::from_utf8(damaged).ok().and_then(|text| parse(&text).ok());
            assert!(read.is_none_or(|read| read == roster()), "bit {bit}");
        }
    }

    #[tokio::test]
    async fn a_member_that_is_found_elsewhere_is_written_down() {
        let data_dir = tempfile::tempdir().expect("a folder");
        let (book, rosters) = (AddressBook::default(), watch::Sender::new(roster()));
        let before = KnownCluster { members: Vec::new(), ..roster() };
        let task = tokio::spawn(persist_changes(Arc::from(data_dir.path()), before, rosters.subscribe(), book.clone()));
        book.set(Domain::Placement, u64::MAX - 2, "10.0.0.9:1");
        let recalled = loop {
            tokio::task::yield_now().await;
            let recalled = load(data_dir.path()).expect("readable");
            if let Some(recalled) = recalled.filter(|recalled| recalled.members[1] != roster().members[1]) {
                break recalled;
            }
        };
        assert_eq!(recalled.members[1].url.addr, "10.0.0.9:1");
        assert_eq!(recalled.members[0], roster().members[0]);
        task.abort();
    }

    #[tokio::test(start_paused = true)]
    async fn what_cannot_be_written_is_written_later() {
        let data_dir = tempfile::tempdir().expect("a folder");
        // In the way of the file for a while.
        let obstacle = data_dir.path().join(TEMPORARY_FILE);
        fs::create_dir(&obstacle).expect("made");
        let (book, rosters) = (AddressBook::default(), watch::Sender::new(roster()));
        let before = KnownCluster { members: Vec::new(), ..roster() };
        let task = tokio::spawn(persist_changes(Arc::from(data_dir.path()), before, rosters.subscribe(), book.clone()));
        tokio::time::sleep(std::time::Duration::from_secs(10)).await;
        assert_eq!(load(data_dir.path()).expect("no file"), None);
        fs::remove_dir(&obstacle).expect("removed");
        tokio::time::sleep(std::time::Duration::from_secs(60)).await;
        assert_eq!(load(data_dir.path()).expect("readable"), Some(roster()));
        task.abort();
    }
}
