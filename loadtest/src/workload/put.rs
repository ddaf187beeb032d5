//! Puts.

use braid_proto::etcd::etcdserverpb::PutRequest;

use super::{OpKind, WorkerClient, WorkloadDriver, WorkloadError};
use crate::keys::KeyPicker;

/// Puts a random value at the next key.
pub struct Put {
    picker: KeyPicker,
}

impl Put {
    /// One worker's puts.
    pub fn new(picker: KeyPicker) -> Self {
        Self { picker }
    }
}

impl WorkloadDriver for Put {
    async fn prepare(&mut self, _: &mut WorkerClient) -> Result<(), WorkloadError> {
        Ok(())
    }

    async fn operation(&mut self, client: &mut WorkerClient) -> Result<OpKind, WorkloadError> {
        client.put(PutRequest { key: self.picker.key(), value: self.picker.value(), ..PutRequest::default() }).await?;
        Ok(OpKind::Put)
    }
}
