//! Grants the leases of imported keys under their old ids, and renews them until all keys are written.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, bail};
use braid_command::client::CommandClient;
use braid_command::key_text::escape;
use braid_command::progress;
use braid_proto::etcd::etcdserverpb::LeaseKeepAliveRequest;
use braid_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use braid_proto::text::counted;
use bytes::Bytes;
use futures::TryFutureExt as _;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use crate::backup::point_in_time::UNKNOWN_TTL;
use crate::backup::warn;
use crate::calls::{grant_lease, look_up_lease};

/// Leases that are queried or granted in parallel.
const AT_ONCE: usize = 32;
const RENEWALS_PER_STREAM: usize = 1_000;
/// Servers drop renewals for an unresponsive region without an error.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Time between two searches for leases that are due for renewal.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(250);

pub struct ImportedLeases<'c> {
    client: &'c CommandClient,
    /// The longest TTL first, so that short ones start last.
    leases: Vec<ImportedLease>,
}

struct ImportedLease {
    id: i64,
    ttl: i64,
    /// When to renew it; `None` until it is granted.
    due: Cell<Option<Instant>>,
}

/// The full TTLs of the `used` leases, also of those that have ended. `saved` are the TTLs in the backup.
pub fn ttls_of(used: impl IntoIterator<Item = i64>, saved: &BTreeMap<i64, i64>) -> BTreeMap<i64, i64> {
    let ttl = |id| (id, saved.get(&id).map_or(UNKNOWN_TTL, |ttl| ttl.saturating_abs()));
    let ttls: BTreeMap<i64, i64> = used.into_iter().map(ttl).collect();
    let unknown = ttls.keys().filter(|id| !saved.contains_key(*id)).count();
    if unknown > 0 {
        let leases = counted(unknown, "lease", "leases");
        warn(format_args!("the backup has no TTL for {leases}: using {UNKNOWN_TTL} seconds"));
    }
    ttls
}

impl<'c> ImportedLeases<'c> {
    /// `used` says of each lease whether it has keys in the cluster. If so it is never granted, which would hide that those have expired.
    pub fn new(client: &'c CommandClient, used: &BTreeMap<i64, bool>, ttls: &BTreeMap<i64, i64>) -> Self {
        let ttls = ttls_of(used.keys().copied(), ttls);
        let lease = |(id, exists): (&i64, &bool)| ImportedLease {
            id: *id,
            ttl: ttls[id],
            due: Cell::new(exists.then(Instant::now)),
        };
        let mut leases: Vec<ImportedLease> = used.iter().map(lease).collect();
        leases.sort_by_key(|lease| std::cmp::Reverse(lease.ttl));
        Self { client, leases }
    }

    /// Fails if one of the ids has keys outside the target: two applications would renew and revoke each other's keys.
    pub async fn must_be_unshared(&self, is_target: impl Fn(&Bytes) -> bool) -> Result<()> {
        if self.leases.is_empty() {
            return Ok(());
        }
        let bar = progress::items("checking leases", Some(self.leases.len() as u64));
        let found = stream::iter(&self.leases).map(|lease| look_up_lease(self.client, lease.id, true));
        let mut found = found.buffer_unordered(AT_ONCE);
        while let Some(lease) = found.try_next().await? {
            bar.inc(1);
            let Some(lease) = lease else { continue };
            if let Some(key) = lease.keys.iter().find(|key| !is_target(key)) {
                bail!(
                    "the lease {:016x} is in use in this cluster, by {}: omit --with-leases, or wait until it has ended",
                    lease.id,
                    escape(key)
                );
            }
        }
        Ok(())
    }

    /// Grants the leases, and then runs `write`. Afterwards each has its full TTL.
    pub async fn keep_during(&self, write: impl Future<Output = Result<()>>) -> Result<()> {
        let written = async {
            let grants = stream::iter(&self.leases).map(|lease| self.grant(lease));
            grants.buffer_unordered(AT_ONCE).try_collect::<()>().await?;
            write.await
        };
        tokio::select! {
            written = written => written?,
            failed = self.keep_alive() => failed?,
        }
        tokio::select! {
            renewed = self.renew(self.leases.iter().collect()) => renewed,
            failed = self.keep_alive() => failed,
        }
    }

    async fn grant(&self, lease: &ImportedLease) -> Result<()> {
        if lease.due.get().is_none() {
            grant_lease(self.client, lease.id, lease.ttl).await?;
            // An interrupted run may have granted it long ago.
            lease.due.set(Some(Instant::now()));
        }
        Ok(())
    }

    /// Ends only with an error.
    async fn keep_alive(&self) -> Result<()> {
        loop {
            let now = Instant::now();
            let due = self.leases.iter().rev().filter(|lease| lease.due.get().is_some_and(|due| due <= now));
            self.renew(due.collect()).await?;
            sleep(RENEWAL_INTERVAL).await;
        }
    }

    async fn renew(&self, leases: Vec<&ImportedLease>) -> Result<()> {
        for leases in leases.chunks(RENEWALS_PER_STREAM) {
            let begun = Instant::now();
            let requests: Vec<_> = leases.iter().map(|lease| LeaseKeepAliveRequest { id: lease.id }).collect();
            let unrenewed = self.client.call_with_retry(async |session| {
                let request = session.request(stream::iter(requests.clone()).chain(stream::pending()));
                let mut lessor = LeaseClient::new(session.channel.clone());
                let mut responses = lessor.lease_keep_alive(request).await?.into_inner();
                let mut unrenewed = Vec::new();
                for _ in 0..requests.len() {
                    let response = timeout(RENEWAL_TIMEOUT, responses.message()).await.unwrap_or(Ok(None))?;
                    let response = response.ok_or_else(|| Status::unavailable("a lease renewal got no response"))?;
                    if response.ttl <= 0 {
                        unrenewed.push(response.id);
                    }
                }
                Ok(unrenewed)
            });
            // A lease from before a loss of writes cannot be renewed, but keeps its keys for one more TTL.
            let found = stream::iter(unrenewed.await?)
                .map(|id| look_up_lease(self.client, id, false).map_ok(move |lease| (id, lease)));
            let mut found = found.buffer_unordered(AT_ONCE);
            while let Some((id, lease)) = found.try_next().await? {
                if lease.is_none() {
                    bail!("the lease {id:016x} has expired, and its keys with it");
                }
            }
            for lease in leases {
                lease.due.set(Some(begun + Duration::from_secs(lease.ttl.unsigned_abs()) / 3));
            }
        }
        Ok(())
    }
}
