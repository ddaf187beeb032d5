//! Rejects puts under the prefixes that placement has blocked, because they have reached their quotas.
//!
//! The error is etcd's for a full database, so that clients react as they would there. Restores load keys without this check.

use std::sync::Arc;

use braid_proto::error::NO_SPACE;
use braid_proto::etcd::etcdserverpb::TxnRequest;
use braid_proto::etcd::etcdserverpb::request_op::Request;
use braid_proto::pb::BlockedPrefixes;
use bytes::Bytes;
use tonic::Status;

use crate::request_recorder::annotate;

/// The blocked prefixes: sorted, and none begins with another.
#[derive(Clone, Debug, Default)]
pub struct Blocklist(Arc<[Bytes]>);

impl Blocklist {
    /// The list after placement's response. A leader without quotas sends none, and so blocks nothing.
    pub fn after(&self, response: Option<&BlockedPrefixes>) -> Self {
        let Some(BlockedPrefixes { prefixes, is_partial }) = response else { return Self::default() };
        let mut all: Vec<Bytes> = prefixes.iter().chain(self.0.iter().filter(|_| *is_partial)).cloned().collect();
        all.sort_unstable();
        all.dedup_by(|inner, outer| inner.starts_with(outer));
        Self(all.into())
    }

    /// # Errors
    /// The key is under a blocked prefix.
    pub fn check_put(&self, key: &[u8]) -> Result<(), Status> {
        let before = &self.0[..self.0.partition_point(|prefix| **prefix <= *key)];
        if before.last().is_some_and(|prefix| key.starts_with(prefix)) {
            annotate::over_quota();
            return Err(NO_SPACE.into());
        }
        Ok(())
    }

    /// # Errors
    /// A put in any branch is under a blocked prefix.
    pub fn check_txn(&self, txn: &TxnRequest) -> Result<(), Status> {
        if self.0.is_empty() {
            return Ok(());
        }
        txn.success.iter().chain(&txn.failure).try_for_each(|op| match &op.request {
            Some(Request::RequestPut(put)) => self.check_put(&put.key),
            Some(Request::RequestTxn(nested)) => self.check_txn(nested),
            Some(Request::RequestRange(_) | Request::RequestDeleteRange(_)) | None => Ok(()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes_stay_blocked_until_a_new_leader_knows_better() {
        let response = |prefixes: &[&'static str], is_partial| BlockedPrefixes {
            prefixes: prefixes.iter().map(|prefix| Bytes::from(*prefix)).collect(),
            is_partial,
        };
        let blocked = |list: &Blocklist| -> Vec<&str> {
            let keys = ["/", "/a", "/a/", "/a/z", "/a0", "/b/a", "/b/x/1", "/b/z"];
            keys.into_iter().filter(|key| list.check_put(key.as_bytes()).is_err()).collect()
        };
        let list = Blocklist::default().after(Some(&response(&["/a/", "/b/x/"], false)));
        assert_eq!(blocked(&list), ["/a/", "/a/z", "/b/x/1"]);
        assert_eq!(blocked(&list.after(Some(&response(&["/b/"], true)))), ["/a/", "/a/z", "/b/a", "/b/x/1", "/b/z"]);
        assert_eq!(blocked(&list.after(Some(&response(&["/b/x/"], false)))), ["/b/x/1"]);
        assert!(blocked(&list.after(None)).is_empty());
    }
}
