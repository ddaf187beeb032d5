//! Load that is slow or sudden, but within the cluster's capacity. Admission control must reject none of it.

use std::time::Duration;

use braid_judges::{KvOpRequest, Random};
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::request_op::Request as Op;
use braid_proto::etcd::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest};
use futures::future::{join, join_all};
use tokio::time::sleep;
use tonic::{Code, Status};

use super::{SimChannel, SimClients};
use crate::computers::ComputerExit;
use crate::faults::RequestedFault;

const SECOND: Duration = Duration::from_secs(1);

/// What makes calls wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DelayCause {
    SlowSyncs,
    LongRoundTrips,
    Contention,
    Burst,
    LongDeadlines,
    ColdStart,
    LostQuorum,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AdmissibleLoad {
    pub delay: DelayCause,
    pub admission_control: bool,
}

#[derive(Clone, Copy, Debug)]
enum LoadCall {
    Put,
    /// Of the same two keys in two regions.
    Txn,
    Page,
    SerializableGet,
}

impl DelayCause {
    pub const ALL: [Self; 7] = [
        Self::SlowSyncs,
        Self::LongRoundTrips,
        Self::Contention,
        Self::Burst,
        Self::LongDeadlines,
        Self::ColdStart,
        Self::LostQuorum,
    ];

    /// Requests that a store serves per second, if that is limited.
    pub fn speed(self) -> Option<u32> {
        match self {
            Self::Burst => Some(250),
            Self::LongDeadlines => Some(20),
            _ => None,
        }
    }
}

impl SimClients {
    /// Sends the calls of a workday and unrelated gets on one connection. Every failure is a violation, unless it needs a lost quorum.
    pub async fn work(self, seed: u64, delay: DelayCause) -> ComputerExit {
        let mut random = Random::new(seed, 26_001);
        let server = 1 + random.below(self.servers);
        let channel = self.connect_at(server);
        if delay != DelayCause::ColdStart {
            for key in ["a/", "b/", "c/"] {
                while super::call(channel.clone(), KvOpRequest::get(key)).await.revision().is_none() {
                    sleep(super::PAUSE).await;
                }
            }
        }
        sleep(5 * SECOND).await;
        *self.begun.borrow_mut() = true;
        if delay == DelayCause::LostQuorum {
            for server in 1..=self.servers {
                self.request_fault(RequestedFault::Cut(server, 1 + server % self.servers, 10 * SECOND)).await;
            }
        }
        // How many calls, over how many seconds, with how many seconds for each.
        let (call, count, seconds, timeout) = match delay {
            DelayCause::SlowSyncs => (LoadCall::Put, 2_000, 4, 5),
            DelayCause::LongRoundTrips => (LoadCall::Put, 1_500, 0, 5),
            DelayCause::Contention => (LoadCall::Txn, 100, 0, 10),
            DelayCause::Burst | DelayCause::ColdStart => (LoadCall::Put, 900, 0, 5),
            DelayCause::LongDeadlines => (LoadCall::Page, 300, 0, 80),
            DelayCause::LostQuorum => (LoadCall::Page, 600, 8, 3),
        };
        let count = count - random.below(count / 3);
        let main = send_all(&channel, call, count as u32, seconds * SECOND, timeout * SECOND);
        // A store of limited speed has one queue for all requests.
        let gets = if delay.speed().is_some() { 0 } else { 20 };
        let (mut failures, of_gets) =
            join(main, send_all(&channel, LoadCall::SerializableGet, gets, seconds.max(2) * SECOND, 2 * SECOND)).await;
        failures.retain(|status| delay != DelayCause::LostQuorum || status.code() != Code::Unavailable);
        for (call, failures) in [(call, failures), (LoadCall::SerializableGet, of_gets)] {
            if let Some(first) = failures.first() {
                self.violated(
                    "not served",
                    format!("{} calls ({call:?}) failed, the first with {first}", failures.len()),
                );
            }
        }
        *self.busy.borrow_mut() = 0;
        Ok(())
    }
}

/// Sends `count` calls evenly over `span`, and returns their errors.
async fn send_all(channel: &SimChannel, call: LoadCall, count: u32, span: Duration, timeout: Duration) -> Vec<Status> {
    let send = async |number: u32| {
        sleep(span * number / count).await;
        let (mut kv, put) = (KvClient::new(channel.clone()), |key: &str| PutRequest {
            key: key.to_owned().into(),
            ..Default::default()
        });
        let get = RangeRequest { key: "c/".into(), ..Default::default() };
        match call {
            LoadCall::Put => kv.put(within(timeout, put(&format!("a/{number}")))).await.err(),
            LoadCall::Txn => {
                let success = ["a/", "b/"].map(|key| RequestOp { request: Some(Op::RequestPut(put(key))) }).to_vec();
                kv.txn(within(timeout, TxnRequest { success, ..Default::default() })).await.err()
            }
            LoadCall::Page => {
                kv.range(within(timeout, RangeRequest { range_end: "c0".into(), limit: 10, ..get })).await.err()
            }
            LoadCall::SerializableGet => {
                kv.range(within(timeout, RangeRequest { serializable: true, ..get })).await.err()
            }
        }
    };
    join_all((0..count).map(send)).await.into_iter().flatten().collect()
}

fn within<T>(timeout: Duration, message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(timeout);
    request
}
