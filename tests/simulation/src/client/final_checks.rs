//! A client that checks at the end that everything is available, and reads what the judges need.

use std::time::Duration;

use braid_control::pb::admin_client::AdminClient;
use braid_control::pb::checked_region::Verdict;
use braid_control::pb::inspect_client::InspectClient;
use braid_control::pb::{
    RegionCheckRequest, RegionCheckResponse, RegionListRequest, StoreListRequest, StoreSetRequest,
};
use braid_judges::{KvOpRequest, Random};
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::key::strip_user;
use bytes::Bytes;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::channel::SimChannel;
use super::{PAUSE, RESPONSE_TIMEOUT, SimClients, now};
use crate::computers::ComputerExit;

/// Its client id in the record.
const CLIENT: u32 = 100;
/// Leases without keep-alives have ended by then.
const LEASES_END: Duration = Duration::from_secs(20);
/// A check waits for replicas that lag or are missing, and names them only afterwards.
const CHECK_TIMEOUT: Duration = Duration::from_secs(20);
/// Replicas that were being moved or rebuilt when the faults ended are complete by then.
const REPLICAS_END: Duration = Duration::from_secs(30);
/// If they are still incomplete by then, drains may be in the way.
const DRAINS_END: Duration = Duration::from_secs(5);

impl SimClients {
    /// Waits until all other clients have finished and the faults have ended, and then reads.
    pub async fn run_final_checks(self) -> ComputerExit {
        // A watch may be the first to report a write that was never acknowledged.
        while *self.busy.borrow() > 0 || *self.beside.borrow() > 0 || !*self.healed.borrow() {
            sleep(Duration::from_millis(20)).await;
        }
        let mut random = Random::new(0, 0);
        let mut channel = self.connect(&mut random);
        if !self.record.borrow().history().leases.is_empty() {
            self.see_leases_end(&mut channel, &mut random).await;
        }
        while self
            .send_and_record(&mut channel, &mut random, CLIENT, KvOpRequest::everything(0))
            .await
            .revision()
            .is_none()
        {}
        self.put_everywhere(&mut channel, &mut random).await;
        self.see_health(&mut random).await;
        self.compare_replicas(&mut random).await;
        loop {
            let missing = self.record.borrow().missing()?;
            if missing.is_empty() {
                return Ok(());
            }
            for revision in missing.revisions {
                self.read(&mut channel, &mut random, revision).await;
            }
        }
    }

    /// Checks that each region accepts a put.
    async fn put_everywhere(&self, channel: &mut SimChannel, random: &mut Random) {
        let starts = loop {
            match timeout(RESPONSE_TIMEOUT, starts(channel.clone())).await {
                Ok(Ok(starts)) if !starts.is_empty() => break starts,
                failed => tracing::debug!(?failed, "the regions are not known yet"),
            }
            sleep(PAUSE).await;
            *channel = self.connect(random);
        };
        for (number, start) in starts.into_iter().enumerate() {
            // Each attempt has its own value, because one without an answer may have been executed.
            for attempt in 0.. {
                let put = KvOpRequest::put([&start[..], b"\0"].concat(), format!("{CLIENT}.{number}.{attempt}"));
                if self.send_and_record(channel, random, CLIENT, put).await.revision().is_some() {
                    break;
                }
            }
        }
    }

    /// Checks that all replicas of a region are there, and have the same data.
    async fn compare_replicas(&self, random: &mut Random) {
        let begun = now();
        let checked = loop {
            let request = RegionCheckRequest::default();
            match timeout(CHECK_TIMEOUT, InspectClient::new(self.connect(random)).region_check(request)).await {
                Ok(Ok(checked)) if is_final(checked.get_ref(), now().after(begun)) => break checked.into_inner(),
                failed => tracing::debug!(?failed, "replicas are not compared yet"),
            }
            if self.servers > 3 && now().after(begun) > DRAINS_END {
                let ended = timeout(RESPONSE_TIMEOUT, end_drains(self.connect(random))).await;
                tracing::debug!(?ended, "drains make way for the repair");
            }
            sleep(PAUSE).await;
        };
        for region in checked.regions {
            match region.verdict() {
                Verdict::Same => {}
                Verdict::Different => {
                    self.violated("unequal replicas", format!("a region's replicas have different data: {region:?}"));
                }
                Verdict::Incomplete => {
                    self.violated("missing replica", format!("a replica has no hash for {REPLICAS_END:?}: {region:?}"));
                }
            }
        }
    }

    async fn see_leases_end(&self, channel: &mut SimChannel, random: &mut Random) {
        let begun = now();
        loop {
            let response = self.send_and_record(channel, random, CLIENT, KvOpRequest::everything(0)).await;
            let over = response.revision().is_some() && response.records().iter().all(|record| record.lease == 0);
            if over || now().after(begun) > LEASES_END {
                break;
            }
            sleep(Duration::from_millis(200)).await;
        }
        self.record.borrow_mut().leases_settled(now());
    }

    /// Reads everything at an old revision, however long that takes.
    pub(super) async fn read(&self, channel: &mut SimChannel, random: &mut Random, revision: i64) {
        let KvOpRequest::Range(all) = KvOpRequest::everything(revision) else { unreachable!("it reads") };
        loop {
            match timeout(RESPONSE_TIMEOUT, KvClient::new(channel.clone()).range(all.clone())).await {
                Ok(Ok(response)) => return self.record.borrow_mut().read(revision, response.into_inner().kvs),
                failed => tracing::debug!(?failed, revision, "an old revision is not read yet"),
            }
            sleep(PAUSE).await;
            *channel = self.connect(random);
        }
    }
}

/// Whether there is no point in checking again, `after` the first check began.
fn is_final(checked: &RegionCheckResponse, after: Duration) -> bool {
    let any = |verdict| checked.regions.iter().any(|region| region.verdict() == verdict);
    any(Verdict::Different) || !any(Verdict::Incomplete) || after > REPLICAS_END
}

/// Ends all drains if a store was removed. The administrator may have drained the only store that can take over its replicas.
async fn end_drains(channel: SimChannel) -> Result<(), Status> {
    let mut admin = AdminClient::new(channel);
    let stores = admin.store_list(StoreListRequest::default()).await?.into_inner().stores;
    if stores.iter().any(|state| state.state == "removed") {
        for store in stores.into_iter().filter(|state| state.drain.is_some()).filter_map(|state| state.store) {
            admin.store_set(StoreSetRequest { store_id: store.id, drain: Some(false), ..Default::default() }).await?;
        }
    }
    Ok(())
}

/// The first key that clients may have in each region.
async fn starts(channel: SimChannel) -> Result<Vec<Bytes>, Status> {
    let listed = AdminClient::new(channel).region_list(RegionListRequest::default()).await?.into_inner().regions;
    let regions = listed.into_iter().filter_map(|state| state.report?.region);
    Ok(regions.map(|region| strip_user(&region.start).unwrap_or_default()).collect())
}
