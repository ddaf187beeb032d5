//! Compares an answer with the model's answer, field by field. Of the header only the revision counts. If the model leaves the order of
//! keys open (ties in a sort), any order is right, and so is any choice of tied keys at the limit.

use std::fmt;

use braid_proto::etcd::etcdserverpb::response_op::Response as OpResponse;
use braid_proto::etcd::etcdserverpb::{DeleteRangeResponse, PutResponse, RangeResponse, ResponseHeader, TxnResponse};
use braid_proto::etcd::mvccpb::KeyValue;

use super::print::{self, key_value};
use crate::KvOpResponse;
use crate::model::{ModelError, ModelReply, RangeReply, TxnReply};

/// A field that differs from the model's answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FieldMismatch {
    pub field: String,
    /// The model's value.
    pub expected: String,
    /// The value in the answer.
    pub actual: String,
}

impl fmt::Display for FieldMismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: expected {}, got {}", self.field, self.expected, self.actual)
    }
}

/// Compares an answer with the right one.
///
/// # Errors
/// The first field that differs.
pub fn compare(expected: &Result<ModelReply, ModelError>, actual: &KvOpResponse) -> Result<(), FieldMismatch> {
    match (expected, actual) {
        (Err(expected), KvOpResponse::Refused { code, message }) => {
            same("code", &format!("{:?}", expected.code), &format!("{code:?}"))?;
            same("message", &expected.message, &message.as_str())
        }
        (Ok(ModelReply::Range(expected)), KvOpResponse::Range(actual)) => range("", expected, actual),
        (Ok(ModelReply::Put { revision, prev_kv }), KvOpResponse::Put(actual)) => {
            put("", *revision, prev_kv.as_ref(), actual)
        }
        (Ok(ModelReply::DeleteRange { revision, deleted, prev_kvs }), KvOpResponse::DeleteRange(actual)) => {
            delete_range("", *revision, *deleted, prev_kvs, actual)
        }
        (Ok(ModelReply::Txn(expected)), KvOpResponse::Txn(actual)) => txn("", expected, actual),
        (Ok(ModelReply::Compact { revision }), KvOpResponse::Compact(actual)) => {
            header("", *revision, actual.header.as_ref())
        }
        (expected, actual) => {
            let field = "answer".to_owned();
            Err(FieldMismatch {
                field,
                expected: print::answer(&KvOpResponse::of(expected.clone())),
                actual: print::answer(actual),
            })
        }
    }
}

fn same<T: PartialEq + fmt::Debug>(field: &str, expected: &T, actual: &T) -> Result<(), FieldMismatch> {
    match expected == actual {
        true => Ok(()),
        false => Err(FieldMismatch {
            field: field.to_owned(),
            expected: format!("{expected:?}"),
            actual: format!("{actual:?}"),
        }),
    }
}

fn header(path: &str, revision: i64, actual: Option<&ResponseHeader>) -> Result<(), FieldMismatch> {
    same(&format!("{path}header.revision"), &Some(revision), &actual.map(|header| header.revision))
}

fn same_key_value(field: &str, expected: Option<&KeyValue>, actual: Option<&KeyValue>) -> Result<(), FieldMismatch> {
    let show = |found: Option<&KeyValue>| found.map_or_else(|| "nothing".to_owned(), key_value);
    match expected == actual {
        true => Ok(()),
        false => Err(FieldMismatch { field: field.to_owned(), expected: show(expected), actual: show(actual) }),
    }
}

fn range(path: &str, expected: &RangeReply, actual: &RangeResponse) -> Result<(), FieldMismatch> {
    header(path, expected.revision, actual.header.as_ref())?;
    same(&format!("{path}count"), &expected.count, &actual.count)?;
    same(&format!("{path}more"), &expected.more, &actual.more)?;
    same(&format!("{path}kvs.len"), &expected.returned, &actual.kvs.len())?;
    for tie in expected.ties() {
        let mut open: Vec<_> = tie.clone().map(|at| expected.shown(at)).collect();
        for at in tie.start..tie.end.min(expected.returned) {
            // The record at this index first, so that without ties the report names the actual difference.
            let found = open.iter().position(|candidate| *candidate == actual.kvs[at]);
            let Some(found) = found else {
                return same_key_value(&format!("{path}kvs[{at}]"), open.first(), Some(&actual.kvs[at]));
            };
            open.remove(found);
        }
    }
    Ok(())
}

fn put(path: &str, revision: i64, prev_kv: Option<&KeyValue>, actual: &PutResponse) -> Result<(), FieldMismatch> {
    header(path, revision, actual.header.as_ref())?;
    same_key_value(&format!("{path}prev_kv"), prev_kv, actual.prev_kv.as_ref())
}

fn delete_range(
    path: &str,
    revision: i64,
    deleted: i64,
    prev_kvs: &[KeyValue],
    actual: &DeleteRangeResponse,
) -> Result<(), FieldMismatch> {
    header(path, revision, actual.header.as_ref())?;
    same(&format!("{path}deleted"), &deleted, &actual.deleted)?;
    same(&format!("{path}prev_kvs.len"), &prev_kvs.len(), &actual.prev_kvs.len())?;
    for (at, (expected, actual)) in prev_kvs.iter().zip(&actual.prev_kvs).enumerate() {
        same_key_value(&format!("{path}prev_kvs[{at}]"), Some(expected), Some(actual))?;
    }
    Ok(())
}

fn txn(path: &str, expected: &TxnReply, actual: &TxnResponse) -> Result<(), FieldMismatch> {
    header(path, expected.revision, actual.header.as_ref())?;
    same(&format!("{path}succeeded"), &expected.succeeded, &actual.succeeded)?;
    same(&format!("{path}responses.len"), &expected.replies.len(), &actual.responses.len())?;
    for (at, (expected, actual)) in expected.replies.iter().zip(&actual.responses).enumerate() {
        let path = format!("{path}responses[{at}].");
        match (expected, &actual.response) {
            (ModelReply::Range(expected), Some(OpResponse::ResponseRange(actual))) => range(&path, expected, actual)?,
            (ModelReply::Put { revision, prev_kv }, Some(OpResponse::ResponsePut(actual))) => {
                put(&path, *revision, prev_kv.as_ref(), actual)?;
            }
            (
                ModelReply::DeleteRange { revision, deleted, prev_kvs },
                Some(OpResponse::ResponseDeleteRange(actual)),
            ) => {
                delete_range(&path, *revision, *deleted, prev_kvs, actual)?;
            }
            (ModelReply::Txn(expected), Some(OpResponse::ResponseTxn(actual))) => txn(&path, expected, actual)?,
            (expected, actual) => {
                let (expected, actual) = (format!("{expected:?}"), format!("{actual:?}"));
                return Err(FieldMismatch { field: path + "response", expected, actual });
            }
        }
    }
    Ok(())
}
