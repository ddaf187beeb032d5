//! Deletes of a key or a range, alone or inside a transaction.

use std::ops::ControlFlow;

use braid_proto::etcd::etcdserverpb::{DeleteRangeRequest, DeleteRangeResponse};
use braid_proto::key::KeyRange;
use bytes::Bytes;

use super::run::{AppliedRecord, EvalState, EvalStop, ON};
use crate::view::{FoundRecord, Visit};

/// Deletes a key or a range, in key order.
pub fn delete(
    run: &mut EvalState<'_>,
    request: &DeleteRangeRequest,
    applied: Option<AppliedRecord>,
) -> Result<DeleteRangeResponse, EvalStop> {
    let found = match &request.range_end[..] {
        [] => delete_key(run, &request.key, applied)?,
        _ => delete_keys(run, &KeyRange::user(&request.key, &request.range_end))?,
    };
    let mut response = DeleteRangeResponse { deleted: found.len() as i64, ..DeleteRangeResponse::default() };
    for (key, found) in found {
        if request.prev_kv {
            response.prev_kvs.push(run.returned(&key, &found.record)?);
        }
        run.change(key, Some(found), None)?;
    }
    response.header = Some(run.header());
    Ok(response)
}

fn delete_key(
    run: &EvalState<'_>,
    key: &[u8],
    applied: Option<AppliedRecord>,
) -> Result<Vec<(Bytes, FoundRecord)>, EvalStop> {
    let (key, found) = run.find(key, applied)?;
    Ok(found.map(|found| (key, found)).into_iter().collect())
}

fn delete_keys(run: &EvalState<'_>, range: &KeyRange) -> Result<Vec<(Bytes, FoundRecord)>, EvalStop> {
    let mut found = Vec::new();
    let mut bytes = 0;
    let mut full = false;
    let visit: Visit<'_> = &mut |key, record| {
        bytes += key.len();
        full = run.is_full(found.len() + 1, bytes);
        if full {
            return ControlFlow::Break(());
        }
        found.push((key.clone(), record.clone().into()));
        ON
    };
    run.scan(range, visit)?;
    if full { Err(EvalStop::TooLarge) } else { Ok(found) }
}
