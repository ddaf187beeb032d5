//! What a member's directory records about itself: its random token, the directories of the other founders of the group, and whether it
//! replaced another directory.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use braid_common::file_checksum;
use braid_proto::pb::{MemberDirId, MemberResponse, StoredMember};
use braid_world::durable;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::time::Instant;

/// The file with the [`StoredMember`].
const FILE: &str = "MEMBER";
const TEMPORARY_FILE: &str = "MEMBER.tmp";
const DAMAGE_ADVICE: &str =
    "delete it if this is the only placement member, and otherwise start with an empty data directory";

/// A member's directory. Methods that change it block on the disk, and the change is durable when they return.
pub struct MemberDir {
    dir: PathBuf,
    member: u64,
    stored: Mutex<StoredMember>,
    opened: Instant,
    /// This member has heard of the group, but does not take part in it yet.
    heard: AtomicBool,
}

impl MemberDir {
    /// Reads the record of `member`'s directory, or creates it with the token `drawn`.
    ///
    /// # Errors
    /// The record cannot be read or written, or is damaged.
    pub fn open(dir: &Path, member: u64, drawn: u64) -> io::Result<Self> {
        durable::create_dir(dir)?;
        let stored = match fs::read(dir.join(FILE)) {
            Ok(bytes) => {
                let stored = parse(&bytes)
                    .map_err(|error| io::Error::other(format!("it is damaged ({error}); {DAMAGE_ADVICE}")))?;
                // Releases up to 0.6 write no checksum.
                if bytes == stored.encode_to_vec() {
                    write(dir, &stored)?;
                }
                stored
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let new = StoredMember { token: drawn, ..Default::default() };
                write(dir, &new)?;
                new
            }
            Err(error) => return Err(error),
        };
        Ok(Self {
            dir: dir.to_owned(),
            member,
            stored: Mutex::new(stored),
            opened: Instant::now(),
            heard: AtomicBool::default(),
        })
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn own(&self) -> MemberDirId {
        MemberDirId { member_id: self.member, token: self.stored.lock().token }
    }

    /// What other members are told, except for the peer.
    pub fn status(&self) -> MemberResponse {
        let StoredMember { token, company, young, used, returned, .. } = self.stored.lock().clone();
        let knows_group = used || young || returned || self.heard.load(Ordering::Acquire);
        let young_seconds = if young { self.opened.elapsed().as_secs().clamp(1, u32::MAX.into()) as u32 } else { 0 };
        MemberResponse { member_id: self.member, token, company, young_seconds, knows_group, ..Default::default() }
    }

    /// Another member knows the group, or the process does. From now on this one reports that, too.
    pub fn hears_of_group(&self) {
        self.heard.store(true, Ordering::Release);
    }

    /// Records the directories of the other founders, before the group is created.
    ///
    /// # Errors
    /// The record cannot be written; then nothing has changed.
    pub fn save_founders(&self, company: Vec<MemberDirId>) -> io::Result<()> {
        self.change(|stored| stored.company = company)
    }

    /// Records that the directory has a peer. Must be called before the peer sends anything.
    ///
    /// # Errors
    /// See [`Self::save_founders`].
    pub fn mark_used(&self) -> io::Result<()> {
        self.change(|stored| stored.used = true)
    }

    /// Records that the host has no peer in this directory. If it had one, its data is lost, or the group continues without it. Then this
    /// counts as a different directory, with the token `drawn`.
    ///
    /// # Errors
    /// See [`Self::save_founders`].
    pub fn has_no_peer(&self, drawn: u64) -> io::Result<()> {
        self.change(|stored| {
            if stored.used {
                // A directory that was on probation stays on probation.
                *stored = StoredMember { token: drawn, returned: !stored.young, ..Default::default() };
            }
        })
    }

    /// Records that the member was added to a running cluster and never had another directory. So this one replaces no directory that could
    /// come back.
    ///
    /// # Errors
    /// See [`Self::save_founders`].
    pub fn is_first(&self) -> io::Result<()> {
        self.change(|stored| stored.returned = true)
    }

    /// The member is about to rejoin the group. If this directory never had a peer, it replaces one that may come back, so it is on
    /// probation.
    ///
    /// # Errors
    /// See [`Self::save_founders`].
    pub fn mark_replacement(&self) -> io::Result<()> {
        self.change(|stored| stored.young |= !stored.used && !stored.returned)
    }

    fn change(&self, change: impl FnOnce(&mut StoredMember)) -> io::Result<()> {
        let mut stored = self.stored.lock();
        let mut new = stored.clone();
        change(&mut new);
        if new != *stored {
            write(&self.dir, &new)?;
            *stored = new;
        }
        Ok(())
    }
}

fn parse(file: &[u8]) -> io::Result<StoredMember> {
    match file_checksum::verify_message(file)? {
        // Every record has a token.
        [] => Err(io::Error::other("it is empty")),
        message => StoredMember::decode(message).map_err(io::Error::other),
    }
}

fn write(dir: &Path, stored: &StoredMember) -> io::Result<()> {
    durable::replace(dir, FILE, TEMPORARY_FILE, &file_checksum::seal_message(&stored.encode_to_vec()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(dir: &Path, drawn: u64) -> MemberDir {
        MemberDir::open(dir, 1, drawn).expect("opened")
    }

    #[test]
    fn a_folder_keeps_its_token_and_its_company() {
        let dir = tempfile::tempdir().expect("a folder");
        let company = vec![MemberDirId { member_id: 2, token: 22 }];
        let first = open(dir.path(), 11);
        assert_eq!(first.own(), MemberDirId { member_id: 1, token: 11 });
        first.save_founders(company.clone()).expect("written");
        let again = open(dir.path(), 12);
        again.has_no_peer(13).expect("nothing to write");
        assert_eq!(again.status(), MemberResponse { member_id: 1, token: 11, company, ..Default::default() });
        fs::write(dir.path().join(FILE), b"\xff\xff\xff").expect("written");
        assert!(MemberDir::open(dir.path(), 1, 14).is_err());
    }

    #[test]
    fn a_record_of_an_older_release_opens_and_a_damaged_one_does_not() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join(FILE);
        fs::write(&path, StoredMember { token: 11, ..Default::default() }.encode_to_vec()).expect("written");
        open(dir.path(), 12).mark_used().expect("written");
        let mut bytes = fs::read(&path).expect("it exists");
        assert_eq!(StoredMember::decode(&bytes[..]).expect("the checksum is an unknown field").token, 11);
        *bytes.last_mut().expect("it is not empty") ^= 1;
        for damaged in [bytes, Vec::new()] {
            fs::write(&path, damaged).expect("written");
            assert!(MemberDir::open(dir.path(), 1, 14).is_err_and(|error| error.to_string().contains("is damaged")));
        }
    }

    #[test]
    fn a_folder_whose_peer_is_lost_is_another_one() {
        let dir = tempfile::tempdir().expect("a folder");
        let first = open(dir.path(), 11);
        first.save_founders(vec![MemberDirId { member_id: 2, token: 22 }]).expect("written");
        first.mark_used().expect("written");
        let again = open(dir.path(), 12);
        assert_eq!(again.own().token, 11, "the token stays until it is known that there is no peer");
        again.has_no_peer(12).expect("written");
        assert_eq!(
            open(dir.path(), 13).status(),
            MemberResponse { member_id: 1, token: 12, knows_group: true, ..Default::default() }
        );
    }

    #[test]
    fn a_new_folder_that_takes_a_place_is_young_and_one_that_returns_is_not() {
        let dir = tempfile::tempdir().expect("a folder");
        let young = |member_dir: &MemberDir| member_dir.status().young_seconds > 0;
        let first = open(dir.path(), 11);
        assert!(!young(&first) && !first.status().knows_group, "it may create the group");
        first.mark_replacement().expect("written");
        first.mark_used().expect("written");
        let again = open(dir.path(), 12);
        assert!(young(&again));
        again.has_no_peer(13).expect("written");
        again.mark_replacement().expect("written");
        assert!(young(&again), "still the same folder");
        assert!(again.status().knows_group, "whatever happened to its peer");

        let dir = tempfile::tempdir().expect("a folder");
        let old = open(dir.path(), 21);
        old.mark_used().expect("written");
        old.has_no_peer(22).expect("written");
        old.mark_replacement().expect("written");
        assert!(!young(&old));
    }
}
