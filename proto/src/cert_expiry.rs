//! The state of this process's certificates. Heartbeats report it to placement, and `braid admin health` shows it. The code that loads
//! the files calls [`set_status`].

use std::sync::{Mutex, PoisonError};

use crate::cluster_version::{ClusterVersion, Gate};
use crate::pb::CertificateStatus;

static STATUS: Mutex<Option<CertificateStatus>> = Mutex::new(None);

/// `None`: the process has neither certificates nor lists of allowed ones.
pub fn set_status(status: Option<CertificateStatus>) {
    *STATUS.lock().unwrap_or_else(PoisonError::into_inner) = status;
}

pub fn status() -> Option<CertificateStatus> {
    STATUS.lock().unwrap_or_else(PoisonError::into_inner).clone()
}

/// The status for a heartbeat. A placement leader of 0.7.0 takes an absent expiry for one in 1970, and a proxy of 0.7.0 would show a
/// client's name to the role `braid-admin`.
pub fn status_at(version: ClusterVersion) -> Option<CertificateStatus> {
    let mut status = status()?;
    if !version.allows(Gate::Since0_8) {
        (status.ends, status.client_ends) = (status.ends.or(Some(i64::MAX)), None);
    }
    Some(status)
}
