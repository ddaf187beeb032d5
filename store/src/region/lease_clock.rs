//! The store's [`LeaseClock`]: heartbeats and ticks set it, and all regions read it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use braid_store_core::pipeline::LeaseClock;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::StoreContext;

/// How long a tick waits for its confirmation. A later one serves the next tick.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(100);
/// Stands for a [`LeaseClock::ended_below`] of `None`.
const NO_REVISION: i64 = -1;

/// The default is that of a store that has just started, and has not heard from placement.
pub struct SharedLeaseClock {
    confirmed: AtomicU64,
    ended_below: AtomicI64,
    has_heard_placement: AtomicBool,
    /// Whether clients can reach the cluster, by placement's last response.
    is_open: AtomicBool,
    /// Whether a request for a confirmation is outstanding.
    is_confirming: AtomicBool,
}

impl Default for SharedLeaseClock {
    fn default() -> Self {
        Self {
            confirmed: 0.into(),
            ended_below: NO_REVISION.into(),
            has_heard_placement: false.into(),
            is_open: false.into(),
            is_confirming: false.into(),
        }
    }
}

impl SharedLeaseClock {
    /// The clock of a store without placement and ticks, whose cluster always serves.
    #[cfg(test)]
    pub fn always_confirmed() -> Self {
        let clock = Self { confirmed: u64::MAX.into(), ..Self::default() };
        clock.on_heartbeat(true, None);
        clock
    }

    pub fn get(&self) -> LeaseClock {
        let ended_below = Some(self.ended_below.load(Ordering::Acquire)).filter(|revision| *revision != NO_REVISION);
        LeaseClock { confirmed: self.confirmed.load(Ordering::Acquire), ended_below }
    }

    /// Takes what placement has responded to a heartbeat.
    pub fn on_heartbeat(&self, is_open: bool, ended_below: Option<i64>) {
        self.ended_below.fetch_max(ended_below.unwrap_or(NO_REVISION), Ordering::AcqRel);
        self.is_open.store(is_open, Ordering::Release);
        self.has_heard_placement.store(true, Ordering::Release);
    }

    /// Before this is true, the store does not know which leases have ended, so it must neither renew nor grant any (rule L7).
    pub fn has_heard_placement(&self) -> bool {
        self.has_heard_placement.load(Ordering::Acquire)
    }

    pub(super) fn is_open(&self) -> bool {
        self.is_open.load(Ordering::Acquire)
    }

    /// Whether placement has said that the cluster is being filled, and rejects clients.
    pub fn is_cluster_closed(&self) -> bool {
        self.has_heard_placement() && !self.is_open()
    }

    fn confirm(&self, now: u64) {
        if self.is_open() {
            self.confirmed.fetch_max(now, Ordering::AcqRel);
        }
    }
}

impl StoreContext {
    /// Confirms that the cluster serves clients, before a tick lets leases expire (rule L6). The evidence is a bound. A heartbeat's response
    /// would not do, because a leader of placement still sends those for a while after it has lost its quorum.
    pub async fn confirm_lease_clock(self: &Arc<Self>) {
        if self.active.leases() == 0 {
            return self.lease_clock.confirm(self.now());
        }
        if self.lease_clock.is_confirming.swap(true, Ordering::AcqRel) {
            return;
        }
        let (context, (done, answered)) = (Arc::downgrade(self), oneshot::channel());
        self.sequencer.request(
            0,
            Box::new(move |bound| {
                let Some(context) = context.upgrade() else { return };
                if bound.is_ok() {
                    context.lease_clock.confirm(context.now());
                }
                context.lease_clock.is_confirming.store(false, Ordering::Release);
                _ = done.send(());
            }),
        );
        _ = timeout(CONFIRM_TIMEOUT, answered).await;
    }
}
