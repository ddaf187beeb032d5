//! Writes the file while it is being sent: the buckets as in etcd, followed by their hash.
//!
//! etcd's newest revision is that of its last row. If no transaction has the newest revision, or it is a delete that was removed by
//! compaction, a delete of the empty key takes its place. No client can put, read or watch that key.

use std::collections::BTreeMap;
use std::io::{self, BufWriter, Write};

use braid_auth::AuthStore;
use braid_bolt::{BoltWriter, Layout};
use braid_proto::etcd::authpb::{Role, User, UserAddOptions};
use braid_proto::etcd::etcdserverpb::{ResponseHeader, SnapshotResponse};
use braid_snapshot::schema::{self, Lease, RevisionKey};
use braid_snapshot::spool::Spooled;
use bytes::Bytes;
use prost::Message;
use ring::digest;
use tokio::sync::mpsc;
use tonic::Status;

/// Bytes of the file in one message.
const ANSWER: usize = 128 << 10;

/// What a file contains in addition to the keys.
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

type Sender = mpsc::Sender<Result<SnapshotResponse, Status>>;

/// Sends the whole file. Blocks while the client is slow.
///
/// # Errors
/// The spool cannot be read, or the client has disconnected.
pub fn send(
    contents: SnapshotFileMetadata,
    mut spooled: Spooled,
    header: Option<ResponseHeader>,
    answers: &Sender,
) -> io::Result<()> {
    let layout = contents.write(&mut io::sink(), Layout::default(), &mut spooled, false)?;
    let hash = digest::Context::new(&digest::SHA256);
    let sent = FileStream { responses: answers, header, hash, left: layout.bytes() };
    let mut out = BufWriter::with_capacity(ANSWER, sent);
    contents.write(&mut out, layout, &mut spooled, true)?;
    let mut sent = out.into_inner().map_err(io::IntoInnerError::into_error)?;
    let hash = Bytes::copy_from_slice(sent.hash.clone().finish().as_ref());
    sent.answer(hash)
}

struct FileStream<'a> {
    responses: &'a Sender,
    header: Option<ResponseHeader>,
    hash: digest::Context,
    /// Remaining bytes of the file.
    left: u64,
}

impl FileStream<'_> {
    fn answer(&mut self, blob: Bytes) -> io::Result<()> {
        let response = SnapshotResponse {
            header: self.header,
            remaining_bytes: self.left,
            blob,
            // Files have contained a version since etcd 3.6. Without one they count as 3.5, which every later etcd accepts.
            version: String::new(),
        };
        self.responses.blocking_send(Ok(response)).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

impl Write for FileStream<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let piece = &bytes[..bytes.len().min(ANSWER)];
        self.hash.update(piece);
        self.left -= piece.len() as u64;
        self.answer(Bytes::copy_from_slice(piece))?;
        Ok(piece.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl SnapshotFileMetadata {
    /// Writes the file. Without `bodies`, only the lengths are correct.
    fn write(&self, out: &mut dyn Write, layout: Layout, spooled: &mut Spooled, bodies: bool) -> io::Result<Layout> {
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
            let key_permission = if name == braid_auth::ROOT { Vec::new() } else { permissions(&self.users, &name) };
            file.put(name.as_bytes(), &Role { name: name.clone().into(), key_permission }.encode_to_vec())?;
        }
        Ok(())
    }
}

fn permissions(users: &AuthStore, role: &str) -> Vec<braid_proto::etcd::authpb::Permission> {
    users.permissions(role).unwrap_or_default()
}
