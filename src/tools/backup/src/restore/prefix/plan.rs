//! Finds the differences between a backup and the cluster, by a merge join in key order. Changes nothing.

use std::collections::{BTreeMap, VecDeque};

use anyhow::{Result, ensure};
use braid_archive::order::ChangeOrder;
use braid_command::client::CommandClient;
use braid_command::key_text::escape;
use braid_command::progress;
use braid_common::budget;
use braid_proto::etcd::etcdserverpb::RangeRequest;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::pb::RestoredChange;
use braid_proto::text::counted;
use bytes::Bytes;
use prost::Message as _;
use tonic::Status;

use super::write::{is_bound_to_key, may_be_queued};
use crate::args::restore::{RestoreArgs, prefix_range};
use crate::backup::print;
use crate::backup::read::copied;
use crate::sort::{RUN_BYTES, SNAPSHOT_RUN_BYTES, Sorter, VersionIter};

/// Keys in the first page of the cluster. Later pages grow towards [`PAGE_BYTES`].
const PAGE_KEYS_FIRST: i64 = 16;
const PAGE_KEYS_MAX: i64 = 500;
const PAGE_BYTES: usize = 4 << 20;

#[derive(Default)]
pub struct PlanOptions {
    /// The range in the cluster. An empty key is no bound.
    pub start: Bytes,
    pub end: Bytes,
    /// The prefix in the backup that `start` replaces, if they differ.
    pub replaced: Option<Bytes>,
    /// Prefixes in the cluster whose keys are left alone.
    pub except: Vec<Vec<u8>>,
    pub with_leases: bool,
    /// Whether a key with the right value is put again if its revision is below the backup's.
    pub bumps: bool,
    pub delete: bool,
    /// Puts are printed instead of kept.
    pub dry_run: bool,
}

impl PlanOptions {
    /// `args` must have passed [`super::check_selection`].
    pub fn new(args: &RestoreArgs) -> Self {
        let (start, end) = args.keys().unwrap_or_default();
        let ((start, end), replaced) = match &args.new_prefix {
            Some(prefix) if prefix.0 != start => (prefix_range(prefix.0.clone()), Some(start)),
            _ => ((start, end), None),
        };
        let bumps = args.bump_revision.is_some_and(|bump| bump > 0);
        let (old, new) = replaced.as_ref().map_or((0, &[][..]), |replaced| (replaced.len(), &start[..]));
        let except = args.except.iter().map(|except| [new, &except.0[old..]].concat()).collect();
        Self {
            start,
            end,
            replaced,
            except,
            with_leases: args.with_leases,
            bumps,
            delete: args.delete,
            dry_run: args.dry_run,
        }
    }

    pub fn first_key(&self) -> Bytes {
        bound(&self.start)
    }

    pub fn contains(&self, key: &Bytes) -> bool {
        *key >= self.start && (self.end.is_empty() || *key < self.end)
    }

    /// Gives a key of the backup its name in the cluster.
    pub fn rename(&self, kv: KeyValue) -> Result<KeyValue> {
        let Some(replaced) = &self.replaced else { return Ok(kv) };
        ensure!(
            !is_bound_to_key(&kv.value),
            "{} is encrypted by Kubernetes, and may be unreadable under another key: omit --as, or rewrite the \
             resources with the provider aescbc or secretbox first",
            escape(&kv.key)
        );
        let key = [&self.start[..], &kv.key[replaced.len()..]].concat();
        ensure!(!key.is_empty(), "--as would turn {} into the empty key", escape(&kv.key));
        Ok(KeyValue { key: key.into(), ..kv })
    }
}

/// The changes to make. The `mod_revision` of each is the one that its key has in the cluster, or 0 if it does not exist.
pub struct PrefixRestorePlan {
    pub deletes: Sorter,
    /// Ordered by create revision, like `leased_puts`.
    pub puts: Sorter,
    pub leased_puts: Sorter,
    /// The leases of restored keys, and whether the cluster has one of those keys already.
    pub leases: BTreeMap<i64, bool>,
    pub missing: u64,
    pub different: u64,
    /// Keys that only the cluster has.
    pub extra: u64,
    /// Keys that had a lease, or have one now.
    pub skipped: u64,
    /// Among keys that may be in lock queues: the lowest create revision of a missing one, and the highest of an existing one.
    first_missing: i64,
    last_existing: i64,
}

impl PrefixRestorePlan {
    /// `versions` are in [`ChangeOrder::Key`], and there are `count` of them.
    pub async fn compare(
        client: &CommandClient,
        options: &PlanOptions,
        versions: VersionIter,
        count: u64,
    ) -> Result<Self> {
        let mut plan = Self {
            deletes: Sorter::new(ChangeOrder::Key, RUN_BYTES),
            puts: Sorter::new(ChangeOrder::Revision, SNAPSHOT_RUN_BYTES),
            leased_puts: Sorter::new(ChangeOrder::Revision, RUN_BYTES),
            leases: BTreeMap::new(),
            missing: 0,
            different: 0,
            extra: 0,
            skipped: 0,
            first_missing: i64::MAX,
            last_existing: 0,
        };
        let bar = progress::items("comparing changes", Some(count));
        let (mut cluster, mut previous) = (ClusterKeys::new(client, options), Bytes::new());
        for version in versions {
            bar.inc(1);
            let (revision, change) = version?;
            let kv = KeyValue { mod_revision: revision, ..change.kv.unwrap_or_default() };
            if std::mem::replace(&mut previous, kv.key.clone()) == kv.key || change.deleted {
                continue;
            }
            let saved = options.rename(kv)?;
            while let Some(now) = cluster.next_if(|key| *key < saved.key).await? {
                plan.add_extra(options, now)?;
            }
            let now = cluster.next_if(|key| *key == saved.key).await?;
            if let Some(put) = plan.put_for(options, saved, now) {
                match options.dry_run {
                    true => bar.suspend(|| print_put(&put))?,
                    false => plan.add_put(put)?,
                }
            }
        }
        while let Some(now) = cluster.next_if(|_| true).await? {
            plan.add_extra(options, now)?;
        }
        Ok(plan)
    }

