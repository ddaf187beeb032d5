//! A client that reads at one server what it has just written at another: an acknowledged write is visible everywhere (rules R5, Q1, Q2).
//! Most reads go to the server that is most likely to be behind.

use std::time::Duration;

use braid_judges::{KvOpRequest, Random};
use braid_proto::etcd::etcdserverpb::RangeRequest;
use tokio::time::sleep;

use super::SimClients;
use super::channel::SimChannel;
use crate::computers::ComputerExit;

/// Its client id in the record.
const CLIENT: u32 = 600;
/// Its keys are among those that other clients put and delete.
const KEYS: [&str; 4] = ["a/told", "b/told", "c/told", "d/told"];
/// A key after all of them.
const END: &str = "d/told0";

impl SimClients {
    /// Writes and reads in turn, until the main clients have finished.
    pub async fn read_after_write(self, seed: u64) -> ComputerExit {
        let mut random = Random::new(seed, 16_000);
        let servers: Vec<SimChannel> = (1..=self.servers).map(|server| self.connect_at(server)).collect();
        self.wait_first_response().await;
        let mut round = 0;
        while *self.busy.borrow() > 0 {
            round += 1;
            let any = 1 + random.below(self.servers);
            let reader = self.cluster_state.likely_lagging().filter(|_| random.below(4) > 0).unwrap_or(any);
            let writer = 1 + (reader + random.below(self.servers - 1)) % self.servers;
            let [written, read] = [0, 0].map(|_| KEYS[random.below(KEYS.len() as u64) as usize]);
            let put = KvOpRequest::put(written, format!("{CLIENT}.{round}.0"));
            let put = self.send_and_record(&mut servers[writer as usize - 1].clone(), &mut random, CLIENT, put).await;
            if put.revision().is_some() {
                let read = match random.below(3) {
                    0 => KvOpRequest::get(read),
                    1 => KvOpRequest::get(written),
                    _ => from(read),
                };
                self.send_and_record(&mut servers[reader as usize - 1].clone(), &mut random, CLIENT, read).await;
            }
            sleep(Duration::from_millis(random.below(100))).await;
        }
        *self.beside.borrow_mut() -= 1;
        Ok(())
    }
}

/// Reads a range, which spans several regions if the keys do.
fn from(key: &str) -> KvOpRequest {
    KvOpRequest::Range(RangeRequest { key: key.to_owned().into(), range_end: END.into(), ..RangeRequest::default() })
}
