//! File creates, as a file system sends them to its metadata store.
//!
//! 1. One transaction reads a directory and the new name in it.
//! 2. A second one compares both, and writes both and an inode.
//!
//! The inode is at a random place of the key space, so with many regions nearly every create spans two. Each worker has its own
//! directories, so creates do not conflict. The files are not deleted.
//!
//! In a hot directory, which all workers share, a create is only the second transaction, and compares only the name.

use braid_judges::Random;
use braid_proto::etcd::etcdserverpb::request_op::Request;
use braid_proto::etcd::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest};
use bytes::Bytes;

use super::update::{found, has_revision};
use super::{OpKind, WorkerClient, WorkloadDriver, WorkloadError};
use crate::client::header_revision;
use crate::keys::{KeyPicker, KeySpace};

/// Directories of each worker, spread evenly over the key space.
const DIRECTORIES: u64 = 20;
/// Value sizes, about as in JuiceFS.
pub(super) const ENTRY_BYTES: usize = 9;
pub(super) const INODE_BYTES: usize = 72;

/// One worker's creates.
pub struct Create {
    picker: KeyPicker,
    values: Random,
    /// The revision before the run. It keeps the names apart from those of earlier runs.
    revision: i64,
    files: u64,
    is_hot: bool,
}

impl Create {
    pub fn new(mut picker: KeyPicker) -> Self {
        Self { values: Random::new(picker.below(u64::MAX), 0), picker, revision: 0, files: 0, is_hot: false }
    }

    pub fn in_one_directory(picker: KeyPicker) -> Self {
        Self { is_hot: true, ..Self::new(picker) }
    }
}

impl WorkloadDriver for Create {
    async fn prepare(&mut self, client: &mut WorkerClient) -> Result<(), WorkloadError> {
        self.revision = header_revision(client.kv.range(get(self.picker.own_key())).await?.get_ref());
        Ok(())
    }

    async fn operation(&mut self, client: &mut WorkerClient) -> Result<OpKind, WorkloadError> {
        self.files += 1;
        let name = format!("/{:08x}{:04x}{:06x}", self.revision, client.number, self.files);
        let directory = match self.is_hot {
            true => hot_directory(self.picker.space()),
            false => join(&self.picker.beside(client.number, self.files, DIRECTORIES), "d"),
        };
        let (entry, inode) = (join(&directory, &name), join(&self.picker.key(), &name));
        let op = |request| RequestOp { request: Some(request) };

        let mut compare = vec![has_revision(&entry, 0)];
        if !self.is_hot {
            let gets = [&directory, &entry].map(|key| op(Request::RequestRange(get(key.clone()))));
            let read = client.txn(TxnRequest { success: gets.into(), ..TxnRequest::default() }).await?;
            compare.insert(0, has_revision(&directory, found(&read)?.map_or(0, |kv| kv.mod_revision)));
        }
        let puts = [(entry, ENTRY_BYTES), (inode, INODE_BYTES), (directory, INODE_BYTES)].map(|(key, bytes)| {
            op(Request::RequestPut(PutRequest { key, value: self.values.bytes(bytes).into(), ..PutRequest::default() }))
        });
        let written = client.txn(TxnRequest { compare, success: puts.into(), failure: Vec::new() }).await?;
        match written.succeeded {
            true => Ok(OpKind::Create),
            false => Err(tonic::Status::aborted("a directory changed during a create").into()),
        }
    }
}

/// The key of the directory that all workers share.
pub(super) fn hot_directory(space: &KeySpace) -> Bytes {
    join(&space.key(space.count / 2), "d")
}

pub(super) fn join(key: &[u8], suffix: &str) -> Bytes {
    [key, suffix.as_bytes()].concat().into()
}

pub(super) fn get(key: Bytes) -> RangeRequest {
    RangeRequest { key, ..RangeRequest::default() }
}
