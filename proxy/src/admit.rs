//! What a decoded call waits for before it begins: its [user's limit](user_limits), its connection, its turn in a
//! [lane](crate::admission), and memory.
//!
//! A read may wait until its client's deadline, and its time limit starts afterwards. A write waits within its time limit (rule P4).

pub(crate) mod memory_wait;
pub(crate) mod user_limits;

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use braid_auth::Access;
use braid_common::budget::{Overhead, OverheadCharge, SMALL_BYTES, UNCOUNTED_BYTES, WRITE_COPIES, wait_in};
use braid_proto::etcd::etcdserverpb::request_op::Request as Op;
use braid_proto::etcd::etcdserverpb::{RangeRequest, TxnRequest};
use braid_proto::id::StoreId;
use braid_proto::key::user_key;
use braid_proto::pb::ClientBound;
use braid_proto::span::txn_writes;
use braid_proto::{error, limits_reached};
use braid_store_client::deadline::{Timeouts, in_time_for, set_timeout, timeout_of};
use braid_store_client::trace::{self, RequestPhase};
use braid_tls::CommonName;
use braid_world::cpu_saturation;
use bytes::Bytes;
use http::HeaderMap;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tonic::metadata::MetadataMap;
use tonic::{Request, Status};

use crate::admission::{AdmissionLane, AdmissionSlot, BACKLOG_SHARE, CallClass, FlowKey, Rejected};
use crate::context::ProxyContext;
use crate::in_flight::ClientInFlight;
use crate::in_flight::unsent::UnsentResponse;
use crate::request_recorder::annotate;
use memory_wait::RequestMemory;

thread_local! {
    static CURRENT: RefCell<Option<CallOrigin>> = const { RefCell::new(None) };
}

/// The connection that a call comes from. The client port puts this into a thread-local variable while it polls the call.
pub struct CallOrigin {
    pub client: Arc<ClientInFlight>,
    pub backlog: Option<SocketBacklog>,
    /// Counts the call's response until it is sent. The service sets this when it responds.
    pub response: Option<UnsentResponse>,
    /// The call's slot in its user's lane, if the user has a limit.
    pub user_slot: Option<Box<AdmissionSlot>>,
}

/// The unread data of a connection that the proxy does not read fast enough, because it lacks CPU.
///
/// A call may have waited in the socket, so it counts as being as old as the backlog. That overstates the age if the backlog never ends. So a
/// connection that has been behind for long first catches up: none of its calls begins until all are read.
pub struct SocketBacklog {
    pub age: Duration,
    /// Changes when the connection has caught up, or its backlog counts as new again.
    pub end: watch::Receiver<Option<Instant>>,
}

/// What admission control needs to know about a call.
#[derive(Clone)]
pub struct CallDemand {
    pub class: CallClass,
    /// The internal key whose region serves the call, if that is known.
    pub key: Option<Bytes>,
    /// Whether the nearest replica serves the call, rather than the leader.
    pub any_replica: bool,
    pub range_end: Bytes,
    /// The size of the call's request.
    pub bytes: usize,
}

/// The slot, the memory and the time limits of a call that may begin.
pub struct Admitted {
    pub timeouts: Timeouts,
    slot: Option<AdmissionSlot>,
    pub(crate) memory: RequestMemory,
}

impl CallOrigin {
    /// Runs `work`, a part of a call, with `origin` as the current one.
    pub fn enter<T>(origin: &mut Option<Self>, work: impl FnOnce() -> T) -> T {
        trace::with_swapped(&CURRENT, origin, work)
    }

    /// Calls `change` with the origin of the current call.
    pub fn with<T>(change: impl FnOnce(&mut Self) -> T) -> Option<T> {
        CURRENT.with_borrow_mut(|origin| origin.as_mut().map(change))
    }

    /// Frees the current call's slot in its user's lane. A call that waits for its client to read must not block the user's other clients.
    pub fn release_user_slot() {
        drop(Self::with(|origin| origin.user_slot.take()));
    }
}

impl CallDemand {
    /// The demand of a small call that goes to no particular store.
    pub fn of(class: CallClass) -> Self {
        Self { class, key: None, any_replica: false, range_end: Bytes::new(), bytes: 0 }
    }

    pub fn write(key: &[u8], bytes: usize) -> Self {
        let class = if bytes * WRITE_COPIES > SMALL_BYTES { CallClass::LargeWrite } else { CallClass::Write };
        Self { key: Some(user_key(key)), bytes, ..Self::of(class) }
    }

