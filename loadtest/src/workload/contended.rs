//! All workers use the same few keys at once. These are distributed evenly over the key space, so that each is in its own region if there
//! are enough regions.
//!
//! | Name | One operation |
//! |---|---|
//! | `same-N` | a transaction that puts N keys |
//! | `some-K-of-N` | a transaction that puts any K of N keys |
//! | `stm-N` | an attempt to increment N counters, like the software transactional memory of etcd's clients |
//!
//! An attempt compares the mod_revision of every counter with the one that was read, and puts all of them. If it fails, the same
//! transaction reads them, and the worker tries again with these values. So at any moment all counters are equal, and were put by the same
//! transaction. Anything else ends the run.

use std::fmt;

use braid_proto::etcd::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use braid_proto::etcd::etcdserverpb::request_op::Request;
use braid_proto::etcd::etcdserverpb::response_op::Response;
use braid_proto::etcd::etcdserverpb::{Compare, PutRequest, RangeRequest, RequestOp, ResponseOp, TxnRequest};
use braid_proto::etcd::mvccpb::KeyValue;
use bytes::Bytes;

use super::client::wrong;
use super::{OpKind, WorkerClient, WorkloadDriver, WorkloadError};
use crate::client::header_revision;
use crate::keys::KeyPicker;

/// What an operation does with the keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ContentionShape {
    /// All of this many keys are put.
    Same(u64),
    /// Some of them are put.
    Some {
        /// This many.
        keys: u64,
        /// Of this many.
        of: u64,
    },
    /// This many are read, compared and put.
    Stm(u64),
}

impl ContentionShape {
    /// The forms of the names; a capital letter is a number.
    pub const FORMS: [&'static str; 3] = ["same-N", "some-K-of-N", "stm-N"];

    /// Parses a name. None: it has none of these forms.
    pub fn parse(text: &str) -> Option<Result<Self, String>> {
        let number = |digits: &str| match digits.parse() {
            Ok(keys) if (1..=KEYS_MAX).contains(&keys) => Ok(keys),
            _ => Err(format!("{text:?}: {digits:?} must be a number from 1 to {KEYS_MAX}")),
        };
        if let Some(digits) = text.strip_prefix("same-") {
            return Some(number(digits).map(Self::Same));
        }
        if let Some(digits) = text.strip_prefix("stm-") {
            return Some(number(digits).map(Self::Stm));
        }
        let some = text.strip_prefix("some-")?;
        Some(match some.split_once("-of-") {
            Some((keys, of)) => number(keys).and_then(|keys| match number(of)? {
                of if keys <= of => Ok(Self::Some { keys, of }),
                _ => Err(format!("{text:?}: there are not that many")),
            }),
            None => Err(format!("{text:?}: such a transaction looks like some-3-of-16")),
        })
    }

    pub fn keys(self) -> u64 {
        match self {
            Self::Same(keys) | Self::Stm(keys) => keys,
            Self::Some { of, .. } => of,
        }
    }
}

impl fmt::Display for ContentionShape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Same(keys) => write!(f, "same-{keys}"),
            Self::Some { keys, of } => write!(f, "some-{keys}-of-{of}"),
            Self::Stm(keys) => write!(f, "stm-{keys}"),
        }
    }
}

/// How many operations a transaction may have with the servers' default settings.
const KEYS_MAX: u64 = 128;

/// One worker's transactions.
pub struct Contended {
    picker: KeyPicker,
    shape: ContentionShape,
    keys: Vec<Bytes>,
    /// The counters as this worker last read them, if it has not put them since.
    counters: Option<EqualCounters>,
}

/// Equal counters, each with its key.
#[derive(Debug, PartialEq, Eq)]
struct EqualCounters {
    value: u64,
    mod_revision: i64,
}

impl Contended {
    /// One worker's transactions.
    pub fn new(picker: KeyPicker, shape: ContentionShape) -> Self {
        let (space, count) = (picker.space(), shape.keys());
        let number = |turn: u64| (u128::from(space.count) * u128::from(turn) / u128::from(count)) as u64;
        // None of them equals a numbered key.
        let keys =
            (0..count).map(|turn| [&space.key(number(turn))[..], format!("/{shape}").as_bytes()].concat().into());
        Self { keys: keys.collect(), picker, shape, counters: None }
    }

    async fn put(&mut self, client: &mut WorkerClient, count: u64) -> Result<OpKind, WorkloadError> {
        let mut keys = self.keys.clone();
        while keys.len() as u64 > count {
            keys.swap_remove(self.picker.below(keys.len() as u64) as usize);
        }
        let success = keys.iter().map(|key| put(key, self.picker.value())).collect();
        client.kv.txn(TxnRequest { success, ..TxnRequest::default() }).await?;
        Ok(OpKind::Txn)
    }

    async fn raise(&mut self, client: &mut WorkerClient) -> Result<OpKind, WorkloadError> {
        let counters = match self.counters.take() {
            Some(counters) => counters,
            None => self.read(client).await?,
        };
        let value: Bytes = (counters.value + 1).to_string().into();
        let request = TxnRequest {
            compare: self.keys.iter().map(|key| unchanged(key, counters.mod_revision)).collect(),
            success: self.keys.iter().map(|key| put(key, value.clone())).collect(),
            failure: self.keys.iter().map(get).collect(),
        };
        let reply = client.kv.txn(request).await?.into_inner();
        if reply.succeeded {
            return Ok(OpKind::Txn);
        }
        let seen = equal(&reply.responses)?;
        if seen.mod_revision <= counters.mod_revision {
            return Err(wrong(format_args!(
                "LOST FOR NOTHING: {counters:?} did not hold, and then there was {seen:?}"
            )));
        }
        self.counters = Some(seen);
        Ok(OpKind::TxnConflict)
    }

