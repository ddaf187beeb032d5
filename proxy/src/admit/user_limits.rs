//! Limits on the requests in progress of single users (`braid admin limit`).
//!
//! A limited user has three [lanes](crate::admission), each with the user's limit: for gets, writes and scans. So the health checks and the
//! leader elections of a Kubernetes API server never wait behind that server's lists. A call keeps its slot until its response is sent.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use braid_proto::error;
use braid_proto::pb::RequestLimit;
use braid_store_client::trace::{self, RequestPhase};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tonic::{Request, Status};

use super::{CallDemand, CallOrigin};
use crate::admission::{AdmissionLane, AdmissionSlot, CallClass};
use crate::context::ProxyContext;
use crate::request_recorder::annotate;

/// A response of which nothing is sent for this long gives up its slot. Otherwise one unreachable client would block all others of its user.
const STALLED_AFTER: Duration = Duration::from_secs(2);

/// The lanes of each limited user: for gets, writes and scans.
#[derive(Default)]
pub struct UserLimits(ArcSwap<BTreeMap<String, [Arc<AdmissionLane>; 3]>>);

/// Keeps a call's slot in its user's lane while the response is sent, until all copies are dropped.
#[derive(Clone, Debug)]
pub struct SendingSlot(watch::Sender<()>);

impl UserLimits {
    /// Replaces all limits. Calls in progress keep counting, and the queued calls of a user that has lost its limit begin.
    pub fn set(&self, limits: &[RequestLimit]) {
        let (mut before, mut after) = (BTreeMap::clone(&self.0.load()), BTreeMap::new());
        for RequestLimit { user, requests, .. } in limits {
            let lanes = before.remove(user).unwrap_or_else(|| [(); 3].map(|()| AdmissionLane::of_user()));
            lanes.iter().for_each(|lane| lane.set_fixed_limit(Some(*requests as usize)));
            after.insert(user.clone(), lanes);
        }
        self.0.store(Arc::new(after));
        before.values().flatten().for_each(|lane| lane.set_fixed_limit(None));
    }

    /// The user and its lane for a call of `class`, if the user has a limit. `user` is not called while nobody has one.
    fn lane(
        &self,
        class: CallClass,
        user: impl FnOnce() -> Option<Arc<str>>,
    ) -> Option<(Arc<str>, Arc<AdmissionLane>)> {
        let limits = self.0.load();
        let user = (!limits.is_empty()).then(user)??;
        let [gets, writes, scans] = limits.get(&*user)?;
        let lane = Arc::clone(match class {
            CallClass::Get => gets,
            CallClass::Write | CallClass::LargeWrite => writes,
            CallClass::Scan => scans,
        });
        Some((user, lane))
    }
}

impl SendingSlot {
    pub fn new(slot: AdmissionSlot) -> Self {
        let (sender, mut progress) = watch::channel(());
        tokio::spawn(async move {
            while let Ok(Ok(())) = timeout(STALLED_AFTER, progress.changed()).await {}
            drop(slot);
        });
        Self(sender)
    }

    /// Records that a part of the response was sent.
    pub fn note_progress(&self) {
        self.0.send_replace(());
    }
}

