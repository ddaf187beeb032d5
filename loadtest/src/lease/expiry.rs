//! Puts at a fixed rate, with and without leases that expire meanwhile.
//!
//! 1. Leases are granted together, with TTLs that differ by a second each, and get their keys, distributed evenly over the key space. When
//!    the puts begin, the leases only have to expire.
//! 2. The same puts also run without the leases, before or after, alternating from one seed to the next.
//! 3. In both cases a watch follows the deletes. Every lease must end with all its keys at one revision, and not too early. Afterwards no
//!    lease and no key may be left.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use braid_judges::HistoryTime;
use braid_judges::leases::ExpiryLedger;
use braid_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use braid_proto::etcd::etcdserverpb::request_op::Request;
use braid_proto::etcd::etcdserverpb::{LeaseGrantRequest, LeaseTimeToLiveRequest, PutRequest, RequestOp, TxnRequest};
use bytes::Bytes;
use futures::future::try_join_all;
use indicatif::ProgressBar;
use tokio::time::timeout;

use super::delete_watch::DeleteWatch;
use crate::client::{AuthChannel, unlimited};
use crate::keys::KeySpace;
use crate::report::{ExpiryReport, RunReport};
use crate::runner::{self, RunPlan};

/// Keys of each lease.
pub const KEYS: u64 = 1_000;

/// TTL of the lease that expires first, in seconds. All leases must have their keys by then.
const FIRST_TTL: u64 = 6;

/// Puts in one transaction, as many as etcd allows.
const TXN_PUTS: usize = 128;

/// How late a lease may end. etcd looks for expired leases twice a second.
const EXPIRY_DELAY_MAX: Duration = Duration::from_secs(15);

/// Runs both and reports the puts with the leases; `put-without` are the others. Blocks the calling thread, which must not belong to a
/// runtime.
pub fn run(plan: &RunPlan, name: &str, bar: &ProgressBar) -> anyhow::Result<RunReport> {
    ensure!(plan.rate.is_some(), "{name} needs a rate: puts per second");
    ensure!(!plan.endpoints.is_empty(), "no endpoints");
    // One thread in addition to that of `block_on`, because the watch is read while the puts run.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let channel = runtime.block_on(plan.endpoints[0].channel())?;
    let begin = Instant::now();
    let watch = || {
        let prefix = Bytes::copy_from_slice(plan.keys.prefix.as_bytes());
        runtime.block_on(DeleteWatch::watch(channel.clone(), prefix, begin))
    };
    let without = || -> anyhow::Result<RunReport> {
        let mut deletes = watch()?;
        let watching = runtime.spawn(async move { deletes.next(&mut ExpiryLedger::default()).await });
        let report = runner::run(plan, bar)?;
        ensure!(!watching.is_finished(), "the watch ended, or something was deleted, while nothing expired");
        watching.abort();
        Ok(report)
    };
    let with = || -> anyhow::Result<(RunReport, ExpiryReport)> {
        let mut deletes = watch()?;
        let leases = (plan.warmup + plan.duration).as_secs() + 1;
        let mut ledger = runtime.block_on(grant_expiring(&channel, &plan.keys, leases, begin))?;
        let watching = runtime.spawn(async move {
            let gone = deletes.until_gone(&mut ledger).await;
            gone.map(|()| ledger)
        });
        let report = runner::run(plan, bar)?;
        let ledger = runtime.block_on(async {
            let all = timeout(Duration::from_secs(FIRST_TTL) + EXPIRY_DELAY_MAX, watching).await;
            all.context("OUTLIVED: keys still exist long after their leases expired")?.context("the watch panicked")?
        })?;
        runtime.block_on(none_left(&channel, &ledger))?;
        let latest_ms = ledger.latest()?.as_secs_f64() * 1e3;
        Ok((report, ExpiryReport { leases, keys: ledger.keys() as u64, latest_ms }))
    };
    let (alone, (report, expired)) = match plan.seed % 2 {
        0 => {
            let alone = without()?;
            (alone, with()?)
        }
        _ => {
            let beside = with()?;
            (without()?, beside)
        }
    };
    let mut kinds = report.kinds;
    kinds.insert("put-without", alone.latency);
    let mut errors = report.errors;
    alone.errors.into_iter().for_each(|(text, count)| *errors.entry(text).or_default() += count);
    let unfinished = report.unfinished + alone.unfinished;
    Ok(RunReport { workload: name.to_owned(), kinds, errors, unfinished, expired: Some(expired), ..report })
}

