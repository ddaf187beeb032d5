//! The requests of a file system in one directory that all workers share.
//!
//! A file is an entry beside the directory's key, and an inode with up to `CHUNKS_MAX` chunks at a random place of the key space. Every
//! operation is one transaction. Each write also puts the directory, without comparing it.
//!
//! | Of 100 | Operation | Compares | Then |
//! |--:|---|---|---|
//! | 25 | create | the entry is absent | puts the entry, the inode and a chunk |
//! | 30 | stat | | reads the entry and the inode |
//! | 18 | update | the entry's revision | puts the entry, the inode and a chunk |
//! | 2 | conflict | an outdated revision, which fails | reads the entry |
//! | 5 | rename | the entry's revision, the new name is absent | moves the entry, puts the inode |
//! | 20 | unlink | the entry's revision | deletes the entry, and the inode with its chunks as a range |
//!
//! A worker uses only its own files, so it knows every response in advance, and lists its files at the end. Any difference ends the run.
//! After a failed request the file's state is unknown, and it is no longer used or checked. The remaining files are not deleted.

use std::collections::{BTreeMap, BTreeSet};

use braid_judges::Random;
use braid_proto::etcd::etcdserverpb::request_op::Request;
use braid_proto::etcd::etcdserverpb::response_op::Response;
use braid_proto::etcd::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
use braid_proto::etcd::mvccpb::KeyValue;
use bytes::Bytes;

use super::client::wrong;
use super::create::{ENTRY_BYTES, INODE_BYTES, get, hot_directory, join};
use super::update::has_revision;
use super::{OpKind, WorkerClient, WorkloadDriver, WorkloadError};
use crate::client::header_revision;
use crate::keys::KeyPicker;

/// Further updates overwrite the last chunk.
const CHUNKS_MAX: usize = 4;
/// A chunk lists where the file's data is stored, about as in JuiceFS.
const CHUNK_BYTES: usize = 24;

/// One worker's operations.
pub struct HotDirectory {
    picker: KeyPicker,
    values: Random,
    directory: Bytes,
    /// What this worker's names start with. It has the revision before the run, which keeps them apart from those of earlier runs.
    name_prefix: String,
    names: u64,
    files: Vec<File>,
    /// The entries that a failed request may have changed.
    unknown: BTreeSet<Bytes>,
}

#[derive(Debug, Clone)]
struct File {
    entry: Bytes,
    inode: Bytes,
    /// The mod_revision of both the entry and the inode; 0 before the create.
    revision: i64,
    /// The mod_revision of each chunk.
    chunks: Vec<i64>,
}

/// What a transaction returned.
struct Outcome {
    revision: i64,
    /// The keys that it read or deleted, with their mod_revisions.
    keys: Vec<(Bytes, i64)>,
}

impl HotDirectory {
    pub fn new(mut picker: KeyPicker) -> Self {
        Self {
            values: Random::new(picker.below(u64::MAX), 0),
            directory: hot_directory(picker.space()),
            picker,
            name_prefix: String::new(),
            names: 0,
            files: Vec::new(),
            unknown: BTreeSet::new(),
        }
    }

    async fn create(&mut self, client: &mut WorkerClient) -> Result<OpKind, WorkloadError> {
        let name = self.next_name();
        let (entry, inode) = (join(&self.directory, &name), join(&self.picker.key(), &name));
        self.write(client, File { entry, inode, revision: 0, chunks: Vec::new() }).await?;
        Ok(OpKind::Create)
    }

    /// Creates or updates a file.
    async fn write(&mut self, client: &mut WorkerClient, mut file: File) -> Result<(), WorkloadError> {
        file.chunks.truncate(CHUNKS_MAX - 1);
        let success = vec![
            self.put(file.entry.clone(), ENTRY_BYTES),
            self.put(file.inode.clone(), INODE_BYTES),
            self.put(file.chunk(file.chunks.len()), CHUNK_BYTES),
        ];
        file.revision = self.change(client, &[(&file.entry, file.revision)], success, &[]).await?;
        file.chunks.push(file.revision);
        self.files.push(file);
        Ok(())
    }

    async fn rename(&mut self, client: &mut WorkerClient, file: File) -> Result<OpKind, WorkloadError> {
        let name = self.next_name();
        let entry = join(&self.directory, &name);
        let success = vec![
            delete(file.entry.clone(), Bytes::new()),
            self.put(entry.clone(), ENTRY_BYTES),
            self.put(file.inode.clone(), INODE_BYTES),
        ];
        let compared = [(&file.entry, file.revision), (&entry, 0)];
        let revision = self.change(client, &compared, success, &[(file.entry.clone(), file.revision)]).await?;
        self.files.push(File { entry, revision, ..file });
        Ok(OpKind::Rename)
    }

    async fn unlink(&mut self, client: &mut WorkerClient, file: File) -> Result<OpKind, WorkloadError> {
        // "0" follows the "/" of the chunks' keys.
        let success =
            vec![delete(file.entry.clone(), Bytes::new()), delete(file.inode.clone(), join(&file.inode, "0"))];
        let mut deleted = file.entry_and_inode();
        deleted.extend(file.chunks.iter().enumerate().map(|(number, revision)| (file.chunk(number), *revision)));
        self.change(client, &[(&file.entry, file.revision)], success, &deleted).await?;
        Ok(OpKind::Unlink)
    }

    /// An update that compares an outdated revision.
    async fn conflict(&mut self, client: &mut WorkerClient, file: File) -> Result<OpKind, WorkloadError> {
        self.files.push(file.clone());
        let request = TxnRequest {
            compare: vec![has_revision(&file.entry, file.revision - 1)],
            success: vec![
                self.put(file.entry.clone(), ENTRY_BYTES),
                self.put(file.inode.clone(), INODE_BYTES),
                self.put(self.directory.clone(), INODE_BYTES),
            ],
            failure: vec![read(&file.entry)],
        };
        expect_keys(&send(client, request, false).await?.keys, &[(file.entry, file.revision)])?;
        Ok(OpKind::UpdateConflict)
    }

