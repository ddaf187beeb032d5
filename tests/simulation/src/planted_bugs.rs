//! Bugs that can be planted in a simulated cluster, to test that the judges find them. They are wrappers at the interfaces between
//! components, where a real bug would show, so the product knows nothing of them.

use std::collections::{BTreeSet, HashMap};
use std::future::ready;
use std::sync::Arc;

use braid_control::pb::{BalanceResponse, HealthResponse, StoreListResponse};
use braid_proto::error;
use braid_proto::pb::{
    FeedMessage, MemberSupport, NotLeader, NumberRequest, NumberResponse, Refusal, RegionRequest, RegionResponse,
    WatchFeed, WatchOrder, feed_message, refusal, region_request, region_response,
};
use braid_proto::service::{BoxFuture, InProcessSequencer, RegionService};
use braid_world::world;
use futures::StreamExt;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use prost::Message;

use crate::SimReport;

/// A bug shows once in this many calls.
const SELDOM: u64 = 6;

/// The bytes that a leaking store keeps for each request.
const HOARDED_BYTES: usize = 256 << 10;

/// What is wrong with the servers of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlantedBug {
    /// The sequencer answers with numbers above its counter.
    NumbersAhead,
    /// It reserves a number for each client's next write (rule R2).
    Prefetches,
    /// It answers a question for the newest revision with an older one (rule N3).
    OldBound,
    /// A read gets the response to an earlier one (rule R5).
    OldRead,
    /// A put is acknowledged without being done.
    Unwritten,
    /// A put is done, and rejected as if it were not: it is done again (rule O1).
    DoneTwice,
    /// A transaction reports success without changing anything.
    HollowTxn,
    /// An event is not sent to watches (rule F5).
    LostEvent,
    /// A store announces a frontier before it has sent the events below it (rule F1).
    HastyPromise,
    /// A range lacks its last key.
    ShortRange,
    /// A region's lock is given to two transactions: the second is told that it has what the first one got (rule M5).
    LockTwice,
    /// A store leaks memory for every request.
    Hoards,
    /// A put is never answered.
    Hangs,
    /// A put is rejected with "no leader", although its region has one.
    Refuses,
    /// `health` reports nothing, while regions are lost.
    AlwaysHealthy,
    /// Every store is listed as drained.
    AlwaysEmpty,
    /// `rebalance` says "balanced", while stores are down.
    AlwaysBalanced,
}

impl PlantedBug {
    /// All of them.
    pub const ALL: [Self; 17] = [
        Self::NumbersAhead,
        Self::Prefetches,
        Self::OldBound,
        Self::OldRead,
        Self::Unwritten,
        Self::DoneTwice,
        Self::HollowTxn,
        Self::LostEvent,
        Self::HastyPromise,
        Self::ShortRange,
        Self::LockTwice,
        Self::Hoards,
        Self::Hangs,
        Self::Refuses,
        Self::AlwaysHealthy,
        Self::AlwaysEmpty,
        Self::AlwaysBalanced,
    ];

    /// Whether it is looked for in a cluster with servers that are down for long.
    pub fn needs_outage(self) -> bool {
        matches!(self, Self::Hangs | Self::Refuses | Self::AlwaysHealthy | Self::AlwaysEmpty | Self::AlwaysBalanced)
    }

    /// What [`found`] has when the bug shows.
    pub fn symptom(self) -> &'static str {
        match self {
            // The sequencer stops when a client reports such a number (rule N3).
            Self::NumbersAhead => "no progress",
            Self::Prefetches | Self::OldBound | Self::OldRead => "real time",
            Self::Unwritten => "lost write",
            Self::DoneTwice => "repeated write",
            Self::HollowTxn | Self::LockTwice => "wrong answer",
            Self::LostEvent => "lost event",
            // The proxy checks that no event comes after a promise that covers it.
            Self::HastyPromise => "panic",
            Self::ShortRange => "stale read",
            Self::Hoards => "memory",
            Self::Hangs | Self::Refuses => "kept waiting",
            Self::AlwaysHealthy | Self::AlwaysEmpty | Self::AlwaysBalanced => "untrue words",
        }
    }
}

