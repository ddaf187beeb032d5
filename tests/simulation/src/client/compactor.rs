//! A client that compacts.

use std::time::Duration;

use braid_judges::{KvOpRequest, Random};
use futures::StreamExt;
use tokio::time::sleep;

use super::SimClients;
use crate::computers::ComputerExit;

/// Its client id in the record.
const CLIENT: u32 = 200;
/// The most reads in progress at once.
const AT_ONCE: usize = 64;
/// How far behind the newest revision it compacts, at most.
const BEHIND: u64 = 30;

impl SimClients {
    /// Compacts about every `pause`, until the main clients have finished. First reads the older revisions that the judges may need.
    pub async fn compact(self, seed: u64, pause: Duration) -> ComputerExit {
        let mut random = Random::new(seed, 6_000);
        let mut channel = self.connect(&mut random);
        self.wait_first_response().await;
        while *self.busy.borrow() > 0 {
            sleep(pause.mul_f64(0.5 + random.below(1_000) as f64 / 1_000.0)).await;
            // A compaction of everything overtakes reads that are under way.
            let behind = if random.below(2) == 0 { 0 } else { random.below(BEHIND) };
            let revision = self.record.borrow().newest() - behind.cast_signed();
            if revision <= self.record.borrow().compacted().max(1) {
                continue;
            }
            // A new sequencer skips a thousand revisions.
            let unclaimed = self.record.borrow().unclaimed(revision);
            let read = |revision| {
                let (sim_clients, mut random, mut channel) = (&self, random.clone(), channel.clone());
                async move { sim_clients.read(&mut channel, &mut random, revision).await }
            };
            futures::stream::iter(unclaimed).map(read).buffer_unordered(AT_ONCE).collect::<()>().await;
            self.send_and_record(&mut channel, &mut random, CLIENT, KvOpRequest::compact(revision)).await;
        }
        *self.beside.borrow_mut() -= 1;
        Ok(())
    }
}
