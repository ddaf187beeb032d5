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
        get(client, &mut self.picker, self.serializable).await
    }
}

/// One get. A missing key is an error, because a server that finds nothing is fast.
pub(super) async fn get(
    client: &mut WorkerClient,
    picker: &mut KeyPicker,
    serializable: bool,
) -> Result<OpKind, WorkloadError> {
    let reply = client.range(RangeRequest { key: picker.key(), serializable, ..RangeRequest::default() }).await?;
    match reply.kvs.len() {
        1 => Ok(OpKind::Get),
        _ => Err(Status::not_found("a loaded key is missing").into()),
    }
}
