//! The scripts of the scenarios in which `health` is tested: a client keeps putting, and an operator keeps asking.

use std::convert::Infallible;
use std::time::Duration;

use braid_judges::KvOpRequest;
use futures::future::join;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::fault_scenarios::{KEY, ScenarioResult};
use super::{RESPONSE_TIMEOUT, SimClients, call};
use crate::computers;
use crate::faults::RequestedFault;
use crate::health::{CallOutcomes, FAILING};
use crate::net::ComputerId;

/// The pause between two puts, and between two questions during handovers.
const PAUSE: Duration = Duration::from_millis(100);
/// The pause between two questions while a store fails.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Stores report once a second. So many handovers, this far apart, fall into every part of that second.
const HANDOVERS: u32 = 6;
const HANDOVER_INTERVAL: Duration = Duration::from_millis(2_167);

impl SimClients {
    /// Puts at `near` while the store of the `leader` fails, for a little longer than `health` may take to notice (rule V4).
    pub(super) async fn put_at_failing_store(&self, near: ComputerId, leader: ComputerId) {
        let length = FAILING + 3 * POLL_INTERVAL;
        self.request_fault(RequestedFault::FailPuts(leader, length)).await;
        _ = timeout(length, join(self.keep_putting(near), self.poll_health_while_puts_fail(near))).await;
    }

    async fn poll_health_while_puts_fail(&self, server: ComputerId) -> Infallible {
        loop {
            let calls = self.cluster_state.history.borrow().calls(computers::elapsed());
            if self.request_health(self.connect_at(server)).await.is_ok() && calls == CallOutcomes::Failing {
                tracing::info!("`health` has answered after half a minute of failing calls");
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Lets the `servers` lead placement in turn, so that some new leader hears of a region before it hears its followers' stores
    /// (rule K3).
    pub(super) async fn hand_over_placement(&self, servers: [ComputerId; 3]) -> ScenarioResult {
        let begun = Instant::now();
        let hand_over = async {
            for (round, next) in (1..=HANDOVERS).zip(servers.into_iter().cycle().skip(1)) {
                self.lead_placement(next).await?;
                sleep_until(begun + HANDOVER_INTERVAL * round).await;
            }
            Ok(())
        };
        tokio::select! {
            biased;
            step = hand_over => step,
            never = self.keep_putting(servers[0]) => match never {},
            never = self.poll_health_during_handovers(servers[0]) => match never {},
        }
    }

    async fn poll_health_during_handovers(&self, server: ComputerId) -> Infallible {
        let channel = self.connect_at(server);
        loop {
            _ = self.request_health(channel.clone()).await;
            sleep(PAUSE).await;
        }
    }

    /// Each put adds a key, so that every heartbeat of the region's leader has a report of it.
    async fn keep_putting(&self, server: ComputerId) -> Infallible {
        let channel = self.connect_at(server);
        loop {
            let put = KvOpRequest::put(format!("{KEY}{}", computers::elapsed().as_millis()), "value");
            let response = timeout(RESPONSE_TIMEOUT, call(channel.clone(), put)).await;
            let is_served = response.is_ok_and(|response| response.revision().is_some());
            self.cluster_state.history.borrow_mut().end_call(computers::elapsed(), is_served);
            sleep(PAUSE).await;
        }
    }
}
