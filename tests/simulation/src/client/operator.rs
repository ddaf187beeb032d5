//! The scripts of the scenarios in which `health` is tested: a client keeps putting, and an operator keeps asking.

use std::convert::Infallible;
use std::time::Duration;

use braid_judges::KvOpRequest;
use futures::future::join;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::victim::{KEY, Step};
use super::{ANSWER_TIMEOUT, Book, call};
use crate::computers;
use crate::faults::Blow;
use crate::health::{Calls, FAILING};
use crate::net::Address;

/// The pause between two puts, and between two questions during handovers.
const PAUSE: Duration = Duration::from_millis(100);
/// The pause between two questions while a store fails.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Stores report once a second. So many handovers, this far apart, fall into every part of that second.
const HANDOVERS: u32 = 6;
const HANDOVER_INTERVAL: Duration = Duration::from_millis(2_167);

impl Book {
    /// Puts at `near` while the store of the `leader` fails, for a little longer than `health` may take to notice (rule V4).
    pub(super) async fn put_at_failing_store(&self, near: Address, leader: Address) {
        let length = FAILING + 3 * POLL_INTERVAL;
        self.call_for(Blow::FailPuts(leader, length)).await;
        _ = timeout(length, join(self.keep_putting(near), self.ask_while_puts_fail(near))).await;
    }

    async fn ask_while_puts_fail(&self, server: Address) -> Infallible {
        loop {
            let calls = self.scene.history.borrow().calls(computers::elapsed());
            if self.ask_health(self.connect_at(server)).await.is_ok() && calls == Calls::Failing {
                tracing::info!("`health` has answered after half a minute of failing calls");
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Lets the `servers` lead placement in turn, so that some new leader hears of a region before it hears its followers' stores
    /// (rule K3).
    pub(super) async fn hand_over_placement(&self, servers: [Address; 3]) -> Step {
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
            never = self.ask_during_handovers(servers[0]) => match never {},
        }
    }

    async fn ask_during_handovers(&self, server: Address) -> Infallible {
        let channel = self.connect_at(server);
        loop {
            _ = self.ask_health(channel.clone()).await;
            sleep(PAUSE).await;
        }
    }

    /// Each put adds a key, so that every heartbeat of the region's leader has a report of it.
    async fn keep_putting(&self, server: Address) -> Infallible {
        let channel = self.connect_at(server);
        loop {
            let put = KvOpRequest::put(format!("{KEY}{}", computers::elapsed().as_millis()), "value");
            let answer = timeout(ANSWER_TIMEOUT, call(channel.clone(), put)).await;
            let is_served = answer.is_ok_and(|answer| answer.revision().is_some());
            self.scene.history.borrow_mut().end_call(computers::elapsed(), is_served);
            sleep(PAUSE).await;
        }
    }
}
