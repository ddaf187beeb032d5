//! A store's part in unsafe recovery, and the keys that it sets aside.

pub(crate) mod lost_writes;
pub(crate) mod set_aside;
pub(crate) mod unsafe_recovery;
