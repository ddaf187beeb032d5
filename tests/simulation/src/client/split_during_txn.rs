//! A client that splits a region between the keys of a running transaction, and merges it again. Random orders rarely hit such a lock.

use std::time::Duration;

use braid_control::pb::admin_client::AdminClient;
use braid_control::pb::region_plan_request::Plan;
use braid_control::pb::{AdminSplitRequest, MergeInto, RegionListRequest, RegionPlanRequest};
use braid_judges::{KvOpRequest, Random};
use braid_proto::etcd::etcdserverpb::request_op::Request as Op;
use braid_proto::etcd::etcdserverpb::{PutRequest, RequestOp, TxnRequest};
use braid_proto::key::user_key;
use braid_proto::pb::Region;
use futures::future::join;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::channel::SimChannel;
use super::{RESPONSE_TIMEOUT, SimClients};
use crate::computers::ComputerExit;

/// Its id in the record.
const CLIENT: u32 = 800;
/// The transaction takes locks if the first of these is in another region.
const KEYS: [&str; 3] = ["a/split", "b/split", "c/split"];
const SPLIT_KEY: &[u8] = b"c/";

impl SimClients {
    /// Repeats that until the main clients have finished.
    pub async fn split_locks(self, seed: u64) -> ComputerExit {
        let mut random = Random::new(seed, 25_000);
        let mut channel = self.connect(&mut random);
        self.wait_first_response().await;
        for round in (1..).take_while(|_| *self.busy.borrow() > 0) {
            let admin = AdminClient::new(self.connect(&mut random));
            let delay = Duration::from_millis(random.below(100));
            let writing = async {
                sleep(delay).await;
                self.send_and_record(&mut channel, &mut random, CLIENT, puts(round)).await
            };
            let (ordered, _) = join(timeout(RESPONSE_TIMEOUT, split_or_merge(admin)), writing).await;
            tracing::debug!(?ordered, "an order");
        }
        *self.beside.borrow_mut() -= 1;
        Ok(())
    }
}

fn puts(round: u64) -> KvOpRequest {
    let put = |key: &'static str| {
        let put = PutRequest { key: key.into(), value: format!("{CLIENT}.{round}.{key}").into(), ..Default::default() };
        RequestOp { request: Some(Op::RequestPut(put)) }
    };
    KvOpRequest::Txn(TxnRequest { success: KEYS.map(put).into(), ..TxnRequest::default() })
}

async fn split_or_merge(mut admin: AdminClient<SimChannel>) -> Result<(), Status> {
    let listed = admin.region_list(RegionListRequest::default()).await?.into_inner().regions;
    let regions: Vec<Region> = listed.into_iter().filter_map(|state| state.report?.region).collect();
    let key = user_key(SPLIT_KEY);
    let (left, right) = (regions.iter().find(|left| left.end == key), regions.iter().find(|right| right.start == key));
    if let Some((left, right)) = left.zip(right) {
        let plan = Some(Plan::Merge(MergeInto { region_id: right.id, target_id: left.id }));
        admin.region_plan(RegionPlanRequest { plan }).await?;
    } else {
        admin.region_split(AdminSplitRequest { key, ..AdminSplitRequest::default() }).await?;
    }
    Ok(())
}
