//! Gets of one key.

use braid_proto::etcd::etcdserverpb::RangeRequest;
use tonic::Status;

use super::{OpKind, WorkerClient, WorkloadDriver, WorkloadError};
use crate::keys::KeyPicker;

/// Reads the next key, which must exist.
pub struct Get {
    picker: KeyPicker,
    serializable: bool,
}

impl Get {
    /// One worker's gets.
    pub fn new(picker: KeyPicker, serializable: bool) -> Self {
        Self { picker, serializable }
    }
}

impl WorkloadDriver for Get {
    async fn prepare(&mut self, _: &mut WorkerClient) -> Result<(), WorkloadError> {
        Ok(())
    }

    async fn operation(&mut self, client: &mut WorkerClient) -> Result<OpKind, WorkloadError> {
        let request =
            RangeRequest { key: self.picker.key(), serializable: self.serializable, ..RangeRequest::default() };
        match client.range(request).await?.kvs.len() {
            1 => Ok(OpKind::Get),
            // An error, because a server that finds nothing is fast.
            _ => Err(Status::not_found("a loaded key is missing").into()),
        }
    }
}