    pub fn range(range: &RangeRequest) -> Self {
        Self {
            class: if range.range_end.is_empty() { CallClass::Get } else { CallClass::Scan },
            key: Some(user_key(&range.key)),
            any_replica: range.serializable,
            range_end: range.range_end.clone(),
            bytes: range.key.len() + range.range_end.len(),
        }
    }

    /// The demand of a transaction of `bytes`: that of its first write, otherwise of a scan, otherwise of a get.
    pub fn txn(txn: &TxnRequest, bytes: usize) -> Self {
        let mut read: Option<&RangeRequest> = None;
        for op in txn.success.iter().chain(&txn.failure).flat_map(|op| &op.request) {
            match op {
                Op::RequestPut(put) => return Self::write(&put.key, bytes),
                Op::RequestDeleteRange(delete) => return Self::write(&delete.key, bytes),
                Op::RequestTxn(nested) if txn_writes(nested) => return Self::txn(nested, bytes),
                Op::RequestRange(range) if read.is_none_or(|read| read.range_end.is_empty()) => read = Some(range),
                Op::RequestRange(_) | Op::RequestTxn(_) => {}
            }
        }
        Self { bytes, ..read.map_or_else(|| Self::of(CallClass::Scan), Self::range) }
    }
}

impl Admitted {
    /// Ends a call that was answered.
    pub fn finish(self) {
        if let Some(slot) = self.slot {
            slot.finish();
        }
    }
}

impl ProxyContext {
    /// Waits until a call may begin. For a read, the timeout in its metadata is reduced by the wait.
    pub(crate) async fn admit<T>(&self, request: &mut Request<T>, demand: CallDemand) -> Result<Admitted, Status> {
        let (mut timeouts, is_write) =
            (self.timeouts(request.metadata()), matches!(demand.class, CallClass::Write | CallClass::LargeWrite));
        let deadline = if is_write { timeouts.deadline } else { timeouts.client_deadline() };
        let _received = self.receive(demand.bytes)?;
        if let Some(wait) = self.wait_for_user_slot(request, &demand, deadline) {
            let queued = Instant::now();
            wait.await?;
            if !is_write {
                deduct(request.metadata_mut(), queued.elapsed());
                timeouts = self.timeouts(request.metadata());
            }
        }
        let store = demand.key.as_ref().and_then(|key| self.regions.first_store(key, demand.any_replica));
        let lane = self.admission.lane(store.unwrap_or(StoreId::INVALID), demand.class);
        let try_enter = |CallOrigin { client, backlog, .. }: &mut CallOrigin| {
            backlog.take_if(|_| !cpu_saturation::is_saturated());
            let is_clear =
                client.unsent.allows_call() && !backlog.as_ref().is_some_and(|backlog| backlog.is_long(deadline));
            let bypass = || client.is_new().then(|| lane.try_bypass(timeouts.deadline))?;
            is_clear.then(|| lane.try_enter(client.requests(), timeouts.deadline).or_else(bypass))?
        };
        let mut slot = CallOrigin::with(try_enter).flatten();
        if slot.is_none()
            && let Some((client, backlog)) =
                CallOrigin::with(|origin| (Arc::clone(&origin.client), origin.backlog.take()))
        {
            let (queued, flow) =
                (Instant::now(), self.flow(&client, request.metadata().as_ref(), request.extensions().get()));
            let flow = if demand.class == CallClass::Scan { flow.of_range(&demand.range_end) } else { flow };
            self.note_if_permitted(request);
            // Boxed, because few calls get here.
            slot = Box::pin(self.queue(&lane, &client, flow, backlog, demand.bytes, deadline)).await?;
            if !is_write {
                deduct(request.metadata_mut(), queued.elapsed());
                timeouts = self.timeouts(request.metadata());
            }
        }
        CallOrigin::with(|origin| origin.client.score().note_begun());
        let memory = RequestMemory::take(self, demand.bytes, timeouts.deadline).await?;
        Ok(Admitted { timeouts, slot, memory })
    }

    /// A call that waits may fail before it is authorised. That failure counts for a quota only if the call's user may use its key.
    fn note_if_permitted<T>(&self, request: &Request<T>) {
        let user = self.auth.known_user(request.metadata().as_ref(), request.extensions().get());
        annotate::permitted_if(|key| match &user {
            Some(user) => self.auth.read(|users| {
                users.is_permitted(user, Access::Read, key, b"") || users.is_permitted(user, Access::Write, key, b"")
            }),
            None => self.auth.is_off(),
        });
    }