    /// Whether a leased key will be created after one that it preceded.
    pub fn reorders_leased_keys(&self) -> bool {
        self.first_missing < self.last_existing
    }

    pub fn summary(&self, delete: bool) -> String {
        format!(
            "{} missing now, {} another value, {} did not exist then{}; skipped {} with a lease",
            counted(self.missing, "key is", "keys are"),
            counted(self.different, "has", "have"),
            self.extra,
            if delete || self.extra == 0 { "" } else { " (kept unless you specify --delete)" },
            self.skipped
        )
    }

    /// Counts a key of the backup, and returns its put if it needs one.
    fn put_for(&mut self, options: &PlanOptions, saved: KeyValue, now: Option<KeyValue>) -> Option<KeyValue> {
        let (exists, now) = (now.is_some(), now.unwrap_or_default());
        // If a client attaches a lease later, the revision changes, and the key is skipped as well.
        if saved.lease != 0 && !options.with_leases || now.lease != 0 && now.lease != saved.lease {
            self.skipped += u64::from(saved.lease != 0 || now.value != saved.value);
            return None;
        }
        if saved.lease != 0 {
            *self.leases.entry(saved.lease).or_default() |= now.lease != 0;
        }
        if may_be_queued(&saved) {
            match exists {
                true => self.last_existing = self.last_existing.max(saved.create_revision),
                false => self.first_missing = self.first_missing.min(saved.create_revision),
            }
        }
        let is_behind = options.bumps && now.mod_revision < saved.mod_revision;
        match exists {
            true if now.value == saved.value && now.lease == saved.lease && !is_behind => return None,
            true => self.different += 1,
            false => self.missing += 1,
        }
        Some(KeyValue { mod_revision: now.mod_revision, ..saved })
    }

    fn add_put(&mut self, put: KeyValue) -> Result<()> {
        // Keys that one transaction has created stay in key order.
        let sub = (self.missing + self.different) as u32;
        let sorter = if put.lease == 0 { &mut self.puts } else { &mut self.leased_puts };
        sorter.add((put.create_revision, copied(RestoredChange { kv: Some(put), sub, deleted: false })))
    }

    fn add_extra(&mut self, options: &PlanOptions, now: KeyValue) -> Result<()> {
        if options.except.iter().any(|except| now.key.starts_with(except)) {
            return Ok(());
        }
        if now.lease != 0 {
            self.skipped += 1;
            return Ok(());
        }
        self.extra += 1;
        if options.delete || options.dry_run {
            let kv = Some(KeyValue { value: Bytes::new(), ..now });
            self.deletes.add((1, copied(RestoredChange { kv, sub: 0, deleted: true })))?;
        }
        Ok(())
    }
}

fn print_put(put: &KeyValue) -> Result<()> {
    print(format_args!("{} {}", if put.mod_revision == 0 { '+' } else { '~' }, escape(&put.key)))
}

/// An end of a range as etcd's API takes it.
pub fn bound(key: &Bytes) -> Bytes {
    if key.is_empty() { Bytes::from_static(&[0]) } else { key.clone() }
}

/// The cluster's keys in order, read page by page.
struct ClusterKeys<'c> {
    client: &'c CommandClient,
    page: VecDeque<KeyValue>,
    next: Option<RangeRequest>,
}

impl<'c> ClusterKeys<'c> {
    fn new(client: &'c CommandClient, options: &PlanOptions) -> Self {
        let (key, range_end) = (options.first_key(), bound(&options.end));
        let next = Some(RangeRequest { key, range_end, limit: PAGE_KEYS_FIRST, ..RangeRequest::default() });
        Self { client, page: VecDeque::new(), next }
    }

    async fn next_if(&mut self, accept: impl Fn(&Bytes) -> bool) -> Result<Option<KeyValue>> {
        if self.page.is_empty()
            && let Some(request) = self.next.take()
        {
            self.read(request).await?;
        }
        let is_accepted = self.page.front().is_some_and(|kv| accept(&kv.key));
        Ok(if is_accepted { self.page.pop_front() } else { None })
    }

    async fn read(&mut self, mut request: RangeRequest) -> Result<()> {
        let response = self.client.call_with_retry(async |session| {
            let mut kv = KvClient::new(session.channel.clone()).max_decoding_message_size(usize::MAX);
            match kv.range(session.request(request.clone())).await {
                Err(status) if budget::is_rejection(&status) => {
                    request.limit = (request.limit / 4).max(1);
                    Err(Status::unavailable(status.message()))
                }
                response => response,
            }
        });
        let response = response.await?.into_inner();
        if let Some(last) = response.kvs.last().filter(|_| response.more) {
            let fitting = (PAGE_BYTES * response.kvs.len() / response.encoded_len()) as i64;
            let limit = fitting.min(4 * request.limit).clamp(1, PAGE_KEYS_MAX);
            self.next = Some(RangeRequest { key: [&last.key[..], &[0]].concat().into(), limit, ..request });
        }
        self.page = response.kvs.into();
        Ok(())
    }
}
