//! The requests that JuiceFS sends for each operation. Every answer is checked, and only loading is retried.

use std::cell::Cell;
use std::iter;
use std::time::Instant;

use anyhow::{Context, ensure};
use braid_judges::random::Random;
use braid_proto::etcd::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use braid_proto::etcd::etcdserverpb::request_op::Request;
use braid_proto::etcd::etcdserverpb::response_op::Response;
use braid_proto::etcd::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
use braid_proto::etcd::mvccpb::KeyValue;
use bytes::Bytes;
use futures::future::try_join_all;
use futures::{StreamExt, stream};

use super::key_digest::KeySetDigest;
use super::tree::{
    FILES, FileTree, PREFIX, directory, directory_attributes, entries_key, entry_key, file_attributes, file_entry,
    inode_key,
};
use crate::client::{EndpointAddress, header_revision, prefix_end, range};
use crate::histogram::Latencies;
use crate::progress;
use crate::session::{Puts, RetrySession, SessionPool, SessionRetryPolicy};

/// Puts in a transaction that loads. The servers must allow as many.
pub const LOAD_PUTS: usize = 1_024;
/// Such transactions in flight: enough to keep a region busy, and few enough that keys arrive nearly in order.
const LOADS_AT_ONCE: usize = 8;
/// Keys in a page of JuiceFS's walk.
const PAGE_KEYS: i64 = 1_024;

/// A file system in a cluster, and its clients. Client c does the operations c, c + `clients`, and so on.
pub struct Volume {
    tree: FileTree,
    clients: u64,
    pool: SessionPool,
    requests: Cell<usize>,
    written: KeySetDigest,
}

impl Volume {
    /// Nothing is loaded yet. The tree must have two directories for each client.
    pub fn new(tree: FileTree, clients: u64, endpoints: &[EndpointAddress]) -> Self {
        let pool = SessionPool::new(endpoints, endpoints.len(), SessionRetryPolicy::default());
        Self { tree, clients, pool, requests: Cell::new(0), written: KeySetDigest::default() }
    }

    /// The keys that it should have by now.
    pub fn keys(&self) -> u64 {
        self.written.keys()
    }

    /// Puts the tree's keys in their order, by transactions that stay within a region.
    pub async fn load(&self) -> anyhow::Result<Latencies> {
        let batches = (0..=u8::MAX).flat_map(|byte| {
            let mut puts = self.tree.part(byte).map(|(key, value)| PutRequest { key, value, ..PutRequest::default() });
            iter::repeat_with(move || puts.by_ref().take(LOAD_PUTS).collect::<Vec<_>>())
                .take_while(|puts| !puts.is_empty())
        });
        let calls = batches.map(|puts| async move {
            puts.iter().for_each(|put| self.written.add(&put.key));
            let start = Instant::now();
            self.session().call(Puts(puts)).await.map(|_| start.elapsed())
        });
        let mut calls = stream::iter(calls).buffer_unordered(LOADS_AT_ONCE);
        let (mut latencies, bar) = (Latencies::new(), progress::counting("loading", self.tree.keys()));
        while let Some(took) = calls.next().await {
            latencies.record(took?);
            bar.set_position(self.keys());
        }
        bar.finish_and_clear();
        Ok(latencies)
    }

    /// Has the clients do the operations below `count`.
    pub async fn repeat<F>(&self, count: u64, operation: impl Fn(u64) -> F) -> anyhow::Result<Latencies>
    where
        F: Future<Output = anyhow::Result<()>>,
    {
        let operation = &operation;
        let clients = (0..self.clients).map(|client| async move {
            let mut latencies = Latencies::new();
            for number in (client..count).step_by(self.clients as usize) {
                let start = Instant::now();
                operation(number).await?;
                latencies.record(start.elapsed());
            }
            anyhow::Ok(latencies)
        });
        let mut all = Latencies::new();
        try_join_all(clients).await?.iter().for_each(|latencies| all.merge(latencies));
        Ok(all)
    }

    /// Reads the entry of a random file, then its attributes. Expects the tree as it was loaded.
    pub async fn lookup(&self, number: u64) -> anyhow::Result<()> {
        let mut random = Random::new(3, number);
        let parent = directory(random.below(self.tree.directories));
        let file = parent + 1 + random.below(FILES);
        expect(&self.get(entry_key(parent, file)).await?, &file_entry(file))?;
        expect(&self.get(inode_key(file)).await?, &file_attributes(file, parent))
    }

    /// Reads a random directory, then the attributes of its files. Expects the tree as it was loaded.
    pub async fn list(&self, number: u64) -> anyhow::Result<()> {
        let parent = directory(Random::new(4, number).below(self.tree.directories));
        let (prefix, files) = (entries_key(parent), parent + 1..=parent + FILES);
        let entries = self.range(range(prefix.clone(), prefix_end(&prefix))).await?;
        let is_whole = entries.into_iter().map(|entry| entry.value).eq(files.clone().map(file_entry));
        ensure!(is_whole, "directory {parent} has other entries than were loaded");
        let attributes = self.gets(files.clone().map(inode_key).collect()).await?;
        attributes.iter().zip(files).try_for_each(|(found, file)| expect(found, &file_attributes(file, parent)))
    }

    /// Creates an empty file.
    pub async fn create(&self, number: u64) -> anyhow::Result<()> {
        let (parent, file) = (self.own_directory(number), self.tree.next_inode() + number);
        let (entry, inode) = (entry_key(parent, file), inode_key(file));
        let read = self.gets(vec![inode_key(parent), entry.clone()]).await?;
        self.written.add(&entry);
        self.written.add(&inode);
        self.commit(read, vec![put(entry, file_entry(file)), put(inode, file_attributes(file, parent)), touch(parent)])
            .await
    }

