//! A client that puts hundreds of keys and removes them at once: by their prefix, in a transaction, or by their lease. With small limits
//! that takes seconds, during which the other clients must get right answers. It must end, or the run makes no progress.

use std::time::Duration;

use braid_judges::{KvOpRequest, Random};
use braid_proto::etcd::etcdserverpb::compare::{CompareResult, TargetUnion};
use braid_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use braid_proto::etcd::etcdserverpb::request_op::Request as Op;
use braid_proto::etcd::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseRevokeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use braid_proto::key::KeyRange;
use tokio::time::sleep;
use tonic::Code;

use super::channel::SimChannel;
use super::{PAUSE, RESPONSE_TIMEOUT, SimClients, now};
use crate::computers::{self, ComputerExit};

/// Its client id in the record.
const CLIENT: u32 = 700;
/// Its keys.
const KEYS: u32 = 600;
/// Keys that it puts in one transaction, within etcd's limit.
const AT_ONCE: u32 = 100;
/// Its keys sort after those that other clients put and delete, and before the accounts.
const PREFIX: &str = "i/";
const END: &str = "i0";
/// Its lease does not expire within a run.
const TTL_SECONDS: u64 = 3_600;
/// Work that takes this long is logged, so that tests can tell that it was reached.
const LONG: Duration = Duration::from_secs(2);

impl SimClients {
    /// Removes its keys once by ranges, and once by their lease.
    pub async fn delete_in_bulk(self, seed: u64) -> ComputerExit {
        let mut random = Random::new(seed, 20_000);
        let mut channel = self.connect(&mut random);
        self.wait_first_response().await;
        if self.fill_and_empty(&mut channel, &mut random, 0).await >= LONG {
            tracing::info!("a delete has taken seconds");
        }
        if let Ok(lease) = self.grant(channel.clone(), 0, TTL_SECONDS).await
            && self.fill_and_empty(&mut channel, &mut random, lease).await >= LONG
        {
            tracing::info!("a revocation has taken seconds");
        }
        *self.beside.borrow_mut() -= 1;
        Ok(())
    }

    /// Whether a request for `keys` that ends now may have waited for this client's keys to be removed.
    pub(super) fn meets_bulk_work(&self, keys: &[KeyRange]) -> bool {
        self.bulk_work.borrow().as_ref().is_some_and(|(range, until)| {
            computers::elapsed().saturating_sub(RESPONSE_TIMEOUT) <= *until
                && keys.iter().any(|keys| keys.overlaps(range))
        })
    }

    /// Puts the keys with `lease`, or without one if it is 0, and removes them. Returns how long it took until they could be changed again.
    async fn fill_and_empty(&self, channel: &mut SimChannel, random: &mut Random, lease: i64) -> Duration {
        for first in (0..KEYS).step_by(AT_ONCE as usize) {
            self.send_and_record(channel, random, CLIENT, puts(first, lease)).await;
        }
        let (begun, range) = (computers::elapsed(), KeyRange::user(PREFIX.as_bytes(), END.as_bytes()));
        self.bulk_work.replace(Some((range.clone(), Duration::MAX)));
        let delete =
            KvOpRequest::DeleteRange(DeleteRangeRequest { key: PREFIX.into(), range_end: END.into(), prev_kv: false });
        if lease == 0 {
            let request = if random.below(4) == 0 { delete.clone() } else { guarded_deletes(random) };
            self.send_and_record(channel, random, CLIENT, request).await;
            for number in 0..3 {
                let (key, value) =
                    (format!("{PREFIX}{:03}", random.below(KEYS.into())), format!("{CLIENT}.{number}.2"));
                let put = PutRequest { key: key.into(), value: value.into(), prev_kv: true, ..PutRequest::default() };
                self.send_and_record(channel, random, CLIENT, KvOpRequest::Put(put)).await;
            }
        } else {
            self.record.borrow_mut().on_revoke(lease, now());
            let mut leases = LeaseClient::new(channel.clone());
            while leases
                .lease_revoke(LeaseRevokeRequest { id: lease })
                .await
                .is_err_and(|why| why.code() != Code::NotFound)
            {
                sleep(PAUSE).await;
            }
        }
        // The answer comes before the rows are gone. Unlike the puts, this delete waits for that.
        while self.send_and_record(channel, random, CLIENT, delete.clone()).await.revision().is_none() {}
        self.bulk_work.replace(Some((range, computers::elapsed())));
        computers::elapsed() - begun
    }
}

/// If one of the keys exists, deletes two overlapping ranges in either order, with a put and reads between them.
fn guarded_deletes(random: &mut Random) -> KvOpRequest {
    let key = |number: u64| format!("{PREFIX}{number:03}");
    let cut = random.below(KEYS.into());
    let mut deletes = [(key(0), key(cut + 20)), (key(cut), END.to_owned())].map(|(start, end)| {
        Op::RequestDeleteRange(DeleteRangeRequest {
            key: start.into(),
            range_end: end.into(),
            prev_kv: random.below(3) == 0,
        })
    });
    deletes.rotate_left(random.below(2) as usize);
    let [first, second] = deletes;
    let page = Op::RequestRange(RangeRequest {
        key: PREFIX.into(),
        range_end: END.into(),
        limit: 3,
        ..RangeRequest::default()
    });
    let note = Op::RequestPut(PutRequest {
        key: PREFIX.into(),
        value: format!("{CLIENT}.0.3").into(),
        ..PutRequest::default()
    });
    let exists = Compare {
        key: key(random.below(KEYS.into())).into(),
        result: CompareResult::Greater.into(),
        target_union: Some(TargetUnion::Version(0)),
        ..Compare::default()
    };
    let success = [first, page.clone(), note, second, page].map(|op| RequestOp { request: Some(op) }).to_vec();
    KvOpRequest::Txn(TxnRequest { compare: vec![exists], success, failure: Vec::new() })
}

fn puts(first: u32, lease: i64) -> KvOpRequest {
    let put = |number| {
        let (key, value) = (format!("{PREFIX}{number:03}"), format!("{CLIENT}.{number}.{}", u8::from(lease != 0)));
        let put = PutRequest { key: key.into(), value: value.into(), lease, ..PutRequest::default() };
        RequestOp { request: Some(Op::RequestPut(put)) }
    };
    KvOpRequest::Txn(TxnRequest { success: (first..first + AT_ONCE).map(put).collect(), ..TxnRequest::default() })
}
