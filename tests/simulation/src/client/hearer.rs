//! Somebody who watches a key that others write to, and has to hear of each write soon: whatever is lost elsewhere.

use std::cell::Cell;
use std::time::Duration;

use braid_judges::{Random, Request};
use braid_proto::etcd::etcdserverpb::watch_client::WatchClient;
use braid_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use braid_proto::etcd::etcdserverpb::{WatchCreateRequest, WatchRequest};
use braid_proto::key::KeyRange;
use futures::StreamExt;
use futures::stream::{once, pending};
use tokio::time::sleep;
use tonic::Status;

use super::{Book, PAUSE, connect_to};
use crate::computers::{self, Outcome};
use crate::server::name;

/// Its requests in the record.
const CLIENT: u32 = 102;
/// Its keys lie among those that come and go.
const KEYS: [&str; 4] = ["a/heard", "b/heard", "c/heard", "e/heard"];
/// By then a watch that lacks nothing has begun, or has heard of a write.
const SOON: Duration = Duration::from_secs(5);
/// Writes for one watch.
const WRITES: u64 = 8;

/// What a watch has heard so far: `None`: it has not begun.
type Heard = Cell<Option<i64>>;

impl Book {
    /// Has one watch after the other, until the cluster is whole.
    pub async fn hearken(self, seed: u64) -> Outcome {
        let mut random = Random::new(seed, 14_000);
        self.begins().await;
        while !*self.healed.borrow() {
            let number = self.any_proxy(&mut random);
            let (server, heard) = (name(number), Heard::default());
            let key = KEYS[random.below(KEYS.len() as u64) as usize];
            tokio::select! {
                biased;
                broken = hear(&server, key, &heard) => tracing::debug!(?broken, server, "a watch has ended"),
                () = self.expect(number, key, &heard, &mut random) => {}
            }
            sleep(PAUSE).await;
        }
        *self.beside.borrow_mut() -= 1;
        Ok(())
    }

    /// Writes, and looks whether the watch at `server` hears of it.
    async fn expect(&self, server: u64, key: &'static str, heard: &Heard, random: &mut Random) {
        let mut channel = self.connect(random);
        let mut wanted = 0;
        for number in 0..=WRITES {
            if !self.is_heard(server, key, heard, wanted).await {
                return;
            }
            let put = Request::put(key, format!("{CLIENT}.{}.{number}", random.below(1_000_000)));
            wanted = self.one(&mut channel, random, CLIENT, put).await.revision().unwrap_or(wanted);
            sleep(Duration::from_millis(random.below(500))).await;
        }
    }

    /// Waits until the watch has heard of this revision. False: it has not soon.
    async fn is_heard(&self, server: u64, key: &'static str, heard: &Heard, wanted: i64) -> bool {
        let (begun, steady) = (computers::elapsed(), self.scene.steady(computers::elapsed()));
        while heard.get().is_none_or(|heard| heard < wanted) {
            if computers::elapsed() > begun + SOON {
                let is_there = self.scene.gone_since(server).is_none();
                if is_there && self.owes(&[KeyRange::user(key.as_bytes(), b"")], steady) {
                    let (server, heard) = (name(server), heard.get());
                    let text =
                        format!("a watch of {key} at {server} was to hear of @{wanted}, and has come to {heard:?}");
                    self.finds("kept waiting", text);
                }
                return false;
            }
            sleep(PAUSE).await;
        }
        true
    }
}

/// Watches `key` at a server, until the watch ends.
async fn hear(server: &str, key: &'static str, heard: &Heard) -> Result<(), Status> {
    let create = WatchCreateRequest { key: key.into(), ..WatchCreateRequest::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = once(std::future::ready(request)).chain(pending());
    let mut told = WatchClient::new(connect_to(server)).watch(requests).await?.into_inner();
    while let Some(response) = told.message().await? {
        if response.canceled {
            return Err(Status::cancelled(response.cancel_reason));
        }
        let newest = response.events.iter().filter_map(|event| event.kv.as_ref()).map(|kv| kv.mod_revision).max();
        heard.set(heard.get().max(newest).or(Some(0)));
    }
    Ok(())
}