/// The symptoms in a report: the violated properties, and whether clients wait for ever.
pub fn found(report: &SimReport) -> BTreeSet<&'static str> {
    let broken = report.violations.iter().map(|violation| violation.property);
    broken.chain(report.stuck.is_some().then_some("no progress")).collect()
}

fn shows() -> bool {
    world::random_u64().is_multiple_of(SELDOM)
}

/// A response to an administrator.
pub trait FalsifiableResponse {
    /// What a server with `bug` says instead.
    #[must_use]
    fn falsified(self, bug: Option<PlantedBug>) -> Self;
}

impl FalsifiableResponse for HealthResponse {
    fn falsified(self, bug: Option<PlantedBug>) -> Self {
        if bug == Some(PlantedBug::AlwaysHealthy) { Self { findings: Vec::new(), ..self } } else { self }
    }
}

impl FalsifiableResponse for StoreListResponse {
    fn falsified(mut self, bug: Option<PlantedBug>) -> Self {
        if bug == Some(PlantedBug::AlwaysEmpty) {
            self.stores.iter_mut().for_each(|store| store.drain.get_or_insert_default().replicas_left = 0);
        }
        self
    }
}

impl FalsifiableResponse for BalanceResponse {
    fn falsified(self, bug: Option<PlantedBug>) -> Self {
        Self { balanced: self.balanced || bug == Some(PlantedBug::AlwaysBalanced), ..self }
    }
}

/// A sequencer with a bug.
pub struct BuggySequencer {
    /// The real one.
    pub real: Arc<dyn InProcessSequencer>,
    /// What is wrong with it.
    pub bug: PlantedBug,
    /// What it answered last.
    pub last: Arc<Mutex<Option<NumberResponse>>>,
    /// Answers that were prepared in advance, by client.
    pub reserved: Arc<Mutex<HashMap<u64, NumberResponse>>>,
}

impl BuggySequencer {
    fn number_with_prefetch(&self, request: &NumberRequest) -> BoxFuture<NumberResponse> {
        let reserved = self.reserved.lock().remove(&request.client_id);
        // A client ignores numbers that are not above what it has heard.
        if let Some(reserved) = reserved.filter(|reserved| reserved.base >= request.heard_revision) {
            return Box::pin(ready(NumberResponse { seq: request.seq, ..reserved }));
        }
        let response = self.real.assign_revisions(&NumberRequest { count: 2, ..*request });
        let (reserved, client) = (Arc::clone(&self.reserved), request.client_id);
        Box::pin(async move {
            let mut response = response.await;
            if response.refusal.is_none() {
                response.count = 1;
                reserved.lock().insert(client, NumberResponse { base: response.base + 1, ..response.clone() });
            }
            response
        })
    }
}

impl InProcessSequencer for BuggySequencer {
    fn assign_revisions(&self, request: &NumberRequest) -> BoxFuture<NumberResponse> {
        if self.bug == PlantedBug::Prefetches && request.count == 1 {
            return self.number_with_prefetch(request);
        }
        if self.bug == PlantedBug::OldBound
            && request.count == 0
            && let Some(last) = self.last.lock().clone().filter(|_| shows())
        {
            return Box::pin(ready(NumberResponse { seq: request.seq, count: 0, ..last }));
        }
        let (response, last, bug) = (self.real.assign_revisions(request), Arc::clone(&self.last), self.bug);
        Box::pin(async move {
            let mut response = response.await;
            if response.refusal.is_none() {
                *last.lock() = Some(response.clone());
            }
            if bug == PlantedBug::NumbersAhead && response.count > 0 && shows() {
                response.base += 2;
            }
            response
        })
    }

    fn support(&self) -> Option<MemberSupport> {
        self.real.support()
    }
}