impl ProxyContext {
    /// If the call's user has a limit, returns the wait for a slot, which the call's [`CallOrigin`] then keeps. A repeated call has its slot.
    pub(super) fn wait_for_user_slot<'a, T>(
        &'a self,
        request: &Request<T>,
        demand: &CallDemand,
        deadline: Instant,
    ) -> Option<impl Future<Output = Result<(), Status>> + use<'a, T>> {
        let user = || self.auth.known_user(request.metadata().as_ref(), request.extensions().get());
        let (user, lane) = self.heartbeater.user_limits.lane(demand.class, user)?;
        let flow = CallOrigin::with(|origin| origin.user_slot.is_none().then_some(origin.client.flow))??.of_any_host();
        let flow = if demand.class == CallClass::Scan { flow.of_range(&demand.range_end) } else { flow };
        self.note_if_permitted(request);
        // Boxed, because few calls need it.
        Some(Box::pin(async move {
            let _wait = trace::wait(RequestPhase::Throttle);
            annotate::user(&user);
            match lane.enter(flow, deadline, !self.may_park()).await {
                Ok(slot) => _ = CallOrigin::with(|origin| origin.user_slot = Some(Box::new(slot))),
                Err(_) if self.lacks_leader() => return Err(error::TIMEOUT.into()),
                Err(_) => {
                    annotate::over_quota();
                    return Err(error::TOO_MANY_REQUESTS.into());
                }
            }
            Ok(())
        }))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use futures::future::BoxFuture;
    use tokio::time::sleep;

    use super::*;
    use crate::admission::{FlowKey, Rejected};

    const TIMEOUT: Duration = Duration::from_secs(60);

    fn set(limits: &UserLimits, requests: Option<u32>) {
        limits.set(
            requests.map(|requests| RequestLimit { user: "ann".into(), requests, ..Default::default() }).as_slice(),
        );
    }

    /// A call on a connection from a host of its own.
    fn call(
        limits: &UserLimits,
        class: CallClass,
        connection: u64,
        is_crowded: bool,
    ) -> BoxFuture<'static, Result<AdmissionSlot, Rejected>> {
        let (_, lane) = limits.lane(class, || Some("ann".into())).expect("ann has a limit");
        let flow = FlowKey::new(&connection.to_string(), connection).of_any_host();
        async move { lane.enter(flow, Instant::now() + TIMEOUT, is_crowded).await }.boxed()
    }

    fn poll(call: &mut BoxFuture<'static, Result<AdmissionSlot, Rejected>>) -> Option<AdmissionSlot> {
        call.now_or_never().map(|slot| slot.expect("it is not rejected"))
    }

    #[tokio::test(start_paused = true)]
    async fn calls_beyond_the_limit_wait_fairly_and_gets_and_writes_pass_lists() {
        let limits = UserLimits::default();
        assert!(limits.lane(CallClass::Scan, || panic!("no user is identified without a limit")).is_none());
        set(&limits, Some(2));
        assert!(limits.lane(CallClass::Scan, || Some("bob".into())).is_none());
        let mut lists = [(); 5].map(|()| call(&limits, CallClass::Scan, 1, false));
        let mut slots: Vec<_> = lists.iter_mut().filter_map(poll).collect();
        let mut other = call(&limits, CallClass::Scan, 2, false);
        assert!(slots.len() == 2 && poll(&mut other).is_none());
        for class in [CallClass::Get, CallClass::Write, CallClass::LargeWrite] {
            assert!(poll(&mut call(&limits, class, 1, false)).is_some());
        }

        slots.pop();
        slots.push(poll(&mut other).expect("the connection without a slot is next"));
        assert!(poll(&mut lists[2]).is_none());
        set(&limits, Some(3));
        slots.push(poll(&mut lists[2]).expect("the limit was raised"));
        assert!(poll(&mut lists[3]).is_none());
        set(&limits, None);
        assert_eq!(lists[3..].iter_mut().filter_map(poll).count(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn the_queue_is_bounded_by_deadlines_and_by_memory() {
        let limits = UserLimits::default();
        set(&limits, Some(1));
        let (_slot, begun) = (call(&limits, CallClass::Scan, 1, true).await.expect("a free slot"), Instant::now());
        let mut queued = call(&limits, CallClass::Scan, 1, false);
        assert!(poll(&mut queued).is_none());
        assert!(call(&limits, CallClass::Scan, 1, true).await.is_err() && begun.elapsed().is_zero());
        assert!(queued.await.is_err() && (TIMEOUT / 2..TIMEOUT).contains(&begun.elapsed()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_response_keeps_its_slot_until_it_is_sent_or_stalls() {
        let limits = UserLimits::default();
        set(&limits, Some(1));
        let sending = SendingSlot::new(call(&limits, CallClass::Scan, 1, false).await.expect("a free slot"));
        let mut next = call(&limits, CallClass::Scan, 2, false);
        for _ in 0..4 {
            sleep(STALLED_AFTER / 2).await;
            sending.note_progress();
            assert!(poll(&mut next).is_none());
        }
        let stalled = Instant::now();
        drop(SendingSlot::new(next.await.expect("the response has stalled")));
        call(&limits, CallClass::Scan, 3, false).await.expect("the response was sent");
        assert_eq!(stalled.elapsed().as_secs(), STALLED_AFTER.as_secs());
    }
}
