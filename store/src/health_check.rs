//! A store's part of [`braid_host::liveness::stall_detector`]: it tells its host whether the sequencer answers, and turns callers away
//! while its log hangs.
//!
//! A raft worker that hangs never learns that its leaders were replaced. So requests and watches are sent away from here (rule V2).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use braid_host::Host;
use braid_host::liveness::stall_detector::HostComponent;
use braid_placement_client::PlacementClient;
use braid_world::clocks::MonotonicTime;
use braid_world::sabotage;
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::region::StoreContext;

const CHECK_EVERY: Duration = Duration::from_millis(100);
/// After this many checks without any answer from placement, an idle store probes the sequencer. Heartbeats come sooner.
const PROBE_AFTER: u32 = 11;

pub async fn run(
    host: Arc<Host>,
    context: Arc<StoreContext>,
    placement: Arc<PlacementClient>,
    heartbeat_trigger: Arc<Notify>,
) {
    let (mut contact, mut complaint) = (SequencerContact::default(), None);
    host.stall_detector().record_progress(HostComponent::Sequencer, MonotonicTime::monotonic());
    let mut epoch = 0;
    loop {
        sleep(CHECK_EVERY).await;
        // A new sequencer is a new placement leader, which does not know this store's regions yet.
        let previous = std::mem::replace(&mut epoch, context.sequencer.max_seen_revision().0);
        if previous != 0 && previous != epoch {
            heartbeat_trigger.notify_one();
        }
        let (now, (numbers, waits)) = (MonotonicTime::monotonic(), context.sequencer.progress());
        match contact.check(numbers, placement.response_count(), waits) {
            SequencerHealth::Healthy => host.stall_detector().record_progress(HostComponent::Sequencer, now),
            SequencerHealth::Probe => context.sequencer.probe(Box::new(drop)),
            SequencerHealth::Waiting => {}
        }
        let before = std::mem::replace(&mut complaint, host.stall_detector().stall_reason(now));
        match complaint {
            _ if complaint == before => {}
            Some(why) => {
                tracing::warn!(why, "this store cannot finish requests; transferring leadership where possible")
            }
            None => tracing::info!("this store can finish requests again"),
        }
        let hangs = matches!(host.stall_detector().stalled(now), Some(HostComponent::Log(_)));
        sabotage!(V2, let hangs = false);
        context.log_hangs.store(hangs, Ordering::Relaxed);
        if hangs {
            context.hooks.publisher.disconnect_all();
        }
    }
}

/// Follows the answers of placement to this process. Pure.
#[derive(Debug, Default)]
struct SequencerContact {
    /// Answers of the sequencer so far.
    sequencer_responses: u64,
    /// Other answers of placement's leader so far.
    calls: u64,
    /// Checks in a row without either.
    quiet: u32,
    /// Whether the sequencer was asked since its last answer.
    awaits_response: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SequencerHealth {
    /// The sequencer answers, as far as is known.
    Healthy,
    /// Only a request can tell.
    Probe,
    /// A request waits.
    Waiting,
}

impl SequencerContact {
    /// `waits`: a request waits for the sequencer now.
    fn check(&mut self, numbers: u64, calls: u64, waits: bool) -> SequencerHealth {
        let has_answered = std::mem::replace(&mut self.sequencer_responses, numbers) != numbers;
        let is_heard = std::mem::replace(&mut self.calls, calls) != calls;
        self.quiet = if has_answered || is_heard { 0 } else { self.quiet.saturating_add(1) };
        self.awaits_response = !has_answered && (self.awaits_response || waits || self.quiet >= PROBE_AFTER);
        match (self.awaits_response, waits) {
            (false, _) => SequencerHealth::Healthy,
            (true, false) => SequencerHealth::Probe,
            (true, true) => SequencerHealth::Waiting,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_store_asks_the_sequencer_only_when_heartbeats_fail_and_then_until_it_answers() {
        let mut contact = SequencerContact::default();
        assert!((0..=100).all(|check| contact.check(0, check / 10, false) == SequencerHealth::Healthy));
        assert!((1..PROBE_AFTER).all(|_| contact.check(0, 10, false) == SequencerHealth::Healthy));
        assert_eq!(contact.check(0, 10, false), SequencerHealth::Probe);
        assert_eq!(contact.check(0, 11, true), SequencerHealth::Waiting, "a heartbeat is no revision");
        assert_eq!(contact.check(0, 12, false), SequencerHealth::Probe, "the request was given up");
        assert_eq!(contact.check(1, 12, true), SequencerHealth::Healthy, "under load, some request always waits");
    }
}
