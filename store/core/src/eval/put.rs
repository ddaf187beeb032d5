//! Puts, alone or inside a transaction.

use braid_proto::error;
use braid_proto::etcd::etcdserverpb::{PutRequest, PutResponse};
use braid_proto::key::user_key;

use super::run::{AppliedRecord, EvalState, EvalStop};
use super::{fail, lease_check};
use crate::placeholder::OWN;
use crate::record::Record;

/// If a put keeps the key's value or lease, checks that the key exists in the state before.
pub fn check_kept(run: &EvalState<'_>, request: &PutRequest) -> Result<(), EvalStop> {
    if (request.ignore_value || request.ignore_lease) && run.find_before(&user_key(&request.key))?.is_none() {
        return Err(fail(error::KEY_NOT_FOUND));
    }
    Ok(())
}

/// Runs a put that is not part of a transaction.
pub fn standalone_put(run: &mut EvalState<'_>, request: &PutRequest) -> Result<PutResponse, EvalStop> {
    lease_check::check(run, request)?;
    check_kept(run, request)?;
    put(run, request, None)
}

/// Runs a put that has been checked.
///
/// With `ignore_value` or `ignore_lease`, the key may be missing nevertheless: an earlier operation of the same transaction may have
/// deleted it, through a gap in the check for duplicate keys. etcd panics in this case. Here the transaction fails, without any effect.
pub fn put(
    run: &mut EvalState<'_>,
    request: &PutRequest,
    applied: Option<AppliedRecord>,
) -> Result<PutResponse, EvalStop> {
    let (key, found) = run.find(&request.key, applied)?;
    let previous = found.as_ref().map(|found| &found.record);
    if (request.ignore_value || request.ignore_lease) && previous.is_none() {
        return Err(fail(error::KEY_NOT_FOUND));
    }
    let next = Record {
        create_revision: previous.map_or(OWN, |previous| previous.create_revision),
        mod_revision: OWN,
        version: previous.map_or(0, |previous| previous.version) + 1,
        lease: match previous {
            Some(previous) if request.ignore_lease => previous.lease,
            _ => request.lease,
        },
        value: match previous {
            Some(previous) if request.ignore_value => previous.value.clone(),
            _ => request.value.clone(),
        },
    };
    let prev_kv = previous.filter(|_| request.prev_kv).map(|previous| run.returned(&key, previous)).transpose()?;
    run.change(key, found, Some(next))?;
    Ok(PutResponse { header: Some(run.header()), prev_kv })
}
