//! One target with its model. Runs programs on both, request by request, until an answer differs.

use anyhow::{Context as _, bail};
use braid_proto::etcd::etcdserverpb::request_op::Request as Op;
use braid_proto::etcd::etcdserverpb::{CompactionRequest, DeleteRangeRequest, RangeRequest, RequestOp, TxnRequest};
use bytes::Bytes;
use tonic::Code;

use super::target::ProgramTarget;
use crate::model::{Dialect, EtcdModel, NEVER_COMPACTED};
use crate::programs::{FieldMismatch, LEASES, ProgramBase, RequestProgram, compare};
use crate::ranges::prefix_end;
use crate::{KvOpRequest, KvOpResponse};

/// What a session may do to the target.
#[derive(Debug, Clone)]
pub struct TargetLimits {
    /// Prefix of all keys. Without it, programs use the whole store, which must be empty.
    pub prefix: Bytes,
    /// Programs may compact the target's history at any time.
    pub compactions: bool,
}

/// A target that programs run against.
#[derive(Debug)]
pub struct DifferentialSession<T> {
    /// What to call it.
    pub name: String,
    target: T,
    dialect: Dialect,
    limits: TargetLimits,
    leases: Vec<i64>,
    /// The target's compacted revision; none if it is not known.
    compacted: Option<i64>,
    /// Serializable answers that were too old to compare.
    stale: u64,
}

/// The result of a program.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProgramOutcome {
    /// Requests that were answered.
    pub requests: usize,
    /// Where the last answer differs, if it does.
    pub difference: Option<FieldMismatch>,
}

impl<T: ProgramTarget> DifferentialSession<T> {
    /// Prepares the target: grants leases, and compacts once so that the compacted revision is known.
    pub async fn open(name: &str, mut target: T, dialect: Dialect, limits: TargetLimits) -> anyhow::Result<Self> {
        let mut leases = Vec::new();
        for lease in LEASES {
            if target.grant(lease).await.with_context(|| name.to_owned())? {
                leases.push(lease);
            }
        }
        let mut session = Self { name: name.to_owned(), target, dialect, limits, leases, compacted: None, stale: 0 };
        if session.limits.prefix.is_empty() {
            let everything = RangeRequest { count_only: true, ..session.everything() };
            match session.target.respond(&KvOpRequest::Range(everything)).await {
                KvOpResponse::Range(response) if response.count == 0 => {}
                KvOpResponse::Range(response) => bail!(
                    "{name} holds {} keys: programs that use the whole store delete all of them, so it must be empty",
                    response.count
                ),
                other => bail!("{name} cannot be read: {other:?}"),
            }
        }
        Ok(session)
    }

    pub fn target(&mut self) -> &mut T {
        &mut self.target
    }

    /// Whether the target supports leases.
    pub fn has_leases(&self) -> bool {
        !self.leases.is_empty()
    }

    /// Serializable answers that were older than their program and so could not be compared.
    pub fn stale(&self) -> u64 {
        self.stale
    }

    /// Runs a program until it ends or an answer differs.
    ///
    /// # Errors
    /// The program could not be started: the target cannot be cleaned up or compacted.
    pub async fn run(&mut self, program: &RequestProgram) -> anyhow::Result<ProgramOutcome> {
        let base = self.clean().await?;
        let compacted = self.compacted(base).await?;
        let mut model = EtcdModel::starting_at(self.dialect, base, compacted);
        self.leases.iter().for_each(|&lease| model.grant(lease));
        let place = ProgramBase { base, prefix: self.limits.prefix.clone() };
        for (at, request) in program.requests.iter().enumerate() {
            let request = place.put(request);
            let response = self.target.respond(&request).await;
            if let Err(difference) = self.judge(&mut model, base, &request, &response) {
                // The target may have done something else than the model.
                self.compacted = None;
                return Ok(ProgramOutcome { requests: at + 1, difference: Some(difference) });
            }
        }
        self.compacted = Some(model.compacted());
        Ok(ProgramOutcome { requests: program.requests.len(), difference: None })
    }

    fn judge(
        &mut self,
        model: &mut EtcdModel,
        base: i64,
        request: &KvOpRequest,
        response: &KvOpResponse,
    ) -> Result<(), FieldMismatch> {
        let expected = match (request, response.revision()) {
            (KvOpRequest::Range(range), Some(seen)) if range.serializable && seen < base => {
                self.stale += 1;
                return Ok(());
            }
            // A replica may lag: the answer must be right for the revision that the replica has reached.
            (KvOpRequest::Range(range), Some(seen)) if range.serializable && seen < model.revision() => {
                model.as_of(seen).respond(request)
            }
            _ => model.respond(request),
        };
        compare(&expected, response)
    }

    /// Deletes what earlier programs may have left, and returns the target's revision.
    async fn clean(&mut self) -> anyhow::Result<i64> {
        let RangeRequest { key, range_end, .. } = self.everything();
        let all = DeleteRangeRequest { key, range_end, prev_kv: false };
        let deleted = self.target.respond(&KvOpRequest::DeleteRange(all)).await;
        // Not the revision of the delete, whose header could be wrong.
        let read = self.target.respond(&KvOpRequest::Range(self.everything())).await;
        match (&deleted, &read, read.revision()) {
            (KvOpResponse::DeleteRange(_), KvOpResponse::Range(range), Some(revision)) if range.kvs.is_empty() => {
                Ok(revision)
            }
            _ => bail!("{} cannot be cleaned up before a program: {deleted:?}, then {read:?}", self.name),
        }
    }

    /// The compacted revision. If it is unknown, a compaction finds it out.
    async fn compacted(&mut self, base: i64) -> anyhow::Result<i64> {
        if let Some(compacted) = self.compacted {
            return Ok(compacted);
        }
        let request = match self.limits.compactions {
            true => KvOpRequest::Compact(CompactionRequest { revision: base, physical: false }),
            false => KvOpRequest::Txn(TxnRequest { success: vec![negative_range()], ..TxnRequest::default() }),
        };
        let response = self.target.respond(&request).await;
        let rejected = matches!(&response, KvOpResponse::Refused { code: Code::OutOfRange, message } if message.contains("compacted"));
        let compacted = match (self.limits.compactions, &response) {
            (true, KvOpResponse::Compact(_)) => base,
            // Nothing was written since the last compaction.
            (true, _) if rejected => base,
            (false, KvOpResponse::Txn(_)) => NEVER_COMPACTED,
            // It was compacted somewhere below; programs do not read there.
            (false, _) if rejected => 0,
            _ => bail!("{} does not report its compacted revision: {response:?}", self.name),
        };
        self.compacted = Some(compacted);
        Ok(compacted)
    }

    fn everything(&self) -> RangeRequest {
        let zero = Bytes::from_static(b"\0");
        let prefix = &self.limits.prefix;
        let (key, range_end) = match prefix.is_empty() {
            true => (zero.clone(), zero),
            false => (prefix.clone(), prefix_end(prefix)),
        };
        RangeRequest { key, range_end, ..RangeRequest::default() }
    }
}

/// Inside a transaction, revision -1 means "now" on a store that was never compacted. On any other store it is below the compacted
/// revision.
fn negative_range() -> RequestOp {
    let range = RangeRequest { key: Bytes::from_static(b"x"), revision: -1, ..RangeRequest::default() };
    RequestOp { request: Some(Op::RequestRange(range)) }
}