/// Grants leases that expire a second apart, with their keys. Returns shortly before the first one expires.
async fn grant_expiring(
    channel: &AuthChannel,
    keys: &KeySpace,
    leases: u64,
    begin: Instant,
) -> anyhow::Result<ExpiryLedger> {
    let start = Instant::now();
    let doomed = try_join_all((0..leases).map(|number| async move {
        let mut client = LeaseClient::new(channel.clone());
        let ttl = (FIRST_TTL + number).cast_signed();
        let sent = HistoryTime::from(begin.elapsed());
        let granted = client.lease_grant(LeaseGrantRequest { ttl, id: 0 }).await?.into_inner();
        ensure!(granted.ttl == ttl, "asked for {ttl} s, but was granted {granted:?}");
        let own: Vec<_> = (0..KEYS).map(|key| place(keys, number, key)).collect();
        let mut kv = unlimited(channel.clone());
        for some in own.chunks(TXN_PUTS) {
            let put = |key: &Bytes| PutRequest { key: key.clone(), lease: granted.id, ..PutRequest::default() };
            let op = |key| RequestOp { request: Some(Request::RequestPut(put(key))) };
            kv.txn(TxnRequest { success: some.iter().map(op).collect(), ..TxnRequest::default() }).await?;
        }
        anyhow::Ok((granted.id, sent + Duration::from_secs(FIRST_TTL + number), own))
    }));
    let mut ledger = ExpiryLedger::default();
    for (id, due, own) in doomed.await.context("making leases")? {
        ledger.lease(id, due, own);
    }
    let ready = start + Duration::from_secs(FIRST_TTL - 1);
    ensure!(Instant::now() < ready, "it took {:?} to attach keys to the leases: too long", start.elapsed());
    tokio::time::sleep_until(ready.into()).await;
    Ok(ledger)
}

/// A key of a lease, between the numbered keys and evenly distributed over them.
fn place(keys: &KeySpace, lease: u64, key: u64) -> Bytes {
    let number = (u128::from(keys.count) * u128::from(key) / u128::from(KEYS)) as u64;
    [&keys.key(number)[..], format!("/expires-{lease}-{key}").as_bytes()].concat().into()
}

/// Fails if a lease still exists a while after its keys were deleted. The keys may be deleted a moment before the lease.
async fn none_left(channel: &AuthChannel, ledger: &ExpiryLedger) -> anyhow::Result<()> {
    let mut client = LeaseClient::new(channel.clone());
    for id in ledger.ids() {
        let deadline = Instant::now() + EXPIRY_DELAY_MAX;
        loop {
            let request = LeaseTimeToLiveRequest { id, keys: true };
            let left = client.lease_time_to_live(request).await?.into_inner();
            if left.ttl == -1 && left.granted_ttl == 0 {
                break;
            }
            ensure!(
                Instant::now() < deadline,
                "OUTLIVED: lease {id:x} still exists after its keys were deleted: {left:?}"
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_of_a_lease_are_its_own_and_spread() {
        let keys = KeySpace { prefix: "bench/".into(), count: 100, value_bytes: 8 };
        let all: std::collections::HashSet<_> = (0..2)
            .flat_map(|lease| (0..KEYS).map(move |key| (lease, key)))
            .map(|(lease, key)| place(&keys, lease, key))
            .collect();
        assert_eq!(all.len(), 2_000);
        assert!(all.contains(&b"bench/0000000099/expires-1-999"[..]));
    }
}
