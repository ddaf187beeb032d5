//! A client that fills the disks, and takes the ways out. Each must succeed in the end, or the run makes no progress.

use std::time::Duration;

use braid_control::pb::admin_client::AdminClient;
use braid_control::pb::{StoreListRequest, StoreSetRequest};
use braid_judges::{KvOpRequest, KvOpResponse, Random};
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::DeleteRangeRequest;
use braid_proto::id::StoreId;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::{RESPONSE_TIMEOUT, SimClients, call};
use crate::computers::ComputerExit;
use crate::server::FREE_BYTES_MIN;
use crate::{SimSetup, machine};

/// Stores measure their disks once a second, and a second of puts must be small compared with their reserve.
const VALUE_BYTES: usize = 8 << 10;
const PAUSE: Duration = Duration::from_millis(125);
/// The cluster is full after so many refusals in a row, which leave placement the time to act.
const REJECTIONS: u32 = 80;
/// A store that was full takes replicas again only with so many free bytes.
const RECOVERED_BYTES: u64 = FREE_BYTES_MIN / 2 * 3;
/// A drain is stuck once it has given the same reason so many times in a row.
const WAITS: u32 = 80;

impl SimClients {
    /// Puts until every region refuses, deletes everything, compacts, puts again, and drains the first store.
    pub async fn fill_disks(self, setup: SimSetup) -> ComputerExit {
        let mut random = Random::new(setup.seed, 23_001);
        self.retry_until_ok(&mut random, KvOpRequest::get("is anybody there")).await;
        *self.begun.borrow_mut() = true;
        let stored = self.put_until_full(&mut random).await;
        tracing::info!(stored, "every region refuses puts");
        // A majority of each region could be on the two largest disks. Regions move as a whole, so some of that stays unused.
        let mut disks = setup.disks.clone();
        disks.sort_unstable();
        let possible = disks[disks.len() - 2] - FREE_BYTES_MIN;
        if stored < possible * 2 / 3 {
            self.violated(
                "unused space",
                format!("puts are refused after {stored} bytes, although {possible} would fit"),
            );
        }

        let all = DeleteRangeRequest { key: "a".into(), range_end: "z".into(), prev_kv: false };
        let revision = self.retry_until_ok(&mut random, KvOpRequest::DeleteRange(all)).await;
        self.retry_until_ok(&mut random, KvOpRequest::compact(revision)).await;
        for prefix in SimSetup::prefixes() {
            self.retry_until_ok(&mut random, KvOpRequest::put(prefix, "again")).await;
        }
        if setup.servers > 3 {
            self.drain_first_store(&mut random, setup.disks[1]).await;
        }
        *self.busy.borrow_mut() = 0;
        Ok(())
    }

    /// Returns how many bytes were accepted. Faults are over by then.
    async fn put_until_full(&self, random: &mut Random) -> u64 {
        let (mut stored, mut refusals, mut channel) = (0, 0, self.connect(random));
        for (number, prefix) in SimSetup::prefixes().iter().cycle().enumerate() {
            let put = KvOpRequest::put(format!("{prefix}{number:05}"), vec![b'v'; VALUE_BYTES]);
            match timeout(RESPONSE_TIMEOUT, call(channel.clone(), put)).await {
                Ok(response) if response.revision().is_some() => (stored, refusals) = (stored + VALUE_BYTES as u64, 0),
                Ok(response) if response == KvOpResponse::rejected(&Status::from(error::NO_SPACE)) => {
                    refusals += u32::from(*self.healed.borrow());
                }
                _ => (channel, refusals) = (self.connect(random), 0),
            }
            if refusals == REJECTIONS {
                break;
            }
            sleep(PAUSE).await;
        }
        stored
    }

    /// Repeats a request until it succeeds, and returns its revision.
    pub(super) async fn retry_until_ok(&self, random: &mut Random, request: KvOpRequest) -> i64 {
        loop {
            let response = timeout(RESPONSE_TIMEOUT, call(self.connect(random), request.clone())).await;
            if let Some(revision) = response.ok().and_then(|response| response.revision()) {
                return revision;
            }
            sleep(PAUSE).await;
        }
    }

    /// If the second disk is too small ever to take replicas again, a drain that needs it must say so. That disk is then enlarged.
    async fn drain_first_store(&self, random: &mut Random, second_disk_bytes: u64) {
        let store_id = self.cluster_state.store_of(1).expect("it has registered");
        let drain = || StoreSetRequest { store_id, drain: Some(true), ..StoreSetRequest::default() };
        while AdminClient::new(self.connect(random)).store_set(drain()).await.is_err() {
            sleep(PAUSE).await;
        }
        let reason = format!("({}) is full", StoreId(self.cluster_state.store_of(2).expect("it has registered")));
        let mut waits = 0;
        while self.cluster_state.truth().regions_on(store_id).next().is_some() {
            sleep(PAUSE).await;
            if second_disk_bytes <= RECOVERED_BYTES {
                let is_stuck = self.drain_waits_for(random).await.is_some_and(|why| why.contains(&reason));
                waits = if is_stuck { waits + 1 } else { 0 };
            }
            if waits == WAITS {
                tracing::info!("a drain waits for a store that was full");
                let disk = self.cluster_state.machine(2).dir.lock().disks[1].clone();
                machine::set_disk(2, Some((2 * RECOVERED_BYTES, disk)));
            }
        }
    }

    /// Why the only drain does not advance, if placement responds.
    async fn drain_waits_for(&self, random: &mut Random) -> Option<String> {
        let listed = AdminClient::new(self.connect(random)).store_list(StoreListRequest::default()).await.ok()?;
        listed.into_inner().stores.into_iter().find_map(|store| Some(store.drain?.waits_for))
    }
}
