//! Short-lived leases: grant, put with the lease, revoke.
//!
//! Every put asks for the previous record: nothing may be left from the previous lease.

use braid_proto::etcd::etcdserverpb::{PutRequest, RangeRequest};
use bytes::Bytes;

use super::client::{lost, wrong};
use super::{OpKind, WorkerClient, WorkloadDriver, WorkloadError};
use crate::keys::KeyPicker;

/// Number of keys for each worker, distributed evenly over the key space.
const KEYS: u64 = 16;

/// Runs cycles of grant, put and revoke.
pub struct LeaseChurn {
    picker: KeyPicker,
    cycle: u64,
    /// For each key: whether a cycle failed in the middle, so that it is unknown what the next one will find.
    unsure: [bool; KEYS as usize],
}

impl LeaseChurn {
    /// One worker's cycles.
    pub fn new(picker: KeyPicker) -> Self {
        Self { picker, cycle: 0, unsure: [false; KEYS as usize] }
    }

    fn key(&self, client: &WorkerClient, turn: u64) -> Bytes {
        self.picker.beside(client.number, turn, KEYS)
    }
}

impl WorkloadDriver for LeaseChurn {
    async fn prepare(&mut self, _: &mut WorkerClient) -> Result<(), WorkloadError> {
        Ok(())
    }

    async fn operation(&mut self, client: &mut WorkerClient) -> Result<OpKind, WorkloadError> {
        let turn = self.cycle % KEYS;
        self.cycle += 1;
        let unsure = std::mem::replace(&mut self.unsure[turn as usize], true);
        let lease = client.grant().await?;
        let key = self.key(client, turn);
        let put = PutRequest { key, value: self.picker.value(), lease, prev_kv: true, ..PutRequest::default() };
        let put = client.kv.put(put).await;
        let put = put.map_err(|status| lost(lease, "when a key was put with it, just granted", status))?;
        if let Some(old) = put.get_ref().prev_kv.as_ref().filter(|_| !unsure) {
            let (key, lease) = (old.key.escape_ascii(), old.lease);
            return Err(wrong(format_args!("OUTLIVED: {key} still existed after its lease {lease:x} was revoked")));
        }
        client.revoke(lease).await?;
        self.unsure[turn as usize] = false;
        Ok(OpKind::LeaseCycle)
    }

    async fn finish(&mut self, client: &mut WorkerClient) -> Result<(), WorkloadError> {
        for turn in (0..KEYS).filter(|&turn| !self.unsure[turn as usize]) {
            let key = self.key(client, turn);
            let reply = client.kv.range(RangeRequest { key, ..RangeRequest::default() }).await?;
            if let Some(left) = reply.get_ref().kvs.first() {
                return Err(wrong(format_args!("OUTLIVED: {left:?} still exists after its lease was revoked")));
            }
        }
        Ok(())
    }
}
