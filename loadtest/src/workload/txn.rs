//! Compare and put: the optimistic update that Kubernetes and lock recipes use.
//!
//! Each worker has its own key, so the comparison succeeds unless an earlier operation had an unknown outcome. The spread variant also puts
//! a second, distant key, so with several regions it is a transaction over two of them. If the comparison fails, the other branch reads the
//! key, and the next operation compares with that.

use braid_proto::etcd::etcdserverpb::request_op::Request;
use braid_proto::etcd::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest};

use super::update::{at_revision, revision_after};
use super::{OpKind, WorkerClient, WorkloadDriver, WorkloadError};
use crate::keys::KeyPicker;

/// Updates the worker's own key.
pub struct Txn {
    picker: KeyPicker,
    /// Last known mod_revision of the worker's key; 0: missing.
    mod_revision: i64,
    /// Whether a distant key is put too.
    spread: bool,
}

impl Txn {
    /// One worker's transactions.
    pub fn new(picker: KeyPicker) -> Self {
        Self { picker, mod_revision: 0, spread: false }
    }

    /// One worker's transactions over two distant keys.
    pub fn spread(picker: KeyPicker) -> Self {
        Self { spread: true, ..Self::new(picker) }
    }

    /// The picker, for workloads that also do other things.
    pub(super) fn picker(&mut self) -> &mut KeyPicker {
        &mut self.picker
    }

    /// The next request.
    fn request(&mut self) -> TxnRequest {
        let key = self.picker.own_key();
        let put = |key, value| Request::RequestPut(PutRequest { key, value, ..PutRequest::default() });
        let mut request = at_revision(&key, self.mod_revision, put(key.clone(), self.picker.value()));
        if self.spread {
            let second = put(self.picker.far_key(), self.picker.value());
            request.success.push(RequestOp { request: Some(second) });
        }
        request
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
