//! When the certificates of this process expire. Heartbeats report it to placement, and `braid admin health` shows it. The code that loads
//! the files calls [`set_first_to_expire`].

use std::sync::{Mutex, PoisonError};

use crate::pb::CertificateStatus;

static FIRST: Mutex<Option<CertificateStatus>> = Mutex::new(None);

/// Sets the overdue certificate that expires first; `None`: the process has no certificates.
pub fn set_first_to_expire(certificate: Option<CertificateStatus>) {
    *FIRST.lock().unwrap_or_else(PoisonError::into_inner) = certificate;
}

pub fn first_to_expire() -> Option<CertificateStatus> {
    FIRST.lock().unwrap_or_else(PoisonError::into_inner).clone()
}
