//! Writes a snapshot sequentially: the buckets as in etcd, followed by their hash.
//!
//! etcd's newest revision is that of its last row. If no transaction has the newest revision, or it is a delete that was removed by
//! compaction, a delete of the empty key takes its place. No client can put, read or watch that key.

use std::collections::BTreeMap;
use std::io::{self, BufWriter, Write};

use braid_auth::AuthStore;
use braid_bolt::{BoltWriter, Layout};
use braid_proto::etcd::authpb::{Role, User, UserAddOptions};
use prost::Message;
use ring::digest;

use super::schema::{self, Lease, RevisionKey};
use super::spool::Spooled;

/// The most bytes in one write to the output.
const WRITE_BYTES: usize = 128 << 10;

/// What a file contains in addition to the keys.
#[derive(Default)]
pub struct SnapshotFileMetadata {
    /// The newest revision.
    pub revision: i64,
    /// The newest compacted revision; 0 if there is none.
    pub compacted: i64,
    /// The seconds of each lease, in the order of etcd's bucket.
    pub leases: BTreeMap<u64, i64>,
    pub users: AuthStore,
    /// The server that makes the backup, which becomes the only member.
    pub member: u64,
}

struct HashingWriter<W> {
    out: W,
    hash: digest::Context,
}

impl<W: Write> Write for HashingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.out.write(&bytes[..bytes.len().min(WRITE_BYTES)])?;
        self.hash.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

impl SnapshotFileMetadata {
    /// Writes the whole file to the output that `open` returns. `open` gets the size without the hash, which is a write of its own.
    ///
    /// # Errors
    /// The spool cannot be read, or the output has failed.
    pub fn write<W: Write>(&self, mut spooled: Spooled, open: impl FnOnce(u64) -> W) -> io::Result<()> {
        let layout = self.write_database(&mut io::sink(), Layout::default(), &mut spooled, false)?;
        let hashing = HashingWriter { out: open(layout.bytes()), hash: digest::Context::new(&digest::SHA256) };
        let mut out = BufWriter::with_capacity(WRITE_BYTES, hashing);
        self.write_database(&mut out, layout, &mut spooled, true)?;
        let HashingWriter { mut out, hash } = out.into_inner().map_err(io::IntoInnerError::into_error)?;
        out.write_all(hash.finish().as_ref())
    }

    /// Without `bodies`, only the lengths are correct.
    fn write_database(
        &self,
        out: &mut dyn Write,
        layout: Layout,
        spooled: &mut Spooled,
        bodies: bool,
    ) -> io::Result<Layout> {
        let mut file = BoltWriter::begin(out, layout)?;
        file.bucket(schema::KEY)?;
        self.write_keys(&mut file, spooled, bodies)?;
        file.bucket(schema::LEASE)?;
        for (&id, &ttl) in &self.leases {
            file.put(&id.to_be_bytes(), &Lease { id: id as i64, ttl, remaining: 0 }.encode_to_vec())?;
        }
        self.write_users(&mut file)?;
        file.bucket(schema::META)?;
        file.put(b"confState", format!(r#"{{"voters":[{}],"auto_leave":false}}"#, self.member).as_bytes())?;
        file.put(b"consistent_index", &1_u64.to_be_bytes())?;
        if self.compacted > 0 {
            let compacted = RevisionKey::whole(self.compacted).encode();
            file.put(schema::FINISHED, &compacted)?;
            file.put(schema::SCHEDULED, &compacted)?;
        }
        file.put(b"term", &1_u64.to_be_bytes())?;
        for bucket in schema::MEMBERS {
            file.bucket(bucket)?;
        }
        file.finish()
    }

    fn write_keys<W: Write>(&self, file: &mut BoltWriter<W>, spooled: &mut Spooled, bodies: bool) -> io::Result<()> {
        let (mut key, mut last) = (Vec::new(), 0);
        spooled.for_each(bodies, |head, body| {
            if head.is_shown_from(self.compacted) {
                head.place.encode_into(&mut key);
                file.put(&key, body)?;
                last = head.place.revision;
            }
            Ok(())
        })?;
        if last < self.revision {
            file.put(&RevisionKey { deleted: true, ..RevisionKey::whole(self.revision) }.encode(), b"")?;
        }
        Ok(())
    }

    fn write_users<W: Write>(&self, file: &mut BoltWriter<W>) -> io::Result<()> {
        file.bucket(schema::AUTH)?;
        file.put(schema::ENABLED, &[self.users.is_enabled().into()])?;
        file.put(schema::AUTH_REVISION, &self.users.revision().to_be_bytes())?;
        file.bucket(schema::USERS)?;
        for name in self.users.user_names() {
            let Some(user) = self.users.user(&name) else { continue };
            let user = User {
                name: name.clone().into(),
                password: user.password.clone(),
                roles: user.roles.clone(),
                options: Some(UserAddOptions { no_password: user.no_password }),
            };
            file.put(name.as_bytes(), &user.encode_to_vec())?;
        }
        file.bucket(schema::ROLES)?;
        for name in self.users.role_names() {
            // The root role has all rights because of its name.
            let key_permission =
                if name == braid_auth::ROOT { Vec::new() } else { self.users.permissions(&name).unwrap_or_default() };
            file.put(name.as_bytes(), &Role { name: name.clone().into(), key_permission }.encode_to_vec())?;
        }
        Ok(())
    }
}
