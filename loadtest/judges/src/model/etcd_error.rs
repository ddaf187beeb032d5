//! Errors that etcd answers, with their exact codes and texts.

use tonic::Code;

/// An error that etcd answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ModelError {
    /// Its gRPC code.
    pub code: Code,
    /// Its whole text.
    pub message: &'static str,
}

const fn invalid(message: &'static str) -> ModelError {
    ModelError { code: Code::InvalidArgument, message }
}

pub(super) const EMPTY_KEY: ModelError = invalid("etcdserver: key is not provided");
pub(super) const KEY_NOT_FOUND: ModelError = invalid("etcdserver: key not found");
pub(super) const VALUE_PROVIDED: ModelError = invalid("etcdserver: value is provided");
pub(super) const LEASE_PROVIDED: ModelError = invalid("etcdserver: lease is provided");
pub(super) const TOO_MANY_OPS: ModelError = invalid("etcdserver: too many operations in txn request");
pub(super) const DUPLICATE_KEY: ModelError = invalid("etcdserver: duplicate key given in txn request");
pub(super) const INVALID_SORT: ModelError = invalid("etcdserver: invalid sort option");
pub(super) const LEASE_NOT_FOUND: ModelError =
    ModelError { code: Code::NotFound, message: "etcdserver: requested lease not found" };
pub(super) const COMPACTED: ModelError =
    ModelError { code: Code::OutOfRange, message: "etcdserver: mvcc: required revision has been compacted" };
pub(super) const FUTURE: ModelError =
    ModelError { code: Code::OutOfRange, message: "etcdserver: mvcc: required revision is a future revision" };
