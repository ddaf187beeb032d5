//! Admission to each store. A store that is weak, or has hot regions, is flooded by a part of the requests, while the others are answered
//! quickly. So each store has limits of its own, one for each kind of work, because quick reads would hide a queue of writes.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use braid_proto::elections::plus_round_trips;
use braid_proto::id::StoreId;
use braid_proto::limits_reached;
use braid_proto::pb::ClientBound;
use braid_proto::pb::region_request::Op;
use braid_world::batch;
use parking_lot::RwLock;
use tokio::time::Instant;
use tonic::Status;

use crate::admission::{Admission, Flow, Slot};
use crate::retry::Kind;
use crate::route::Route;
use crate::trace::{self, Phase};

/// How long requests take at a store that is flooded. That is longer than the client port's target, because refusals cost less there.
const TARGET: Duration = Duration::from_millis(250);

/// Requests of one kind wait for the same things.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Work {
    Write,
    Get,
    Range,
}

/// The admissions of all stores, by [`Work`].
#[derive(Default)]
pub(super) struct StoreAdmissions(RwLock<HashMap<StoreId, [Arc<Admission>; 3]>>);

impl Work {
    /// `None` for requests that are never queued.
    pub fn of(op: &Op, kind: Kind) -> Option<Self> {
        match op {
            Op::Read(read) if read.range.as_ref().is_some_and(|range| !range.range_end.is_empty()) => Some(Self::Range),
            Op::Read(_) | Op::Txn(_) if kind == Kind::Read => Some(Self::Get),
            Op::Put(_) | Op::DeleteRange(_) | Op::Txn(_) | Op::GrantLease(_) | Op::RevokeLease(_) => Some(Self::Write),
            _ => None,
        }
    }
}

impl StoreAdmissions {
    /// Waits for a slot at `store`. `None`: the route has changed meanwhile.
    ///
    /// # Errors
    /// The request's turn does not come in time.
    pub async fn enter(
        &self,
        route: &Route,
        store: StoreId,
        (flow, work): (Flow, Work),
        deadline: Instant,
    ) -> Result<Option<Slot>, Status> {
        let now = batch::now();
        if let Some(slot) = self.0.read().get(&store).and_then(|all| all[work as usize].try_enter(now, deadline)) {
            return Ok(Some(slot));
        }
        let new = || std::array::from_fn(|_| Admission::new(plus_round_trips(TARGET)));
        let waiting = self.0.write().entry(store).or_insert_with(new)[work as usize].queue(flow, now, deadline, false);
        let refusal = || limits_reached::too_many(ClientBound::TimeAtStore);
        let turn = waiting.ok_or_else(refusal)?.turn();
        // Boxed, because few requests get here.
        Box::pin(async {
            let _wait = trace::wait(Phase::Throttle);
            tokio::select! {
                biased;
                slot = turn => slot.map(Some).ok_or_else(refusal),
                () = route.changed() => Ok(None),
            }
        })
        .await
    }
}
