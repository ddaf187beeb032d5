//! A client that asks `health` at random moments. Every answer of a run is [judged](crate::health) by the truth.

use std::time::Duration;

use braid_control::pb::admin_client::AdminClient;
use braid_control::pb::{HealthRequest, HealthResponse};
use braid_judges::{Random, Violation};
use braid_proto::id::StoreId;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::channel::SimChannel;
use super::{RESPONSE_TIMEOUT, SimClients};
use crate::computers::{self, ComputerExit};
use crate::faults::REMINDER;
use crate::health::{self, AFTERMATH, HealthTruth};
use crate::planted_bugs::FalsifiableResponse as _;
use crate::server::name;

/// The longest time between two questions, in milliseconds.
const PAUSE_MS_MAX: u64 = 2_000;

impl SimClients {
    /// Asks until the faults have ended.
    pub async fn inspect(self, seed: u64) -> ComputerExit {
        let mut random = Random::new(seed, 29_000);
        self.wait_first_response().await;
        while !*self.healed.borrow() {
            self.check_health(self.connect(&mut random)).await;
            sleep(Duration::from_millis(random.below(PAUSE_MS_MAX))).await;
        }
        Ok(())
    }

    /// Asks once, and judges the answer.
    pub(super) async fn request_health(&self, channel: SimChannel) -> Result<HealthResponse, Status> {
        let (asked, server) = (computers::elapsed(), channel.server);
        let answer = timeout(RESPONSE_TIMEOUT, { AdminClient::new(channel) }.health(HealthRequest::default())).await;
        let answer = answer.map_err(|_| Status::deadline_exceeded("no answer in time"))??;
        let (answer, facts) = (answer.into_inner().falsified(self.bug), self.facts(asked));
        tracing::debug!(?asked, server, ?facts, ?answer.notices, ?answer.findings, "`health` has answered");
        for Violation { property, text } in health::judge(&facts, &answer) {
            self.violated(property, format!("at {asked:?} at n{server}, {text}"));
        }
        Ok(answer)
    }

    /// The truth from `asked` until now.
    fn facts(&self, asked: Duration) -> HealthTruth {
        let history = self.cluster_state.history.borrow();
        let harmed = history.harmed(Duration::ZERO);
        let stores = harmed.iter().filter_map(|server| self.cluster_state.store_of(*server));
        let stores = stores.map(|store| StoreId(store).to_string());
        HealthTruth {
            // A cluster that crawls may take minutes for a split, so no process works as it should.
            has_majority: !self.crawls && self.cluster_state.has_majority_since(asked.saturating_sub(AFTERMATH)),
            is_steady: harmed.is_empty() || self.cluster_state.steady(asked).is_some(),
            is_slow: self.applies_late || self.locks_are_scarce,
            has_new_leader: self.cluster_state.led_since() + AFTERMATH >= asked,
            has_fault: !history.harmed(asked.saturating_sub(REMINDER)).is_empty(),
            harmed: harmed.iter().map(|server| name(*server)).chain(stores).collect(),
            calls: history.calls(asked),
        }
    }
}