/// The regions of a store with a bug.
pub struct BuggyRegions {
    /// The real ones.
    pub real: Arc<dyn RegionService>,
    /// What is wrong with them.
    pub bug: PlantedBug,
    /// Earlier responses, by their requests' labels.
    pub known: Arc<Mutex<HashMap<Vec<u8>, RegionResponse>>>,
}

impl BuggyRegions {
    /// The key under which the response to `op` is remembered; `None`: this bug does not affect it.
    fn label(&self, op: &region_request::Op) -> Option<Vec<u8>> {
        match (self.bug, op) {
            (PlantedBug::OldRead, region_request::Op::Read(read)) => Some(read.range.as_ref()?.encode_to_vec()),
            (PlantedBug::Unwritten, region_request::Op::Put(put)) => Some(vec![u8::from(put.prev_kv)]),
            (PlantedBug::HollowTxn, region_request::Op::Txn(txn)) => {
                Some(vec![txn.success.len() as u8, txn.failure.len() as u8])
            }
            (PlantedBug::LockTwice, region_request::Op::Lock(lock)) => {
                Some(lock.ranges.iter().flat_map(Message::encode_to_vec).collect())
            }
            (PlantedBug::DoneTwice, region_request::Op::Put(_)) => Some(Vec::new()),
            (PlantedBug::Hoards, _) => Some(world::random_u64().to_le_bytes().repeat(HOARDED_BYTES / 8)),
            _ => None,
        }
    }
}

impl RegionService for BuggyRegions {
    fn call(&self, request: RegionRequest) -> BoxFuture<RegionResponse> {
        match (self.bug, &request.op) {
            (PlantedBug::Hangs, Some(region_request::Op::Put(_))) if shows() => return Box::pin(std::future::pending()),
            (PlantedBug::Refuses, Some(region_request::Op::Put(_))) if shows() => {
                let result = Some(region_response::Result::Error(error::NO_LEADER.into()));
                return Box::pin(std::future::ready(RegionResponse { result, phases: None }));
            }
            _ => {}
        }
        let label = request.op.as_ref().and_then(|op| self.label(op));
        let known = label.as_ref().and_then(|label| self.known.lock().get(label).cloned());
        if let Some(known) = known.filter(|_| self.bug != PlantedBug::DoneTwice && shows()) {
            return Box::pin(std::future::ready(known));
        }
        let (real, remembered, bug) = (self.real.call(request), Arc::clone(&self.known), self.bug);
        Box::pin(async move {
            let mut response = real.await;
            let rejected = matches!(
                response.result,
                None | Some(region_response::Result::Refusal(_) | region_response::Result::Error(_))
            );
            if bug == PlantedBug::ShortRange
                && shows()
                && let Some(region_response::Result::Range(range)) = &mut response.result
                && range.kvs.pop().is_some()
            {
                range.count -= 1;
            }
            let Some(label) = label.filter(|_| !rejected) else { return response };
            if bug == PlantedBug::DoneTwice && shows() {
                let reason = Some(refusal::Reason::NotLeader(NotLeader { leader: None }));
                return RegionResponse {
                    result: Some(region_response::Result::Refusal(Refusal { reason })),
                    phases: None,
                };
            }
            remembered.lock().insert(label, response.clone());
            response
        })
    }

    fn can_be_followed(&self) -> bool {
        self.real.can_be_followed()
    }

    fn follow(&self, orders: BoxStream<'static, WatchOrder>) -> Option<BoxStream<'static, WatchFeed>> {
        let bug = self.bug;
        let mut late: Vec<FeedMessage> = Vec::new();
        let told = self.real.follow(orders)?.map(move |feed| {
            let mut news = std::mem::take(&mut late);
            for next in feed.news {
                let is_event = matches!(next.news, Some(feed_message::News::Events(_)));
                match bug {
                    PlantedBug::LostEvent if is_event && shows() => {}
                    // It comes after the promise that covers it.
                    PlantedBug::HastyPromise if is_event && shows() => late.push(next),
                    _ => news.push(next),
                }
            }
            WatchFeed { news, auth_version: feed.auth_version }
        });
        Some(Box::pin(told))
    }
}
