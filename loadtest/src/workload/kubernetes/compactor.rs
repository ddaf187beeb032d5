//! Compaction, as API servers do it: every few minutes, at the revision of the previous time. A transaction on one key decides which of
//! them compacts.

use braid_proto::etcd::etcdserverpb::request_op::Request;
use braid_proto::etcd::etcdserverpb::{CompactionRequest, PutRequest};
use bytes::Bytes;
use tonic::Status;

use super::objects::COMPACT_KEY;
use crate::client::KvConnection;
use crate::workload::update::{at_version, found};

/// One API server's knowledge.
pub struct ApiServerCompactor {
    /// The revision at the previous compaction.
    revision: i64,
    /// Version of the key that decides.
    version: i64,
}

impl ApiServerCompactor {
    /// Begins at a new revision, as API servers do. The current one may be compacted already, for example after `braid restore`.
    pub async fn start(kv: &mut KvConnection) -> Result<Self, Status> {
        let key = Bytes::from_static(COMPACT_KEY.as_bytes());
        let put = PutRequest { key, value: "0".into(), prev_kv: true, ..PutRequest::default() };
        let reply = kv.put(put).await?.into_inner();
        let revision = reply.header.map_or(0, |header| header.revision);
        Ok(Self { revision, version: reply.prev_kv.map_or(0, |kv| kv.version) + 1 })
    }

    /// Compacts at the revision of the previous time. Returns false if another API server has compacted meanwhile.
    pub async fn compact(&mut self, kv: &mut KvConnection) -> Result<bool, Status> {
        let key = Bytes::from_static(COMPACT_KEY.as_bytes());
        let value = self.revision.to_string().into();
        let put = PutRequest { key: key.clone(), value, ..PutRequest::default() };
        let reply = kv.txn(at_version(&key, self.version, Request::RequestPut(put))).await?.into_inner();
        let now = reply.header.as_ref().map_or(0, |header| header.revision);
        let before = std::mem::replace(&mut self.revision, now);
        if !reply.succeeded {
            self.version = found(&reply)?.map_or(0, |kv| kv.version);
            return Ok(false);
        }
        self.version += 1;
        kv.compact(CompactionRequest { revision: before, physical: false }).await?;
        Ok(true)
    }
}
