//! The clients of a simulated cluster. They read, write, watch and give orders, and everything is recorded.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use braid_judges::serializability::{RequestGenerator, WorkloadKeys};
use braid_judges::{HistoryRecorder, HistoryTime, KvOpRequest, KvOpResponse, Random, Violation, watches};
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::WatchRequest;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::watch_client::WatchClient;
use braid_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use braid_proto::key::KeyRange;
use braid_world::world;
use bytes::Bytes;
use tokio::time::{sleep, timeout};
use tonic::Status;

use crate::SimSetup;
use crate::cluster_state::SimClusterState;
use crate::computers::{self, ComputerExit};
use crate::net::ComputerId;
use crate::planted_bugs::PlantedBug;
use crate::server::name;
use crate::setup::MINUTE;

mod administrator;
mod admissible_load;
mod bulk_delete;
mod catch_up;
mod channel;
mod compactor;
mod contention;
mod data_dir_copies;
mod disk_full;
mod fault_scenarios;
mod final_checks;
mod health_poll;
mod health_scenarios;
mod hidden_pauses;
mod leaders;
mod lease_holder;
mod lease_id_reuse;
mod liveness;
mod long_distance;
mod overload;
mod permissions;
mod range_reads;
mod read_after_write;
mod report_audit;
mod scale_in;
mod slow_move;
mod split_during_txn;
mod stale_permissions;
mod upgrade;
mod watch_probe;

pub use admissible_load::{AdmissibleLoad, DelayCause};
pub(super) use channel::{SimChannel, connect_to};
pub use overload::FloodSetup;

/// How long a client waits for an answer.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Within this time after a fault, its regions serve again.
const FAILOVER: Duration = Duration::from_secs(5);
/// Pause after an error.
const PAUSE: Duration = Duration::from_millis(50);

/// What clients share with each other and with the judges.
#[derive(Clone)]
pub struct SimClients {
    /// All requests and responses.
    pub record: Rc<RefCell<HistoryRecorder>>,
    /// Clients that have not sent all their requests yet.
    pub busy: Rc<RefCell<u32>>,
    /// Other clients that have not finished yet, such as those that watch, use leases or compact.
    pub beside: Rc<RefCell<u32>>,
    /// The cluster has answered its first request, so faults may begin.
    pub begun: Rc<RefCell<bool>>,
    /// All faults have ended for good.
    pub healed: Rc<RefCell<bool>>,
    pub servers: u64,
    /// The process that has only a proxy, if there is one.
    pub separate_proxy: Option<ComputerId>,
    /// The server that has no proxy, if there is one. Its clients use the separate proxy.
    pub bare: Option<ComputerId>,
    /// The server that most clients use; `None`: they are spread evenly.
    pub favourite: Option<ComputerId>,
    /// Whether entries may be applied so late that leaders do not answer in time.
    pub applies_late: bool,
    /// Whether a region may have only a few locks, and deletes only a few keys at a time under them. Transactions then wait seconds.
    pub locks_are_scarce: bool,
    /// Whether work is done in tiny steps, each of which may be late. A watch may need minutes to catch up then.
    pub crawls: bool,
    /// The keys of the last large delete or revocation, and until when it ran. Requests for them wait for it.
    pub bulk_work: Rc<RefCell<Option<(KeyRange, Duration)>>>,
    /// The real state of the cluster.
    pub cluster_state: Rc<SimClusterState>,
    /// Wrong reports, and requests that waited without a reason.
    pub untrue: Rc<RefCell<Vec<Violation>>>,
    pub bug: Option<PlantedBug>,
}

fn now() -> HistoryTime {
    computers::elapsed().into()
}

impl SimClients {
    /// Records a violation.
    fn violated(&self, property: &'static str, text: String) {
        self.untrue.borrow_mut().push(Violation { property, text });
    }

    /// Draws one of the processes that serve clients.
    fn any_proxy(&self, random: &mut Random) -> ComputerId {
        let drawn = 1 + random.below(self.servers + u64::from(self.separate_proxy.is_some()));
        self.proxy_of(drawn)
    }

    /// The process that serves the clients of `server`.
    fn proxy_of(&self, server: ComputerId) -> ComputerId {
        self.separate_proxy.filter(|_| server > self.servers || self.bare == Some(server)).unwrap_or(server)
    }

    fn connect_at(&self, server: ComputerId) -> SimChannel {
        connect_to(&name(self.proxy_of(server)))
    }

    fn connect(&self, random: &mut Random) -> SimChannel {
        let any = self.any_proxy(random);
        self.connect_at(self.favourite.filter(|_| random.below(4) > 0).unwrap_or(any))
    }

    /// Sends the requests of one client of `setup`, whatever the responses are, and rests in between.
    pub async fn run_kv_client(self, keys: WorkloadKeys, setup: SimSetup, client: u32) -> ComputerExit {
        let SimSetup { seed, requests, rest, range_compares, .. } = setup;
        let mut random = Random::new(seed, 1_000 + u64::from(client));
        let mut generator = RequestGenerator::new(keys.clone(), seed, client, 1);
        if range_compares {
            generator = generator.with_range_compares();
        }
        let mut channel = self.connect(&mut random);
        if client == 1 {
            while call(channel.clone(), KvOpRequest::get("is anybody there")).await.revision().is_none() {
                sleep(PAUSE).await;
            }
            self.send_and_record(&mut channel, &mut random, client, keys.open_accounts()).await;
            *self.begun.borrow_mut() = true;
        }
        self.wait_first_response().await;
        for _ in 0..requests {
            let (_, request) = generator.draw();
            let answer = self.send_and_record(&mut channel, &mut random, client, request.clone()).await;
            if let Some(revision) = answer.revision() {
                generator.on_response(&request, &answer, revision);
            }
            if !rest.is_zero() {
                sleep(rest.mul_f64(random.below(1_000) as f64 / 1_000.0)).await;
            }
        }
        *self.busy.borrow_mut() -= 1;
        Ok(())
    }

