//! The shell around [`braid_store_core::commit_groups`]. A lone request begins its commit group itself. Under load a task does, after the
//! runtime has looked at its connections once more.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use braid_store_core::commit_groups::{CommitGroupId, CommitGroups, WaitingCounts};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout_at;

use super::{RegionPeer, StoreContext};

#[derive(Default)]
pub struct StoreCommitGroups {
    state: Mutex<CommitGroupsState>,
    /// Tells the task that the next commit group is due sooner.
    sooner: Arc<Notify>,
}

#[derive(Default)]
struct CommitGroupsState {
    groups: CommitGroups<WaitingRegion>,
    /// When the task that begins commit groups checks them next. 0: it is awake. `None`: there is no task.
    task_wakes_ms: Option<u64>,
}

struct WaitingRegion {
    region: Weak<RegionPeer>,
    /// Not reached through `region`, because that could drop the region under the lock of the commit groups.
    counted: Arc<CountedRequests>,
    since_ms: u64,
}

impl WaitingRegion {
    /// When it has joined, if all its requests are deferred. Another request calls [`join`] after it is counted, so none is overlooked.
    fn deferred_since(&self) -> Option<u64> {
        let CountedRequests { urgent, deferrable, .. } = &*self.counted;
        (urgent.load(Ordering::Relaxed) + deferrable.load(Ordering::Relaxed) == 0).then_some(self.since_ms)
    }
}

impl StoreCommitGroups {
    /// See [`CommitGroups::note_cpu_wait`].
    pub fn note_cpu_wait(&self, wait: Duration) {
        self.state.lock().groups.note_cpu_wait(wait.as_millis() as u64);
    }

    fn wake_if_due_sooner(&self, state: &mut CommitGroupsState) {
        if state.groups.due().zip(state.task_wakes_ms).is_some_and(|(due, wakes)| due < wakes) {
            state.task_wakes_ms = Some(0);
            self.sooner.notify_one();
        }
    }
}

/// The requests of a region that are counted for the next commit group. Without any, the region does not wait for one.
#[derive(Default)]
pub struct CountedRequests {
    urgent: AtomicUsize,
    deferrable: AtomicUsize,
    deferred: AtomicUsize,
}

impl CountedRequests {
    /// Counts `held`. If that is more than before, returns whether the region is new to the commit group, and the additional requests.
    pub fn raise(&self, held: WaitingCounts) -> Option<(bool, WaitingCounts)> {
        let urgent = self.urgent.fetch_max(held.urgent, Ordering::Relaxed);
        let deferrable = self.deferrable.fetch_max(held.deferrable, Ordering::Relaxed);
        let deferred = self.deferred.fetch_max(held.deferred, Ordering::Relaxed);
        let more = WaitingCounts {
            urgent: held.urgent.saturating_sub(urgent),
            is_eager: held.is_eager && held.urgent > urgent,
            deferrable: held.deferrable.saturating_sub(deferrable),
            deferred: held.deferred.saturating_sub(deferred),
        };
        (more != WaitingCounts::default()).then_some((urgent + deferrable + deferred == 0, more))
    }

    /// Their commit group has begun.
    pub fn clear(&self) {
        self.urgent.store(0, Ordering::Relaxed);
        self.deferrable.store(0, Ordering::Relaxed);
        self.deferred.store(0, Ordering::Relaxed);
    }
}

/// A commit group under way. It ends with the first of its entries, so that a slow region delays no others, or when it turns out to have
/// none.
pub struct CommitGroup {
    context: Weak<StoreContext>,
    id: CommitGroupId,
    has_ended: AtomicBool,
    /// Whether one of its regions needs the sequencer.
    pub needs_sequencer: bool,
}

impl CommitGroup {
    /// Lets the next commit group begin. Takes no lock of a region.
    pub fn end(&self) {
        if !self.has_ended.swap(true, Ordering::Relaxed)
            && let Some(context) = self.context.upgrade()
        {
            let mut state = context.commit_groups.state.lock();
            state.groups.end(self.id, context.now());
            context.commit_groups.wake_if_due_sooner(&mut state);
        }
    }
}

