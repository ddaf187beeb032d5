//! Reads many keys and ranges at one revision, with one request for each store. A region that the store has not served, because it is slow
//! or has another leader, then gets a request of its own.

use std::collections::BTreeMap;
use std::sync::Arc;

use braid_proto::etcd::etcdserverpb::{
    RangeRequest, RangeResponse, RequestOp, ResponseOp, TxnRequest, request_op, response_op,
};
use braid_proto::key::{KeyRange, user_key};
use braid_proto::pb::{ReadRequest, RegionRequest, RegionResponse, region_request, region_response};
use braid_proto::span::txn_within;
use braid_store_client::RequestContext;
use braid_store_client::deadline::is_page;
use braid_store_client::regions::{CallError, RegionCall};
use braid_store_client::route_table::Route;
use braid_world::world;
use futures::future::try_join_all;
use tonic::Status;

use crate::context::ProxyContext;
use crate::store_response::unexpected;

/// Up to this many ranges of several keys are left to the caller, which reads them in parallel. A store would read them one after the
/// other, and each may be long.
const UNBATCHED_RANGES_MAX: usize = 16;

/// The responses at `revision` to those of `ranges` that lie in one region and name no revision. The others are left to the caller, and so
/// are those whose region was split meanwhile.
///
/// # Errors
/// The revision has been compacted, or a region did not respond in time.
pub async fn get_all(
    context: &ProxyContext,
    ranges: &[&RangeRequest],
    revision: i64,
    call: RequestContext,
) -> Result<Vec<Option<RangeResponse>>, Status> {
    let mut regions = BTreeMap::new();
    let has_many = ranges.iter().filter(|get| !get.range_end.is_empty()).count() > world::limit(UNBATCHED_RANGES_MAX);
    for (at, get) in ranges.iter().enumerate() {
        let span = KeyRange::user(&get.key, &get.range_end);
        let may_batch = get.revision == 0 && (has_many || get.range_end.is_empty());
        if !may_batch || span.is_empty() {
            continue;
        }
        let route = context.regions.find(&span.start, call).await?;
        if route.range.contains_range(&span) {
            regions.entry(route.region).or_insert(GetsInRegion { route, places: Vec::new() }).places.push(at);
        }
    }
    let mut stores: BTreeMap<_, Vec<GetsInRegion>> = BTreeMap::new();
    for part in regions.into_values() {
        stores.entry(context.regions.likely_leader(&part.route, 0)).or_default().push(part);
    }
    // A key that is alone costs less as a plain read.
    stores.retain(|_, parts| parts.len() > 1 || parts[0].places.len() > 1);
    let gets = BatchGet { context, ranges, revision, call: call.reporting_lost_regions() };
    let asked: Vec<_> = stores.values().map(|parts| gets.of_store(parts)).collect();
    let answers = try_join_all(asked).await?;
    let mut all = vec![None; ranges.len()];
    for (part, answers) in stores.values().flatten().zip(answers.into_iter().flatten()) {
        for (at, answer) in part.places.iter().zip(answers) {
            if let Some(response_op::Response::ResponseRange(range)) = answer.response {
                all[*at] = Some(range);
            }
        }
    }
    Ok(all)
}

/// The gets in one region, by their places among the ranges; at least one.
struct GetsInRegion {
    route: Arc<Route>,
    places: Vec<usize>,
}

struct BatchGet<'a> {
    context: &'a ProxyContext,
    ranges: &'a [&'a RangeRequest],
    revision: i64,
    call: RequestContext,
}

impl BatchGet<'_> {
    /// The responses of each of `parts`, whose regions are believed to have the same leader.
    async fn of_store(&self, parts: &[GetsInRegion]) -> Result<Vec<Vec<ResponseOp>>, Status> {
        let request = |part: &GetsInRegion| RegionRequest {
            region_id: part.route.region.0,
            epoch: Some(part.route.epoch),
            op: Some(region_request::Op::Txn(self.txn(part))),
            ..RegionRequest::default()
        };
        let (first, together) = (parts[0].places[0], parts.iter().map(request).collect());
        let anchor = user_key(&self.ranges[first].key);
        // The store reads only `together`. `range` decides how long it may take.
        let longest = parts.iter().flat_map(|part| &part.places).map(|at| self.get(*at)).find(is_page);
        let range = longest.or_else(|| Some(self.get(first)));
        let read = ReadRequest { range, read_at: self.revision, together, ..ReadRequest::default() };
        let op = region_request::Op::Read(read);
        // The parts name epochs, so the request is not repeated on a newer route.
        let within = |_: &KeyRange| {
            let (now, then) = (self.context.regions.router.find_cached(&anchor), &parts[0].route);
            now.is_some_and(|now| (now.region, now.epoch) == (then.region, then.epoch))
        };
        let served = match self.context.regions.call(RegionCall { anchor: &anchor, within, op: &op }, self.call).await {
            Ok(region_response::Result::Together(answer)) => answer.responses,
            Err(CallError::Spread | CallError::TooLarge) => Vec::new(),
            Ok(other) => return Err(unexpected(other)),
            Err(CallError::Failed(status)) => return Err(status),
        };
        let mut served = served.into_iter();
        let asked: Vec<_> = parts.iter().map(|part| self.of_region(part, served.next().unwrap_or_default())).collect();
        try_join_all(asked).await
    }

    /// The responses of `part`, whose store has `served` this. None if its region was split.
    async fn of_region(&self, part: &GetsInRegion, served: RegionResponse) -> Result<Vec<ResponseOp>, Status> {
        let answer = match served.result {
            // Boxed, because hardly any region needs it.
            None | Some(region_response::Result::Refusal(_)) => Box::pin(self.get_from_region(part)).await,
            Some(answer) => Ok(answer),
        };
        match answer {
            Ok(region_response::Result::Txn(answer)) => Ok(answer.responses),
            Ok(other) => Err(unexpected(other)),
            Err(CallError::Failed(status)) => Err(status),
            Err(CallError::Spread | CallError::TooLarge) => Ok(Vec::new()),
        }
    }

    async fn get_from_region(&self, part: &GetsInRegion) -> Result<region_response::Result, CallError> {
        let op = region_request::Op::Txn(self.txn(part));
        let region_request::Op::Txn(txn) = &op else { unreachable!("built above") };
        let (anchor, within) = (user_key(&self.ranges[part.places[0]].key), |range: &KeyRange| txn_within(txn, range));
        self.context.regions.call(RegionCall { anchor: &anchor, within, op: &op }, self.call.renewed()).await
    }

    fn txn(&self, part: &GetsInRegion) -> TxnRequest {
        let op = |at: &usize| RequestOp { request: Some(request_op::Request::RequestRange(self.get(*at))) };
        TxnRequest { success: part.places.iter().map(op).collect(), ..TxnRequest::default() }
    }

    fn get(&self, at: usize) -> RangeRequest {
        RangeRequest { revision: self.revision, serializable: false, ..self.ranges[at].clone() }
    }
}
