//! Determines where a watch without a start revision begins (rule F6).
//!
//! Such a watch must receive everything that its client writes after the request, even if the client does not wait for the confirmation
//! that the watch was created, and nothing that was acknowledged before. Revisions are assigned elsewhere, so neither is automatic:
//!
//! 1. When the request arrives, the sequencer is asked for a bound, and the watch begins after it. Whatever was acknowledged before is at
//!    or below it (rule R2).
//! 2. A write that arrives at this process in the meantime could get its number from another process, maybe before the response about the
//!    bound. So it first waits for a separate request ([`WatchStarts::wait_for_bounds`]). These are answered in order, so its number is
//!    higher. This costs a round trip to the sequencer, and nothing while no watch is being created.
//! 3. Without a sequencer there are no writes, but watches are still created: they begin after the newest revision that this process had
//!    heard of, or had returned to any client, when the request arrived. Every later write has a higher number. The watch may receive
//!    events that were acknowledged elsewhere a moment before, but not older ones, because this process asks the sequencer at least once
//!    per `CHECK_INTERVAL`.
//!
//! If a client writes through *another* server before it has received the confirmation that its watch was created, the watch may miss the
//! event, because it cannot be told from one that was acknowledged a moment before.

use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use braid_placement_client::RevisionClient;
use braid_proto::election_timing::plus_round_trips;
use braid_store_client::RequestContext;
use braid_store_client::read_revision::{self, ReadBound};
use braid_store_client::trace::{self, RequestPhase};
use braid_world::sabotage;
use futures::future::BoxFuture;
use tokio::sync::{oneshot, watch};
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::read_state::seen_revision::SeenRevision;

/// How long to wait for the sequencer before the last known revision is used.
const SEQUENCER_TIMEOUT: Duration = Duration::from_millis(250);
/// Interval for checking whether this process still learns of new revisions.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub struct WatchStarts {
    sequencer: Arc<RevisionClient>,
    seen: Arc<SeenRevision>,
    /// Watches that are being created and wait for a bound.
    beginning: AtomicUsize,
    /// The sequencer does not respond, so there is no point in waiting for it.
    alone: AtomicBool,
}

/// A watch that is being created.
struct WatchStartGuard(Arc<WatchStarts>);

impl Drop for WatchStartGuard {
    fn drop(&mut self) {
        self.0.beginning.fetch_sub(1, Ordering::SeqCst);
    }
}

impl WatchStarts {
    /// Uses the revisions known to `sequencer`, and those returned to clients.
    pub fn new(sequencer: Arc<RevisionClient>, seen: Arc<SeenRevision>) -> Arc<Self> {
        Arc::new(Self { sequencer, seen, beginning: AtomicUsize::new(0), alone: AtomicBool::new(false) })
    }

    /// The newest revision that is known to have been assigned, and the newest compacted one.
    pub fn max_seen_revision(&self) -> ReadBound {
        ReadBound {
            revision: self.sequencer.max_seen_revision().1.max(self.seen.revision()),
            compacted: self.sequencer.compacted(),
        }
    }

    /// A bound, requested when this is called, or otherwise the newest revision known at that time. `begins` says whether a watch starts
    /// after it.
    pub fn bound(self: &Arc<Self>, begins: bool) -> BoxFuture<'static, ReadBound> {
        self.bound_or(self.max_seen_revision(), begins)
    }

    /// Like [`Self::bound`], but waits for the sequencer however long that takes.
    pub fn confirmed_bound(self: &Arc<Self>, begins: bool) -> BoxFuture<'static, ReadBound> {
        self.bound_or(ReadBound { revision: 0, compacted: 0 }, begins)
    }

    /// Returns what was `heard` if the sequencer does not respond, unless that is nothing.
    fn bound_or(self: &Arc<Self>, heard: ReadBound, begins: bool) -> BoxFuture<'static, ReadBound> {
        sabotage!(
            F6,
            if heard.revision > 0 {
                return Box::pin(ready(ReadBound { revision: heard.revision + 1, ..heard }));
            }
        );
        if heard.revision > 0 && self.alone.load(Ordering::Relaxed) {
            return Box::pin(ready(heard));
        }
        let beginning = begins.then(|| {
            self.beginning.fetch_add(1, Ordering::SeqCst);
            WatchStartGuard(Arc::clone(self))
        });
        let (starts, question) = (Arc::clone(self), read_revision::request(&self.sequencer));
        Box::pin(async move {
            let _until_answered = beginning;
            if let Ok(Ok(bound)) = timeout(plus_round_trips(SEQUENCER_TIMEOUT), question).await {
                return bound;
            }
            if heard.revision > 0 {
                starts.alone.store(true, Ordering::Relaxed);
                return heard;
            }
            // There is nothing else to begin at.
            loop {
                match read_revision::take(&starts.sequencer, RequestContext::internal(plus_round_trips(CHECK_INTERVAL)))
                    .await
                {
                    Ok(bound) => return bound,
                    Err(error) => tracing::warn!(error = error.message(), "watches are waiting for the sequencer"),
                }
            }
        })
    }

    /// Lets a write continue once every watch that was requested before it has its bound.
    pub async fn wait_for_bounds(&self) {
        if self.beginning.load(Ordering::SeqCst) > 0 {
            let _wait = trace::wait(RequestPhase::Number);
            // Without a response, the write gets no number either, or the watches begin after the last known revision.
            _ = timeout(plus_round_trips(SEQUENCER_TIMEOUT), read_revision::request(&self.sequencer)).await;
        }
    }

    /// Checks whether new revisions become known, and asks if they do not, until `stop` becomes true.
    pub async fn run(&self, mut stop: watch::Receiver<bool>) {
        tokio::select! {
            biased;
            () = self.run_checks() => {}
            // An error means that the proxy no longer exists.
            _ = stop.wait_for(|stop| *stop) => {}
        }
    }

    async fn run_checks(&self) {
        let mut ticks = interval(CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut known = 0;
        loop {
            ticks.tick().await;
            if self.max_seen_revision().revision == known || self.alone.load(Ordering::Relaxed) {
                while !self.is_answered().await {
                    // The request may be rejected immediately.
                    tokio::time::sleep(SEQUENCER_TIMEOUT).await;
                }
            }
            known = self.max_seen_revision().revision;
        }
    }

    /// Sends a request, and waits for the response while the request is pending.
    async fn is_answered(&self) -> bool {
        let (sender, mut question) = oneshot::channel();
        self.sequencer.probe(Box::new(move |response| _ = sender.send(response.is_ok())));
        let response = match timeout(plus_round_trips(CHECK_INTERVAL), &mut question).await {
            Ok(response) => response,
            Err(_) => {
                self.alone.store(true, Ordering::Relaxed);
                question.await
            }
        };
        let is_answered = response == Ok(true);
        self.alone.store(!is_answered, Ordering::Relaxed);
        is_answered
    }
}

#[cfg(test)]
mod tests;