    /// Moves a loaded file into another directory. `number` must be below half the number of files.
    pub async fn rename(&self, number: u64) -> anyhow::Result<()> {
        let (from, to) = (self.own_directory(number), self.own_directory(number + self.clients));
        let file = from + 1 + number / self.owned_directories();
        let (old, new) = (entry_key(from, file), entry_key(to, file));
        let entry = self.get(old.clone()).await?;
        expect(&entry, &file_entry(file))?;
        let mut read = self.gets(vec![inode_key(from), inode_key(to), inode_key(file), new.clone()]).await?;
        read.push(entry);
        self.written.remove(&old);
        self.written.add(&new);
        let delete = Request::RequestDeleteRange(DeleteRangeRequest { key: old, ..DeleteRangeRequest::default() });
        let moved = put(inode_key(file), file_attributes(file, to));
        self.commit(read, vec![delete, put(new, file_entry(file)), moved, touch(from), touch(to)]).await
    }

    /// Reads all keys as `fsck` and `gc` do: by serializable pages with a revision filter, each from the last key of the one before.
    pub async fn walk(&self) -> anyhow::Result<Latencies> {
        let max_mod_revision = header_revision(&self.session().call(range(PREFIX, "")).await?);
        let (mut latencies, bar) = (Latencies::new(), progress::counting("walking", self.keys()));
        let (seen, mut last) = (KeySetDigest::default(), Bytes::from_static(PREFIX));
        loop {
            let (start, before, rest) = (Instant::now(), seen.keys(), range(last.clone(), prefix_end(PREFIX)));
            let page =
                self.range(RangeRequest { limit: PAGE_KEYS, max_mod_revision, serializable: true, ..rest }).await?;
            latencies.record(start.elapsed());
            for KeyValue { key, .. } in page.into_iter().skip(usize::from(before > 0)) {
                ensure!(key > last, "{} came after {}", key.escape_ascii(), last.escape_ascii());
                seen.add(&key);
                last = key;
            }
            bar.set_position(seen.keys());
            if seen.keys() == before {
                bar.finish_and_clear();
                return self.written.check(&seen).map(|()| latencies);
            }
        }
    }

    /// A directory that only the client of this operation changes, so that every compare must hold.
    fn own_directory(&self, number: u64) -> u64 {
        directory(number % self.owned_directories())
    }

    fn owned_directories(&self) -> u64 {
        self.tree.directories / self.clients * self.clients
    }

    /// Each request goes to the next server, as with etcd's client for Go.
    fn session(&self) -> RetrySession {
        self.pool.session(self.requests.replace(self.requests.get() + 1))
    }

    async fn range(&self, request: RangeRequest) -> anyhow::Result<Vec<KeyValue>> {
        Ok(self.session().kv().range(request).await?.into_inner().kvs)
    }

    async fn get(&self, key: Bytes) -> anyhow::Result<KeyValue> {
        let mut found = self.range(RangeRequest { limit: 1, ..range(key.clone(), "") }).await?;
        found.pop().with_context(|| format!("{} is missing", key.escape_ascii()))
    }

    /// Reads keys in one transaction. A missing one has revision 0 and no value.
    async fn gets(&self, keys: Vec<Bytes>) -> anyhow::Result<Vec<KeyValue>> {
        let gets = keys.iter().map(|key| Request::RequestRange(range(key.clone(), ""))).collect();
        let mut responses = self.session().kv().txn(txn(Vec::new(), gets)).await?.into_inner().responses.into_iter();
        let found = keys.into_iter().map(|key| match responses.next().and_then(|op| op.response) {
            Some(Response::ResponseRange(mut got)) => {
                Ok(got.kvs.pop().unwrap_or(KeyValue { key, ..KeyValue::default() }))
            }
            other => Err(anyhow::anyhow!("the get of {} was answered by {other:?}", key.escape_ascii())),
        });
        found.collect()
    }

    /// Writes, on the condition that nothing that was `read` has changed.
    async fn commit(&self, read: Vec<KeyValue>, writes: Vec<Request>) -> anyhow::Result<()> {
        let unchanged = read.into_iter().map(|read| Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key: read.key,
            target_union: Some(TargetUnion::ModRevision(read.mod_revision)),
            ..Compare::default()
        });
        let response = self.session().kv().txn(txn(unchanged.collect(), writes)).await?;
        ensure!(response.get_ref().succeeded, "a compare failed on keys that no other client changes");
        Ok(())
    }
}

fn txn(compare: Vec<Compare>, requests: Vec<Request>) -> TxnRequest {
    let success = requests.into_iter().map(|request| RequestOp { request: Some(request) }).collect();
    TxnRequest { compare, success, ..TxnRequest::default() }
}

fn put(key: Bytes, value: Bytes) -> Request {
    Request::RequestPut(PutRequest { key, value, ..PutRequest::default() })
}

/// Writes a directory's attributes, as JuiceFS does to set its times.
fn touch(directory: u64) -> Request {
    put(inode_key(directory), directory_attributes(directory))
}

fn expect(found: &KeyValue, value: &Bytes) -> anyhow::Result<()> {
    ensure!(found.value == *value, "{} has {:?} instead of {value:?}", found.key.escape_ascii(), found.value);
    Ok(())
}
