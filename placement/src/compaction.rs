//! Compaction: the cluster has one boundary, and placement decides it.
//!
//! ```text
//!  compact(r) ─► check: r > compacted, r <= the sequencer's confirmed counter ─► commit ─► marks
//!                                                                                                  │
//!         from its response on, every answer of the sequencer contains the boundary (rule C3) ◄────┘
//!  await_dropped(r) ─► heartbeats tell the stores ─► every live store has processed all of its history
//! ```
//!
//! A compaction is complete once it is committed: reads below the boundary are rejected, whatever is still on disk. Stores discard history
//! in their own time. Clients that want to wait for that (`physical`) do so here.
//!
//! Automatic compaction takes its revision from `auto`, and lowers it to the oldest history cursor ([`cursor_scan`]).

use std::sync::Arc;
use std::time::Duration;

use braid_common::task_monitor::TaskMonitor;
use braid_control::pb::Compact;
use braid_control::pb::placement_command::Op;
use braid_proto::error::{self, EtcdStatus};
use braid_proto::id::{Revision, StoreId, Term};
use braid_proto::pb::cluster_event::Kind;
use braid_proto::pb::number_response::Refusal;
use braid_world::sabotage;
use tokio::sync::oneshot;
use tokio::time::{Instant, MissedTickBehavior};

use crate::context::event_log::event;
use crate::context::{NO_MAJORITY, PlacementContext};
use crate::state::PlacementApplyResult;
use crate::state::state_machine::ProposeError;

mod auto;
pub mod cursor_scan;
pub mod findings;
pub use auto::AutoCompaction;
use auto::AutoCompactor;

/// How long a compaction waits for placement's group.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the wait for stores checks the time, because a store may have died.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, PartialEq, Eq)]
pub enum CompactionFailure {
    /// etcd rejects such a revision, too.
    Judged {
        /// The newest revision at that time.
        newest: Revision,
        error: EtcdStatus,
    },
    /// This member does not lead. Ask another one.
    NotLeader,
    /// The change has certainly not been made. Try again later.
    NotYet(String),
    /// The change may have been made.
    Unknown(String),
}

/// Raises the compacted revision to `revision`. Returns the newest revision.
pub async fn compact(
    context: &PlacementContext,
    term: Term,
    revision: Revision,
) -> Result<Revision, CompactionFailure> {
    let bound = context.sequencer.read_revision().await;
    let newest = match bound.refusal {
        None => Revision(bound.base),
        Some(Refusal::NotLeader(_)) => return Err(CompactionFailure::NotLeader),
        Some(Refusal::OutdatedAuth(_)) => unreachable!("the request has no version of users"),
        Some(Refusal::Busy(why) | Refusal::Behind(why) | Refusal::Stale(why)) => {
            return Err(CompactionFailure::NotYet(why));
        }
    };
    let refused = |error| Err(CompactionFailure::Judged { newest, error });
    // Checked in the same order as in etcd.
    if !context.replica.read(|state| state.marks().may_compact(revision)) {
        return refused(error::COMPACTED);
    }
    if revision > newest {
        return refused(error::FUTURE_REVISION);
    }
    let (sender, receiver) = oneshot::channel();
    let sequencer = Arc::clone(&context.sequencer);
    context.replica.propose_then(
        term,
        Op::Compact(Compact { revision: revision.0 }),
        Box::new(move |result| {
            // On the apply thread, before the client gets its answer, and even if the client has gone.
            let is_done = result == Ok(PlacementApplyResult::Done);
            sabotage!(C3, let is_done = false);
            if is_done {
                sequencer.take_marks();
            }
            _ = sender.send(result);
        }),
    );
    match tokio::time::timeout(COMMIT_TIMEOUT, receiver).await {
        Ok(Ok(Ok(PlacementApplyResult::Done))) => {
            metrics::counter!("braid_compactions_total").increment(1);
            tracing::info!(%revision, "compacted");
            let text = || format!("the history before revision {} was compacted", revision.0);
            context.event_log.record(event(term, Kind::Compaction), text);
            Ok(newest)
        }
        // Another compaction was faster.
        Ok(Ok(Ok(_))) => refused(error::COMPACTED),
        Ok(Ok(Err(ProposeError::NotLeader))) => Err(CompactionFailure::NotLeader),
        Ok(Ok(Err(error @ ProposeError::Overloaded))) => Err(CompactionFailure::NotYet(error.to_string())),
        Ok(Ok(Err(error @ ProposeError::Unknown))) => Err(CompactionFailure::Unknown(error.to_string())),
        Ok(Err(_)) => Err(CompactionFailure::Unknown("the member is stopping".to_owned())),
        Err(_) => Err(CompactionFailure::Unknown(NO_MAJORITY.to_owned())),
    }
}