impl Drop for CommitGroup {
    fn drop(&mut self) {
        self.end();
    }
}

/// Adds requests to the next commit group, and their region unless it waits already. The caller holds no lock of a region.
pub fn join(context: &Arc<StoreContext>, region: Option<&RegionPeer>, requests: WaitingCounts) {
    let mut state = context.commit_groups.state.lock();
    let (is_quiet, now) = (state.groups.is_quiet(), context.now());
    let region = region.map(|region| WaitingRegion {
        region: region.weak(),
        counted: Arc::clone(&region.counted_held),
        since_ms: now,
    });
    state.groups.join(region, requests.urgent);
    if requests.deferrable > 0 {
        state.groups.add_deferrable(requests.deferrable, now);
    }
    if requests.is_eager {
        state.groups.mark_eager();
    }
    if requests.deferred > 0 {
        state.groups.add_deferred(now);
    }
    if is_quiet && let Some(begun) = state.groups.begin_needed(now, WaitingRegion::deferred_since) {
        drop(state);
        run(context, begun);
    } else if state.task_wakes_ms.is_some() {
        context.commit_groups.wake_if_due_sooner(&mut state);
    } else {
        state.task_wakes_ms = Some(0);
        drop(state);
        context.runtime.spawn(begin_when_due(Arc::downgrade(context)));
    }
}

async fn begin_when_due(store: Weak<StoreContext>) {
    loop {
        tokio::task::yield_now().await;
        let Some(context) = store.upgrade() else { return };
        let (begun, due) = {
            let mut state = context.commit_groups.state.lock();
            let next = (state.groups.begin_needed(context.now(), WaitingRegion::deferred_since), state.groups.due());
            state.task_wakes_ms = next.1;
            next
        };
        if let Some(begun) = begun {
            run(&context, begun);
        }
        let Some(due) = due else { return };
        let (due, sooner) = (context.started + Duration::from_millis(due), Arc::clone(&context.commit_groups.sooner));
        // A sleeping task must not keep the database of a closed store open.
        drop(context);
        _ = timeout_at(due, sooner.notified()).await;
    }
}

/// Has each region make its batch, and asks the sequencer once for all of them.
fn run(context: &Arc<StoreContext>, (id, regions): (CommitGroupId, Vec<WaitingRegion>)) {
    let upgrade = |waiting: &WaitingRegion| waiting.region.upgrade();
    let asks = regions.iter().filter_map(upgrade).any(|region| region.pipeline().needs_sequencer());
    let group = Arc::new(CommitGroup {
        context: Arc::downgrade(context),
        id,
        has_ended: AtomicBool::new(false),
        needs_sequencer: asks,
    });
    // Entries that wait for no numbers are proposed now, the others by callbacks. The last of these drops `later`.
    let (mut now, later) = (braid_host::ProposalBurst::default(), Arc::default());
    let mut requests = Vec::with_capacity(regions.len());
    for region in regions.iter().filter_map(upgrade) {
        now.include(region.handle());
        region.begin_batch(&group, &later, &mut requests);
    }
    drop(later);
    context.sequencer.request_all(requests);
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::region_response;
    use futures::future::join_all;
    use tokio::time::Instant;

    use super::*;
    use crate::tests::TestStore;

    #[tokio::test]
    async fn puts_in_fifty_regions_share_their_requests_to_the_sequencer() {
        let (store, begun) = (TestStore::open(50), Instant::now());
        // At first there are no leaders. And on a busy machine, each put may end before the next one comes.
        loop {
            let before = store.context.sequencer.progress().0;
            let answers = join_all((1..=50).map(|region| store.put(region, "k", 1))).await;
            let asked = store.context.sequencer.progress().0 - before;
            if asked <= 2
                && answers.iter().all(|response| matches!(response.result, Some(region_response::Result::Put(_))))
            {
                break;
            }
            assert!(begun.elapsed() < Duration::from_secs(60), "{asked} requests");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        store.close().await;
    }
}