    /// Charges a request of `bytes` while it arrives or waits. Small requests need no charge.
    ///
    /// # Errors
    /// There is no room, or the request is too large ever to begin.
    pub(crate) fn receive(&self, bytes: usize) -> Result<Option<OverheadCharge>, Status> {
        let budget = self.budget();
        if bytes < UNCOUNTED_BYTES {
            return Ok(None);
        }
        let charge = budget.try_take_overhead(Overhead::Message, bytes);
        charge
            .filter(|_| budget.fits_alone(bytes.saturating_mul(WRITE_COPIES)))
            .map(Some)
            .ok_or_else(|| budget.rejection().into())
    }

    /// The flow of a call with these `headers`, and this `name` in its certificate.
    pub(crate) fn flow(&self, client: &ClientInFlight, headers: &HeaderMap, name: Option<&CommonName>) -> FlowKey {
        self.auth.known_user(headers, name).map_or(client.flow, |user| client.flow.of_user(&user))
    }

    /// Whether calls pile up because placement has no leader that this server reaches, rather than because of load.
    pub(crate) fn lacks_leader(&self) -> bool {
        self.heartbeater.is_cut_off() || self.heartbeater.status().leader() == 0
    }

    /// Whether admission control is on, and this process or any store in use is saturated.
    pub(crate) fn is_overloaded(&self) -> bool {
        self.config.admission_control && (cpu_saturation::is_saturated() || self.admission.closed_lanes() > 0)
    }

    /// Whether a call may wait for its client to read. Such calls leave half of the memory for calls to others.
    pub(crate) fn may_park(&self) -> bool {
        !self.in_flight.is_half_full() && self.in_flight.message_fill() <= 0.5
    }

    /// Waits until the connection may start a call, and then for a slot in `lane`. Returns `None` if the call may begin without a slot.
    async fn queue(
        &self,
        lane: &Arc<AdmissionLane>,
        client: &ClientInFlight,
        flow: FlowKey,
        backlog: Option<SocketBacklog>,
        bytes: usize,
        mut deadline: Instant,
    ) -> Result<Option<AdmissionSlot>, Status> {
        let (_wait, unsent) = (trace::wait(RequestPhase::Throttle), &client.unsent);
        let is_crowded =
            self.in_flight.is_nearly_full() || (bytes >= UNCOUNTED_BYTES && self.in_flight.message_fill() > 0.75);
        if !unsent.allows_call() {
            CallOrigin::release_user_slot();
            if !self.may_park() || wait_in(&unsent.calls, deadline, || unsent.allows_call()).await.is_none() {
                return Err(self.budget().rejection().into());
            }
        }
        if !self.config.admission_control || self.lacks_leader() {
            return Ok(None);
        }
        let reject = |bound| {
            client.score().note_rejected(Instant::now());
            limits_reached::too_many(bound)
        };
        if let Some(mut backlog) = backlog {
            let (is_long, reserve) = (backlog.is_long(deadline), (deadline - Instant::now()) / BACKLOG_SHARE);
            deadline -= backlog.age;
            // Otherwise the rest of a long burst is better left in the socket.
            if is_long && !client.is_half_full() && !self.in_flight.is_half_full() {
                _ = timeout_at(deadline - reserve, backlog.end.changed()).await;
            }
            if Instant::now() >= deadline - reserve {
                return Err(reject(ClientBound::Time));
            }
        }
        match lane.enter(flow, deadline, is_crowded).await {
            Ok(slot) => Ok(Some(slot)),
            Err(Rejected::Overloaded) if !self.lacks_leader() => Err(reject(ClientBound::TimeAtStore)),
            Err(_) => Err(error::TIMEOUT.into()),
        }
    }
}

impl SocketBacklog {
    fn is_long(&self, deadline: Instant) -> bool {
        self.age > (deadline - braid_world::batch::now()) / BACKLOG_SHARE
    }
}

/// Reduces the timeout in `metadata` by the time that its call has `spent`. The margin for the response's way back does not shrink.
pub fn deduct(metadata: &mut MetadataMap, spent: Duration) {
    if let Some(timeout) = timeout_of(metadata.as_ref()) {
        let left = in_time_for(timeout).saturating_sub(spent);
        // Readers of the header subtract a margin of their own.
        set_timeout(metadata.as_mut(), left + (left - in_time_for(left)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queued_read_still_ends_well_before_its_deadline() {
        let mut metadata = MetadataMap::new();
        set_timeout(metadata.as_mut(), Duration::from_secs(3));
        deduct(&mut metadata, Duration::from_millis(2_700));
        assert_eq!(in_time_for(timeout_of(metadata.as_ref()).unwrap()).as_millis(), 199);
    }
}
