//! What a program runs against.

use crate::model::EtcdModel;
use crate::{KvOpRequest, KvOpResponse};

/// Answers requests. No other client may change its data meanwhile.
pub trait ProgramTarget: Send {
    /// The answer. A failed call is an answer too: [`KvOpResponse::Refused`].
    fn respond(&mut self, request: &KvOpRequest) -> impl Future<Output = KvOpResponse> + Send;

    /// Creates a lease with this id that outlives the run; false if the target does not support leases.
    fn grant(&mut self, lease: i64) -> impl Future<Output = anyhow::Result<bool>> + Send;
}

/// A model answers like a server that agrees with it.
impl ProgramTarget for EtcdModel {
    async fn respond(&mut self, request: &KvOpRequest) -> KvOpResponse {
        KvOpResponse::of(Self::respond(self, request))
    }

    async fn grant(&mut self, lease: i64) -> anyhow::Result<bool> {
        Self::grant(self, lease);
        Ok(true)
    }
}