/// Waits until every live store has discarded the history below `revision`. Returns false if this member no longer leads in `term`. There
/// is no time limit: callers set their own.
pub async fn await_dropped(context: &PlacementContext, term: Term, revision: Revision) -> bool {
    // Every heartbeat wakes this task, so all stores are checked only when the awaited store is done.
    let mut awaited: Option<StoreId> = None;
    loop {
        let next_report = context.report_arrived.notified();
        if context.leader_term() != Some(term) {
            return false;
        }
        let now = Instant::now();
        {
            let mut leader_cache = context.leader_cache(term);
            leader_cache.drop_below = leader_cache.drop_below.max(revision.0);
            let liveness = &leader_cache.liveness;
            awaited = context.replica.read(|state| {
                let is_busy = |id: &StoreId| {
                    let is_present = state.store(*id).is_some_and(|record| record.removed.is_none());
                    is_present && !liveness.has_dropped(*id, revision.0) && liveness.is_up(*id, now)
                };
                awaited.into_iter().chain(state.stores().map(|record| StoreId(record.store.id))).find(is_busy)
            });
            if awaited.is_none() {
                return true;
            }
        }
        _ = tokio::time::timeout(POLL_INTERVAL, next_report).await;
    }
}

/// Compacts automatically according to `mode` while this member leads, checking every `tick`. A follower samples the newest revision as
/// well: otherwise nothing would be compacted if leaders change more often than once per window.
pub async fn run_auto_compaction(context: &PlacementContext, mode: AutoCompaction, tick: Duration) {
    if mode == AutoCompaction::Off {
        return std::future::pending().await;
    }
    let begin = Instant::now();
    let mut compactor = AutoCompactor::new(mode, Duration::ZERO);
    let monitor = TaskMonitor::new("compact the history automatically");
    let mut ticks = tokio::time::interval(tick);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // The revision of a compaction that cursors have held back.
    let mut held_back: Option<i64> = None;
    loop {
        ticks.tick().await;
        let sequencer = context.sequencer.status();
        // A follower knows the last revision at the time when the last window was requested. That may be lower, and then more history is
        // kept.
        let newest = match sequencer.serving {
            true => sequencer.revision,
            false => context.replica.read(|state| state.window().given),
        };
        let boundary = compactor.tick(begin.elapsed(), newest.0);
        let Some(term) = context.leader_term().filter(|_| sequencer.serving) else {
            monitor.clear();
            continue;
        };
        // The compactor repeats a compaction at its next sample, which is too late for a store that is filling up.
        let urgent = held_back.take_if(|_| cursor_scan::short_store(&context.leader_cache(term)).is_some());
        let Some(boundary) = boundary.or(urgent) else { continue };
        if must_wait(context, term) {
            monitor.clear();
            continue;
        }
        let allowed = cursor_scan::allowed_boundary(context, term, boundary).await;
        held_back = (allowed != Ok(boundary)).then_some(boundary);
        let allowed = match allowed {
            Ok(allowed) => allowed,
            Err(why) => {
                monitor.fail(&format_args!("the history cursors cannot be read: {why}"));
                continue;
            }
        };
        // Reading the cursors takes time, in which the cluster may have been closed.
        if allowed == 0 || must_wait(context, term) {
            monitor.clear();
            continue;
        }
        match compact(context, term, Revision(allowed)).await {
            // A client or the previous leader may have compacted at the same revision. That counts as done.
            Ok(_) | Err(CompactionFailure::Judged { error: error::COMPACTED, .. }) => {
                if allowed == boundary {
                    compactor.compacted(boundary, begin.elapsed());
                }
                monitor.clear();
            }
            Err(failed) => _ = monitor.fail(&format_args!("{failed:?}")),
        }
    }
}

/// Whether nothing may be compacted automatically now. Backups and other clusters' changes can only be taken above the compacted revision.
/// An empty cluster may be about to get some, and its newest revision rises with every change of placement's leader.
fn must_wait(context: &PlacementContext, term: Term) -> bool {
    // As in etcd, where `CORRUPT` forbids compactions, too.
    let is_closed = context.replica.read(|state| state.is_closed());
    let leader_cache = context.leader_cache(term);
    is_closed || !leader_cache.is_used || leader_cache.liveness.is_restoring(Instant::now())
}
