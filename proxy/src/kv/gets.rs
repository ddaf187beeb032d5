//! Reads many single keys at one revision, with one request for each region. The requests to one store share a frame.

use std::collections::BTreeMap;

use braid_proto::etcd::etcdserverpb::{RangeRequest, RangeResponse, RequestOp, TxnRequest, request_op, response_op};
use braid_proto::key::{KeyRange, user_key};
use braid_proto::pb::{region_request, region_response};
use braid_proto::span::txn_within;
use braid_store_client::deadline::Patience;
use braid_store_client::regions::{Ask, NoAnswer};
use futures::future::try_join_all;
use tonic::Status;

use super::unexpected;
use crate::shared::Shared;

/// The responses at `revision` to those of `ranges` that name one key and no revision. The others are left to the caller, and so are keys
/// whose region was split meanwhile.
///
/// # Errors
/// The revision has been compacted, or a region did not respond in time.
pub async fn together(
    shared: &Shared,
    ranges: &[&RangeRequest],
    revision: i64,
    patience: Patience,
) -> Result<Vec<Option<RangeResponse>>, Status> {
    let mut regions: BTreeMap<_, Vec<usize>> = BTreeMap::new();
    for (at, get) in ranges.iter().enumerate().filter(|(_, get)| get.range_end.is_empty() && get.revision == 0) {
        regions.entry(shared.regions.find(&user_key(&get.key), patience).await?.region).or_default().push(at);
    }
    // A key that is alone costs less as a plain read.
    regions.retain(|_, places| places.len() > 1);
    let asked: Vec<_> = regions.values().map(|places| of_region(shared, ranges, places, revision, patience)).collect();
    let mut all = vec![None; ranges.len()];
    for (places, answers) in regions.values().zip(try_join_all(asked).await?) {
        places.iter().zip(answers).for_each(|(at, answer)| all[*at] = answer);
    }
    Ok(all)
}

async fn of_region(
    shared: &Shared,
    ranges: &[&RangeRequest],
    places: &[usize],
    revision: i64,
    patience: Patience,
) -> Result<Vec<Option<RangeResponse>>, Status> {
    let get = |at: &usize| {
        let get = RangeRequest { revision, serializable: false, ..ranges[*at].clone() };
        RequestOp { request: Some(request_op::Request::RequestRange(get)) }
    };
    let op = region_request::Op::Txn(TxnRequest { success: places.iter().map(get).collect(), ..TxnRequest::default() });
    let region_request::Op::Txn(txn) = &op else { unreachable!("built above") };
    let (anchor, within) = (user_key(&ranges[places[0]].key), |range: &KeyRange| txn_within(txn, range));
    let answers = match shared.regions.ask(Ask { anchor: &anchor, within, op: &op }, patience.naming_lost()).await {
        Ok(region_response::Result::Txn(answer)) => answer.responses,
        Ok(other) => return Err(unexpected(other)),
        Err(NoAnswer::Failed(status)) => return Err(status),
        Err(NoAnswer::Spread | NoAnswer::TooLarge) => Vec::new(),
    };
    let ranges = answers.into_iter().map(|answer| match answer.response {
        Some(response_op::Response::ResponseRange(range)) => Some(range),
        _ => None,
    });
    Ok(ranges.collect())
}
