//! Compare and put: the optimistic update that Kubernetes and lock recipes use.
//!
//! Each worker has its own key, so the comparison succeeds unless an earlier operation had an unknown outcome. If the comparison fails, the
//! other branch reads the key, and the next operation compares with that.

use braid_proto::etcd::etcdserverpb::request_op::Request;
use braid_proto::etcd::etcdserverpb::{PutRequest, RangeRequest, TxnRequest};

use super::update::{at_revision, revision_after};
use super::{OpKind, WorkerClient, WorkloadDriver, WorkloadError};
use crate::keys::KeyPicker;

/// Updates the worker's own key.
pub struct Txn {
    picker: KeyPicker,
    /// Last known mod_revision of the worker's key; 0: missing.
    mod_revision: i64,
}

impl Txn {
    /// One worker's transactions.
    pub fn new(picker: KeyPicker) -> Self {
        Self { picker, mod_revision: 0 }
    }

    /// The next request.
    fn request(&mut self) -> TxnRequest {
        let key = self.picker.own_key();
        let put = PutRequest { key: key.clone(), value: self.picker.value(), ..PutRequest::default() };
        at_revision(&key, self.mod_revision, Request::RequestPut(put))
    }
}

impl WorkloadDriver for Txn {
    async fn prepare(&mut self, client: &mut WorkerClient) -> Result<(), WorkloadError> {
        let key = self.picker.own_key();
        let reply = client.kv.range(RangeRequest { key, ..RangeRequest::default() }).await?;
        self.mod_revision = reply.get_ref().kvs.first().map_or(0, |kv| kv.mod_revision);
        Ok(())
    }

    async fn operation(&mut self, client: &mut WorkerClient) -> Result<OpKind, WorkloadError> {
        let reply = client.txn(self.request()).await?;
        self.mod_revision = revision_after(&reply)?;
        Ok(if reply.succeeded { OpKind::Txn } else { OpKind::TxnConflict })
    }
}