    async fn stat(&mut self, client: &mut WorkerClient, file: File) -> Result<OpKind, WorkloadError> {
        self.files.push(file.clone());
        let request = TxnRequest { success: vec![read(&file.entry), read(&file.inode)], ..TxnRequest::default() };
        expect_keys(&send(client, request, true).await?.keys, &file.entry_and_inode())?;
        Ok(OpKind::Stat)
    }

    /// Sends a write that compares these entries' revisions, puts the directory too, and must delete exactly `deleted`. Returns its revision.
    async fn change(
        &mut self,
        client: &mut WorkerClient,
        entries: &[(&Bytes, i64)],
        mut success: Vec<RequestOp>,
        deleted: &[(Bytes, i64)],
    ) -> Result<i64, WorkloadError> {
        success.push(self.put(self.directory.clone(), INODE_BYTES));
        let compare = entries.iter().map(|&(entry, revision)| has_revision(entry, revision)).collect();
        let outcome = send(client, TxnRequest { compare, success, failure: Vec::new() }, true).await;
        if outcome.is_err() {
            self.unknown.extend(entries.iter().map(|&(entry, _)| entry.clone()));
        }
        let outcome = outcome?;
        expect_keys(&outcome.keys, deleted)?;
        Ok(outcome.revision)
    }

    fn next_name(&mut self) -> String {
        self.names += 1;
        format!("{}{:06x}", self.name_prefix, self.names)
    }

    fn put(&mut self, key: Bytes, bytes: usize) -> RequestOp {
        op(Request::RequestPut(PutRequest { key, value: self.values.bytes(bytes).into(), ..PutRequest::default() }))
    }
}

impl WorkloadDriver for HotDirectory {
    async fn prepare(&mut self, client: &mut WorkerClient) -> Result<(), WorkloadError> {
        let revision = header_revision(client.kv.range(get(self.directory.clone())).await?.get_ref());
        self.name_prefix = format!("/{revision:08x}{:04x}-", client.number);
        Ok(())
    }

    async fn operation(&mut self, client: &mut WorkerClient) -> Result<OpKind, WorkloadError> {
        let choice = self.picker.below(100);
        if choice < 25 || self.files.is_empty() {
            return self.create(client).await;
        }
        // The operation adds it again, unless it is deleted or in an unknown state.
        let file = self.files.swap_remove(self.picker.below(self.files.len() as u64) as usize);
        match choice {
            25..55 => self.stat(client, file).await,
            55..73 => self.write(client, file).await.map(|()| OpKind::Update),
            73..75 => self.conflict(client, file).await,
            75..80 => self.rename(client, file).await,
            _ => self.unlink(client, file).await,
        }
    }

    async fn finish(&mut self, client: &mut WorkerClient) -> Result<(), WorkloadError> {
        let start = join(&self.directory, &self.name_prefix);
        let list = RangeRequest { range_end: join(&start, "~"), keys_only: true, ..get(start) };
        let mut listed = revisions(client.kv.range(list).await?.into_inner().kvs);
        listed.retain(|(entry, _)| !self.unknown.contains(entry));
        let files: BTreeMap<Bytes, i64> = self.files.iter().map(|file| (file.entry.clone(), file.revision)).collect();
        expect_keys(&listed, &Vec::from_iter(files))
    }
}

impl File {
    fn chunk(&self, number: usize) -> Bytes {
        join(&self.inode, &format!("/{number}"))
    }

    fn entry_and_inode(&self) -> Vec<(Bytes, i64)> {
        vec![(self.entry.clone(), self.revision), (self.inode.clone(), self.revision)]
    }
}

/// Sends a transaction whose comparisons must have the result `succeeds`.
async fn send(client: &mut WorkerClient, request: TxnRequest, succeeds: bool) -> Result<Outcome, WorkloadError> {
    let compared = request.compare.first().map(|compare| compare.key.clone()).unwrap_or_default();
    let reply = client.txn(request).await?;
    if reply.succeeded != succeeds {
        return Err(wrong(format_args!("WRONG COMPARISON: that of {compared:?} was {}", reply.succeeded)));
    }
    let keys = reply.responses.into_iter().flat_map(|op| match op.response {
        Some(Response::ResponseRange(range)) => revisions(range.kvs),
        Some(Response::ResponseDeleteRange(delete)) => revisions(delete.prev_kvs),
        _ => Vec::new(),
    });
    Ok(Outcome { revision: reply.header.map_or(0, |header| header.revision), keys: keys.collect() })
}

fn revisions(kvs: Vec<KeyValue>) -> Vec<(Bytes, i64)> {
    kvs.into_iter().map(|kv| (kv.key, kv.mod_revision)).collect()
}

fn expect_keys(found: &[(Bytes, i64)], expected: &[(Bytes, i64)]) -> Result<(), WorkloadError> {
    let Some(at) = (0..found.len().max(expected.len())).find(|&at| found.get(at) != expected.get(at)) else {
        return Ok(());
    };
    Err(wrong(format_args!(
        "WRONG FILE: expected the key and revision {:?}, got {:?}",
        expected.get(at),
        found.get(at)
    )))
}

fn op(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

fn read(key: &Bytes) -> RequestOp {
    op(Request::RequestRange(get(key.clone())))
}

fn delete(key: Bytes, range_end: Bytes) -> RequestOp {
    op(Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, prev_kv: true }))
}
