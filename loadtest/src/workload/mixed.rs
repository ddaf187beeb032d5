//! Linearizable gets, puts and compare-and-puts in random order. The share of gets can be chosen; of the rest, two thirds are puts and one
//! third transactions.
//!
//! A put may change another worker's own key. That worker's next transaction then has a conflict, as in real use.

use super::txn::Txn;
use super::{OpKind, WorkerClient, WorkloadDriver, WorkloadError, get, put};
use crate::keys::KeyPicker;

/// The mix.
pub struct Mixed {
    txn: Txn,
    /// Gets in a hundred operations.
    reads: u64,
}

impl Mixed {
    /// One worker's operations.
    pub fn new(picker: KeyPicker, reads: u8) -> Self {
        Self { txn: Txn::new(picker), reads: reads.into() }
    }
}

impl WorkloadDriver for Mixed {
    async fn prepare(&mut self, client: &mut WorkerClient) -> Result<(), WorkloadError> {
        self.txn.prepare(client).await
    }

    async fn operation(&mut self, client: &mut WorkerClient) -> Result<OpKind, WorkloadError> {
        if self.txn.picker().below(100) < self.reads {
            return get::get(client, self.txn.picker(), false).await;
        }
        match self.txn.picker().below(3) {
            0 => self.txn.operation(client).await,
            _ => put::put(client, self.txn.picker()).await,
        }
    }
}
