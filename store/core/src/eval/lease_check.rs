//! Checks that the lease named by a put exists. As in etcd, this happens for all puts that are about to run, before the first operation.
//!
//! Leases that are attached to the region are known to exist (`docs/decisions/leases.md`). About any other lease, the region that has
//! its record must be asked first: the evaluation waits for [`WaitFor::Lease`], and is then repeated.

use braid_proto::error;
use braid_proto::etcd::etcdserverpb::PutRequest;

use super::run::{EvalState, EvalStop};
use super::{WaitFor, fail};

pub fn check(run: &EvalState<'_>, request: &PutRequest) -> Result<(), EvalStop> {
    let leases = &run.context.leases;
    match request.lease {
        0 => Ok(()),
        lease if leases.attached.is_some_and(|attached| attached.contains(&lease)) => Ok(()),
        lease if leases.missing.contains(&lease) => Err(fail(error::LEASE_NOT_FOUND)),
        lease => Err(EvalStop::Wait(WaitFor::Lease(lease))),
    }
}
