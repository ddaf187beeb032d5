//! A client that writes to a key and watches it. The watch must get each write soon, whatever is lost elsewhere in the cluster.

use std::cell::Cell;
use std::time::Duration;

use braid_judges::{KvOpRequest, Random};
use braid_proto::etcd::etcdserverpb::watch_client::WatchClient;
use braid_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use braid_proto::etcd::etcdserverpb::{WatchCreateRequest, WatchRequest};
use braid_proto::key::KeyRange;
use futures::StreamExt;
use futures::stream::{once, pending};
use tokio::time::sleep;
use tonic::Status;

use super::{PAUSE, SimClients, connect_to};
use crate::computers::{self, ComputerExit};
use crate::server::name;

/// Its client id in the record.
const CLIENT: u32 = 102;
/// Its keys are among those that other clients put and delete.
const KEYS: [&str; 4] = ["a/heard", "b/heard", "c/heard", "e/heard"];
/// Within this time a watch starts, or gets a write, if nothing that it needs is lost.
const SOON: Duration = Duration::from_secs(5);
/// Writes for one watch.
const WRITES: u64 = 8;

/// The newest revision that a watch has received; `None`: it has not started.
type ReceivedUpTo = Cell<Option<i64>>;

impl SimClients {
    /// Runs one watch after another, until the faults have ended.
    pub async fn probe_watches(self, seed: u64) -> ComputerExit {
        let mut random = Random::new(seed, 14_000);
        self.wait_first_response().await;
        while !*self.healed.borrow() {
            let number = self.any_proxy(&mut random);
            let (server, received) = (name(number), ReceivedUpTo::default());
            let key = KEYS[random.below(KEYS.len() as u64) as usize];
            tokio::select! {
                biased;
                broken = watch_key(&server, key, &received) => tracing::debug!(?broken, server, "a watch has ended"),
                () = self.expect(number, key, &received, &mut random) => {}
            }
            sleep(PAUSE).await;
        }
        *self.beside.borrow_mut() -= 1;
        Ok(())
    }

    /// Writes, and checks that the watch at `server` gets each write.
    async fn expect(&self, server: u64, key: &'static str, received: &ReceivedUpTo, random: &mut Random) {
        let mut channel = self.connect(random);
        let mut wanted = 0;
        for number in 0..=WRITES {
            if !self.receives(server, key, received, wanted).await {
                return;
            }
            // The time keeps the values of different watches apart.
            let now = computers::elapsed().as_millis() as u64;
            let put = KvOpRequest::put(key, format!("{CLIENT}.{}.{number}", random.below(1_000_000) + 1_000_000 * now));
            wanted = self.send_and_record(&mut channel, random, CLIENT, put).await.revision().unwrap_or(wanted);
            sleep(Duration::from_millis(random.below(500))).await;
        }
    }

    /// Waits until the watch has received revision `wanted`. Returns false if that takes too long.
    async fn receives(&self, server: u64, key: &'static str, received: &ReceivedUpTo, wanted: i64) -> bool {
        let (begun, steady) = (computers::elapsed(), self.cluster_state.steady(computers::elapsed()));
        while received.get().is_none_or(|received| received < wanted) {
            if computers::elapsed() > begun + SOON {
                if self.must_respond(server, &[KeyRange::user(key.as_bytes(), b"")], steady) {
                    let (server, received) = (name(server), received.get());
                    let text =
                        format!("a watch of {key} at {server} should have got @{wanted}, and has reached {received:?}");
                    self.violated("kept waiting", text);
                }
                return false;
            }
            sleep(PAUSE).await;
        }
        true
    }
}

/// Watches `key` at a server, until the watch ends.
async fn watch_key(server: &str, key: &'static str, received: &ReceivedUpTo) -> Result<(), Status> {
    let create = WatchCreateRequest { key: key.into(), ..WatchCreateRequest::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = once(std::future::ready(request)).chain(pending());
    let mut told = WatchClient::new(connect_to(server)).watch(requests).await?.into_inner();
    while let Some(response) = told.message().await? {
        if response.canceled {
            return Err(Status::cancelled(response.cancel_reason));
        }
        let newest = response.events.iter().filter_map(|event| event.kv.as_ref()).map(|kv| kv.mod_revision).max();
        received.set(received.get().max(newest).or(Some(0)));
    }
    Ok(())
}
