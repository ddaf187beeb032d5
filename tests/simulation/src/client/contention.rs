//! Several clients that ask for one key at the same moment: at one server, where their requests meet, or at different ones.

use std::time::Duration;

use braid_judges::{KvOpRequest, Random};
use braid_proto::etcd::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use braid_proto::etcd::etcdserverpb::request_op::Request as Op;
use braid_proto::etcd::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
use bytes::Bytes;
use futures::future::join_all;
use tokio::time::sleep;

use super::SimClients;
use super::channel::SimChannel;
use crate::computers::ComputerExit;

/// The first of their client ids in the record.
const CLIENT: u32 = 500;
/// Their keys are among those that other clients put and delete.
const KEYS: [&str; 4] = ["a/raced", "b/raced", "c/raced", "d/raced"];
/// Clients.
const RACERS: u32 = 4;

impl SimClients {
    /// Repeatedly sends several requests at once, until the main clients have finished.
    pub async fn race(self, seed: u64) -> ComputerExit {
        let mut random = Random::new(seed, 15_000);
        let mut racers: Vec<(u32, Random, SimChannel)> = (0..RACERS)
            .map(|racer| {
                let mut own = Random::new(seed, 15_001 + u64::from(racer));
                let channel = self.connect(&mut own);
                (CLIENT + racer, own, channel)
            })
            .collect();
        self.wait_first_response().await;
        let mut round = 0;
        while *self.busy.borrow() > 0 {
            round += 1;
            let newest = self.record.borrow().newest();
            let [key, other] = [0, 0].map(|_| KEYS[random.below(KEYS.len() as u64) as usize]);
            if random.below(4) == 0 {
                let behind = self.cluster_state.likely_lagging().filter(|_| random.below(2) == 0);
                let channel = behind.map_or_else(|| self.connect(&mut random), |server| self.connect_at(server));
                racers.iter_mut().for_each(|racer| racer.2 = channel.clone());
            }
            let all = racers.iter_mut().map(|(client, random, channel)| {
                let request = draw(random, (key, other), newest, &format!("{client}.{round}"));
                self.send_and_record(channel, random, *client, request)
            });
            join_all(all).await;
            sleep(Duration::from_millis(random.below(200))).await;
        }
        *self.beside.borrow_mut() -= 1;
        Ok(())
    }
}

/// A request for `key`, and at times for another one, whose puts have a value that begins with `label`.
fn draw(random: &mut Random, (key, other): (&str, &str), newest: i64, label: &str) -> KvOpRequest {
    let put = |key: &str, number| {
        let value = format!("{label}.{number}").into();
        PutRequest { key: key.to_owned().into(), value, prev_kv: true, ..PutRequest::default() }
    };
    let op = |request| RequestOp { request: Some(request) };
    let get = |key: &str| RangeRequest { key: key.to_owned().into(), ..RangeRequest::default() };
    let compare = vec![near_future(random, key, newest)];
    let success = vec![op(Op::RequestPut(put(key, 0)))];
    match random.below(12) {
        // As in a hot directory: the key in the other region is rarely contended.
        8.. => {
            let inode = format!("{other}/{}", random.below(8));
            let version = Some(TargetUnion::Version(1 + random.below(2).cast_signed()));
            let mut compare = match random.below(4) {
                0 => compare,
                1 => Vec::new(),
                _ => vec![Compare { key: key.to_owned().into(), target_union: version, ..Compare::default() }],
            };
            let mut success = vec![op(Op::RequestPut(put(key, 0))), op(Op::RequestPut(put(&inode, 1)))];
            let (start, range_end) = (Bytes::from(format!("{other}/")), Bytes::from(format!("{other}0")));
            match random.below(8) {
                // An unlink.
                0 | 1 => {
                    let prev_kv = random.below(2) == 0;
                    success[1] = op(Op::RequestDeleteRange(DeleteRangeRequest { key: start, range_end, prev_kv }));
                }
                2 => compare.push(Compare { key: start, range_end, ..unchanged(other, newest) }),
                3 => {
                    let list = RangeRequest { key: start, range_end, ..RangeRequest::default() };
                    success.insert(1 + random.below(2) as usize, op(Op::RequestRange(list)));
                }
                _ => {}
            }
            let failure = (random.below(2) == 0).then(|| op(Op::RequestRange(get(&inode)))).into_iter().collect();
            KvOpRequest::Txn(TxnRequest { compare, success, failure })
        }
        0 | 1 => KvOpRequest::Put(put(key, 0)),
        2 => KvOpRequest::Range(get(key)),
        3 => {
            KvOpRequest::DeleteRange(DeleteRangeRequest { key: key.to_owned().into(), ..DeleteRangeRequest::default() })
        }
        4 | 5 if key != other => {
            let compare = if random.below(2) == 0 { compare } else { vec![unchanged(key.max(other), newest)] };
            let success = vec![op(Op::RequestPut(put(key, 0))), op(Op::RequestPut(put(other, 1)))];
            let failure = vec![op(Op::RequestRange(get(key))), op(Op::RequestRange(get(other)))];
            KvOpRequest::Txn(TxnRequest { compare, success, failure })
        }
        _ => KvOpRequest::Txn(TxnRequest { compare, success, failure: vec![op(Op::RequestRange(get(key)))] }),
    }
}

/// Compares that the key was not written after `newest`. This holds only for the first of several simultaneous writes.
fn unchanged(key: &str, newest: i64) -> Compare {
    Compare {
        result: CompareResult::Less.into(),
        target: CompareTarget::Mod.into(),
        key: key.to_owned().into(),
        target_union: Some(TargetUnion::ModRevision(newest + 1)),
        ..Compare::default()
    }
}

/// Compares the key with a revision that one of the others is about to get.
fn near_future(random: &mut Random, key: &str, newest: i64) -> Compare {
    let result = [CompareResult::Equal, CompareResult::Greater, CompareResult::Less][random.below(3) as usize];
    Compare {
        result: result.into(),
        target: CompareTarget::Mod.into(),
        key: key.to_owned().into(),
        target_union: Some(TargetUnion::ModRevision(newest + 1 + random.below(4).cast_signed())),
        ..Compare::default()
    }
}