    /// Reads like the clients do: the first key at the current revision, and the others at the same revision from any replica.
    async fn read(&self, client: &mut WorkerClient) -> Result<EqualCounters, WorkloadError> {
        let mut responses = Vec::with_capacity(self.keys.len());
        let mut revision = 0;
        for key in &self.keys {
            let serializable = revision > 0;
            let range = RangeRequest { key: key.clone(), revision, serializable, ..RangeRequest::default() };
            let reply = client.kv.range(range).await?.into_inner();
            if revision == 0 {
                revision = header_revision(&reply);
            }
            responses.push(ResponseOp { response: Some(Response::ResponseRange(reply)) });
        }
        equal(&responses)
    }
}

impl WorkloadDriver for Contended {
    async fn prepare(&mut self, _: &mut WorkerClient) -> Result<(), WorkloadError> {
        Ok(())
    }

    async fn operation(&mut self, client: &mut WorkerClient) -> Result<OpKind, WorkloadError> {
        match self.shape {
            ContentionShape::Same(keys) | ContentionShape::Some { keys, .. } => self.put(client, keys).await,
            ContentionShape::Stm(_) => self.raise(client).await,
        }
    }

    async fn finish(&mut self, client: &mut WorkerClient) -> Result<(), WorkloadError> {
        if let ContentionShape::Some { .. } = self.shape {
            return Ok(());
        }
        let request = TxnRequest { success: self.keys.iter().map(get).collect(), ..TxnRequest::default() };
        let reply = client.kv.txn(request).await?.into_inner();
        match self.shape {
            ContentionShape::Stm(_) => equal(&reply.responses).map(drop),
            _ => together(&reply.responses).map(drop),
        }
    }
}

fn op(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

fn put(key: &Bytes, value: Bytes) -> RequestOp {
    op(Request::RequestPut(PutRequest { key: key.clone(), value, ..PutRequest::default() }))
}

fn get(key: &Bytes) -> RequestOp {
    op(Request::RequestRange(RangeRequest { key: key.clone(), ..RangeRequest::default() }))
}

fn unchanged(key: &Bytes, mod_revision: i64) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key: key.clone(),
        target_union: Some(TargetUnion::ModRevision(mod_revision)),
        ..Compare::default()
    }
}

/// The keys at one moment, which must all come from one transaction.
fn together(responses: &[ResponseOp]) -> Result<Vec<Option<&KeyValue>>, WorkloadError> {
    let found = responses.iter().map(|op| match &op.response {
        Some(Response::ResponseRange(range)) => Ok(range.kvs.first()),
        other => Err(wrong(format_args!("a get was answered with {other:?}"))),
    });
    let found = found.collect::<Result<Vec<Option<&KeyValue>>, WorkloadError>>()?;
    let revision = |kv: &Option<&KeyValue>| kv.map_or(0, |kv| kv.mod_revision);
    match found.windows(2).all(|pair| revision(&pair[0]) == revision(&pair[1])) {
        true => Ok(found),
        false => Err(wrong(format_args!("HALF A TRANSACTION: {found:?}"))),
    }
}

/// The value of all counters at one moment.
fn equal(responses: &[ResponseOp]) -> Result<EqualCounters, WorkloadError> {
    let found = together(responses)?;
    let Some(first) = found.first().copied().flatten() else { return Ok(EqualCounters { value: 0, mod_revision: 0 }) };
    let value = std::str::from_utf8(&first.value).ok().and_then(|text| text.parse().ok());
    match value.filter(|_| found.iter().flatten().all(|kv| kv.value == first.value)) {
        Some(value) => Ok(EqualCounters { value, mod_revision: first.mod_revision }),
        None => Err(wrong(format_args!("UNEQUAL COUNTERS: {found:?}"))),
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::etcd::etcdserverpb::RangeResponse;

    use super::*;

    fn found(kvs: &[(&'static str, i64)]) -> Vec<ResponseOp> {
        let one = |(value, mod_revision): &(&'static str, i64)| {
            let kv = KeyValue { value: (*value).into(), mod_revision: *mod_revision, ..KeyValue::default() };
            let kvs = if *mod_revision > 0 { vec![kv] } else { Vec::new() };
            ResponseOp { response: Some(Response::ResponseRange(RangeResponse { kvs, ..RangeResponse::default() })) }
        };
        kvs.iter().map(one).collect()
    }

    #[test]
    fn counters_that_are_not_equal_are_found() {
        let seen = |kvs| equal(&found(kvs));
        assert!(matches!(seen(&[("", 0), ("", 0)]), Ok(EqualCounters { value: 0, mod_revision: 0 })));
        assert!(matches!(seen(&[("7", 5), ("7", 5)]), Ok(EqualCounters { value: 7, mod_revision: 5 })));
        assert!(matches!(seen(&[("7", 5), ("7", 6)]), Err(WorkloadError::Wrong(text)) if text.contains("HALF")));
        assert!(matches!(seen(&[("7", 5), ("", 0)]), Err(WorkloadError::Wrong(text)) if text.contains("HALF")));
        assert!(matches!(seen(&[("7", 5), ("8", 5)]), Err(WorkloadError::Wrong(text)) if text.contains("UNEQUAL")));
    }

    #[test]
    fn names_are_read_as_they_are_printed() {
        for name in ["same-2", "some-3-of-16", "stm-8"] {
            assert_eq!(ContentionShape::parse(name).expect("a shape").expect("a number").to_string(), name);
        }
        for bad in ["stm-0", "some-3", "some-9-of-8"] {
            assert!(ContentionShape::parse(bad).expect("a shape").is_err(), "{bad}");
        }
        assert!(ContentionShape::parse("txn").is_none());
    }
}