    /// Waits for the cluster's first response.
    async fn wait_first_response(&self) {
        while !*self.begun.borrow() {
            sleep(PAUSE).await;
        }
    }

    /// Sends one request, and records it.
    async fn send_and_record(
        &self,
        channel: &mut SimChannel,
        random: &mut Random,
        client: u32,
        request: KvOpRequest,
    ) -> KvOpResponse {
        let took_the_present = match &request {
            KvOpRequest::Range(range) => range.revision == 0,
            KvOpRequest::Compact(_) => false,
            KvOpRequest::Put(_) | KvOpRequest::DeleteRange(_) | KvOpRequest::Txn(_) => true,
        };
        let steady = self.cluster_state.steady(computers::elapsed());
        let asked = self.record.borrow_mut().on_request(client, now(), request.clone());
        let answer = match timeout(RESPONSE_TIMEOUT, call(channel.clone(), request.clone())).await {
            Ok(answer) => answer,
            Err(_) => KvOpResponse::rejected(&Status::deadline_exceeded("no answer in time")),
        };
        self.record.borrow_mut().on_response(asked, now(), answer.clone());
        self.cluster_state.history.borrow_mut().end_call(computers::elapsed(), answer.revision().is_some());
        if took_the_present && answer == KvOpResponse::rejected(&Status::from(error::COMPACTED)) {
            self.violated("untrue words", "a request that names no revision is told that it is compacted".to_owned());
        }
        self.judge_liveness(channel.server, &request, steady, &answer);
        if answer.revision().is_none() {
            sleep(PAUSE).await;
            *channel = self.connect(random);
        }
        answer
    }

    /// Runs one watch after another, until the main clients have finished.
    pub async fn watch(self, seed: u64, client: u32, areas: Vec<Bytes>) -> ComputerExit {
        let mut random = Random::new(seed, 2_000 + u64::from(client));
        while *self.busy.borrow() > 0 {
            let (newest, compacted) = (self.record.borrow().newest(), self.record.borrow().compacted());
            let key =
                |random: &mut Random| [&areas[random.below(areas.len() as u64) as usize][..], b"00"].concat().into();
            let create = watches::draw(&mut random, &areas, key, newest, compacted);
            let server = name(self.any_proxy(&mut random));
            let channel = connect_to(&server);
            let length = Duration::from_millis(200 + random.below(4_000));
            let begun = computers::elapsed();
            let watch = self.record.borrow_mut().watches(&server, create.clone());
            // After a split it may lag for longer than events outlast a compaction, if that time is shortened.
            if self.crawls && world::span(MINUTE) < MINUTE {
                self.record.borrow_mut().on_fault(&server);
            }
            let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
            let requests = futures::stream::once(std::future::ready(request));
            // The stream of requests stays open as long as the watch is wanted.
            let requests = futures::StreamExt::chain(requests, futures::stream::pending());
            _ = timeout(length, async {
                let mut told = WatchClient::new(channel).watch(requests).await?.into_inner();
                while let Some(response) = told.message().await? {
                    let last = response.events.last().and_then(|event| Some(event.kv.as_ref()?.mod_revision));
                    tracing::trace!(?watch, last, compacted = response.compact_revision, "a watch has a response");
                    if response.compact_revision > 0 && self.may_have_outlasted_history(begun) {
                        self.record.borrow_mut().on_fault(&server);
                    }
                    self.record.borrow_mut().on_watch_response(watch, now(), response);
                }
                Ok::<_, Status>(())
            })
            .await;
            self.record.borrow_mut().on_watch_closed(watch);
            sleep(PAUSE).await;
        }
        *self.beside.borrow_mut() -= 1;
        Ok(())
    }

    /// Whether a fault of any server may have delayed a watch that has `begun` then for longer than events outlast a compaction. Real
    /// stores keep them for 30 seconds, which covers a failover or a cancelled merge (rule C1). With a short minute, they keep them for less
    /// time than those take.
    fn may_have_outlasted_history(&self, begun: Duration) -> bool {
        let since = begun.saturating_sub(FAILOVER);
        world::span(MINUTE) < MINUTE && !self.cluster_state.history.borrow().harmed(since).is_empty()
    }
}

pub(super) async fn call(channel: SimChannel, request: KvOpRequest) -> KvOpResponse {
    let mut client = KvClient::new(channel);
    match request {
        KvOpRequest::Range(range) => client.range(range).await.map(tonic::Response::into_inner).into(),
        KvOpRequest::Put(put) => client.put(put).await.map(tonic::Response::into_inner).into(),
        KvOpRequest::DeleteRange(delete) => client.delete_range(delete).await.map(tonic::Response::into_inner).into(),
        KvOpRequest::Txn(txn) => client.txn(txn).await.map(tonic::Response::into_inner).into(),
        KvOpRequest::Compact(compact) => client.compact(compact).await.map(tonic::Response::into_inner).into(),
    }
}
