//! Deletes of existing keys. A worker puts one of its own keys and deletes it with its next operation.
//!
//! Deletes of missing keys would be fast, but say little. Puts and deletes are reported separately. A delete must find exactly one key,
//! unless the outcome of the put is unknown.

use braid_proto::etcd::etcdserverpb::{DeleteRangeRequest, PutRequest};
use bytes::Bytes;

use super::client::wrong;
use super::{OpKind, WorkerClient, WorkloadDriver, WorkloadError};
use crate::keys::KeyPicker;

/// Number of keys for each worker, distributed evenly over the key space.
const KEYS: u64 = 64;

/// Alternates between puts and deletes.
pub struct Delete {
    picker: KeyPicker,
    turn: u64,
    /// The key that the next operation deletes, and whether it certainly exists.
    next: Option<(Bytes, bool)>,
}

impl Delete {
    /// One worker's deletes.
    pub fn new(picker: KeyPicker) -> Self {
        Self { picker, turn: 0, next: None }
    }

    async fn delete(&self, client: &mut WorkerClient, key: Bytes, sure: bool) -> Result<OpKind, WorkloadError> {
        let shown = key.clone();
        let reply = client.kv.delete_range(DeleteRangeRequest { key, ..DeleteRangeRequest::default() }).await?;
        match reply.get_ref().deleted {
            1 => Ok(OpKind::Delete),
            0 if !sure => Ok(OpKind::Delete),
            deleted => {
                Err(wrong(format_args!("LOST: {} was put, and its delete found {deleted}", shown.escape_ascii())))
            }
        }
    }
}

impl WorkloadDriver for Delete {
    async fn prepare(&mut self, _: &mut WorkerClient) -> Result<(), WorkloadError> {
        Ok(())
    }

    async fn operation(&mut self, client: &mut WorkerClient) -> Result<OpKind, WorkloadError> {
        if let Some((key, sure)) = self.next.take() {
            return self.delete(client, key, sure).await;
        }
        let key = self.picker.beside(client.number, self.turn, KEYS);
        self.turn += 1;
        self.next = Some((key.clone(), false));
        client.kv.put(PutRequest { key: key.clone(), value: self.picker.value(), ..PutRequest::default() }).await?;
        self.next = Some((key, true));
        Ok(OpKind::Put)
    }

    async fn finish(&mut self, client: &mut WorkerClient) -> Result<(), WorkloadError> {
        match self.next.take() {
            Some((key, sure)) => self.delete(client, key, sure).await.map(drop),
            None => Ok(()),
        }
    }
}
