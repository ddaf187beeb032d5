//! Charges the memory budget for a list that one request collects from several regions at once.

use braid_common::budget::MemoryCharge;
use parking_lot::Mutex;
use tonic::Status;

use crate::context::ProxyContext;

/// The size of the list so far, and the charge for it.
#[derive(Default)]
pub struct ListCharge(Mutex<(usize, MemoryCharge)>);

impl ListCharge {
    /// Charges `more` further bytes.
    ///
    /// # Errors
    /// The memory budget has no room.
    pub fn add(&self, context: &ProxyContext, more: usize) -> Result<(), Status> {
        let (bytes, charge) = &mut *self.0.lock();
        *bytes += more;
        if context.budget().resize(charge, *bytes) { Ok(()) } else { Err(context.budget().rejection().into()) }
    }
}
