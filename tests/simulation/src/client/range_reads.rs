//! A client that has hundreds of keys and reads a few of them at a time, with limits, at old revisions and in any order. It knows the right
//! answers.

use std::time::Duration;

use braid_judges::{KvOpRequest, Random};
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};
use braid_proto::etcd::etcdserverpb::request_op::Request as Op;
use braid_proto::etcd::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest,
};
use bytes::Bytes;
use tokio::time::{sleep, timeout};

use super::{RESPONSE_TIMEOUT, SimClients};
use crate::computers::ComputerExit;

/// Its client id in the record.
const CLIENT: u32 = 400;
/// Its keys.
const KEYS: u32 = 400;
/// Keys that it puts in one transaction, within etcd's limit.
const AT_ONCE: u32 = 100;
/// Its keys sort after those that other clients put and delete, and before the accounts.
const PREFIX: &str = "h/";
const END: &str = "h0";
/// A key that is put when others are deleted.
const BESIDE: &str = "a/wiped";

impl SimClients {
    /// Puts its keys and reads some of them, until the main clients have finished.
    pub async fn list(self, seed: u64) -> ComputerExit {
        let mut random = Random::new(seed, 13_000);
        let mut channel = self.connect(&mut random);
        self.wait_first_response().await;
        let before = self.record.borrow().newest();
        // No other client changes its keys, so all of them exist if each of its writes was answered.
        let (mut round, mut are_there) = (0, true);
        for first in (0..KEYS).step_by(AT_ONCE as usize) {
            are_there &=
                self.send_and_record(&mut channel, &mut random, CLIENT, puts(first, round)).await.revision().is_some();
        }
        while *self.busy.borrow() > 0 {
            sleep(Duration::from_millis(20 + random.below(200))).await;
            match random.below(8) {
                0 => {
                    let from = format!("{PREFIX}{:03}", random.below(KEYS.into()));
                    let range = RangeRequest { key: from.into(), range_end: END.into(), ..RangeRequest::default() };
                    self.send_and_record(&mut channel, &mut random, CLIENT, KvOpRequest::Range(range)).await;
                    continue;
                }
                1 => {
                    round += 1;
                    let first = random.below((KEYS / AT_ONCE).into()) as u32 * AT_ONCE;
                    for request in [delete_range(first, round), puts(first, round)] {
                        are_there &=
                            self.send_and_record(&mut channel, &mut random, CLIENT, request).await.revision().is_some();
                    }
                    continue;
                }
                _ => {}
            }
            let from = random.below(KEYS.into()) as u32 / 2;
            let range = draw(&mut random, from, before, self.record.borrow().newest());
            match timeout(RESPONSE_TIMEOUT, KvClient::new(channel.clone()).range(range.clone())).await {
                Ok(Ok(response)) if are_there && !is_right(&range, from, before, response.get_ref()) => {
                    let RangeResponse { count, more, kvs, .. } = response.into_inner();
                    let keys: Vec<Bytes> = kvs.into_iter().map(|kv| kv.key).collect();
                    self.violated("wrong list", format!("{range:?} got {keys:?} of {count}, more: {more}"));
                }
                Ok(Ok(_)) => {}
                _ => channel = self.connect(&mut random),
            }
        }
        *self.beside.borrow_mut() -= 1;
        Ok(())
    }
}

/// Puts a part of the keys. Each round has values of its own.
fn puts(first: u32, round: u32) -> KvOpRequest {
    let keys = first..first + AT_ONCE;
    let success = keys.map(|number| put(key(number), format!("{CLIENT}.{number}.{round}"))).collect();
    KvOpRequest::Txn(TxnRequest { success, ..TxnRequest::default() })
}

/// Deletes a part of the keys, together with a put in what may be another region.
fn delete_range(first: u32, round: u32) -> KvOpRequest {
    let [key, range_end] = [first, first + AT_ONCE].map(|number| key(number).into());
    let delete = DeleteRangeRequest { key, range_end, ..DeleteRangeRequest::default() };
    let delete = RequestOp { request: Some(Op::RequestDeleteRange(delete)) };
    let success = vec![delete, put(BESIDE.to_owned(), format!("{CLIENT}.{KEYS}.{round}"))];
    KvOpRequest::Txn(TxnRequest { success, ..TxnRequest::default() })
}

fn put(key: String, value: String) -> RequestOp {
    let put = PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() };
    RequestOp { request: Some(Op::RequestPut(put)) }
}

fn key(number: u32) -> String {
    format!("{PREFIX}{number:03}")
}

/// Draws a read of keys starting at `from`: at the current revision, at any up to `newest`, or at `before`, when none of them existed.
fn draw(random: &mut Random, from: u32, before: i64, newest: i64) -> RangeRequest {
    let old = 1 + random.below(newest.max(1).cast_unsigned()).cast_signed();
    RangeRequest {
        key: key(from).into(),
        range_end: END.into(),
        limit: random.below(3).cast_signed(),
        revision: [0, 0, before, old][random.below(4) as usize],
        sort_order: random.below(3) as i32,
        sort_target: random.below(5) as i32,
        serializable: random.below(4) == 0,
        keys_only: random.below(2) == 0,
        count_only: random.below(4) == 0,
        ..RangeRequest::default()
    }
}

/// Whether `response` is right, given that all keys exist now and none did at `before`. Answers for other revisions, and from replicas that
/// may be behind, are always accepted.
fn is_right(range: &RangeRequest, from: u32, before: i64, response: &RangeResponse) -> bool {
    if range.serializable || range.revision > before {
        return true;
    }
    let count = if range.revision > 0 { 0 } else { KEYS - from };
    let limit = if range.limit > 0 { range.limit as u32 } else { KEYS };
    let shown = if range.count_only { 0 } else { count.min(limit) };
    let is_descending = range.sort_order() == SortOrder::Descend;
    let nth = |place| if is_descending { KEYS - 1 - place } else { from + place };
    let is_sorted_by_key = range.sort_target() == SortTarget::Key;
    let keys = (0..shown).map(|number| key(nth(number)));
    response.count == i64::from(count)
        && response.kvs.len() == shown as usize
        && (!is_sorted_by_key || keys.zip(&response.kvs).all(|(key, kv)| kv.key == key))
}

#[cfg(test)]
mod tests {
    use braid_proto::etcd::mvccpb::KeyValue;

    use super::*;

    #[test]
    fn lists_are_judged_by_their_length_order_and_count() {
        let right = |range: &RangeRequest, keys: &[u32], count| {
            let kvs = keys.iter().map(|number| KeyValue { key: key(*number).into(), ..KeyValue::default() }).collect();
            is_right(range, 390, 7, &RangeResponse { kvs, count, ..RangeResponse::default() })
        };
        let two = RangeRequest { limit: 2, ..RangeRequest::default() };
        assert!(right(&two, &[390, 391], 10));
        assert!(!right(&two, &[390, 391], 9) && !right(&two, &[390, 392], 10) && !right(&two, &[390], 10));
        let last = RangeRequest { sort_order: SortOrder::Descend.into(), ..two.clone() };
        assert!(right(&last, &[399, 398], 10) && !right(&last, &[390, 391], 10));
        let before = RangeRequest { revision: 7, ..two.clone() };
        assert!(right(&before, &[], 0) && !right(&before, &[390], 1));
        assert!(right(&RangeRequest { revision: 8, ..two }, &[1], 1), "nobody knows what there was");
    }
}
