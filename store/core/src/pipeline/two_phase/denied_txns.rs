//! Transactions that this leader was asked about, and has declared over because it did not know them. It remembers them for the rest of its
//! term.
//!
//! If a coordinator locks the primary at the same time as the others, a participant may ask about the transaction before the primary's lock
//! exists. The answer "over" is final, so the lock must not be granted after it. Therefore the lock request names the region and the term
//! in which it may be granted, and the leader remembers its answers during that term. A request that names another term or region is
//! rejected. The decision of a last agent is guarded in the same way (rule M10).
//!
//! The number of remembered transactions is limited. Once they are forgotten, a lock is also rejected if its coordinator may have requested
//! its first lock before that. To prove that it did not, the coordinator names the newest lock of this leader that it knew of at that time.

use std::collections::HashSet;

use braid_proto::pb::TxnId;

/// The maximum number of transactions that are remembered.
const DENIED_MAX: usize = 65_536;

#[derive(Debug, Default)]
pub struct DeniedTxns {
    txns: HashSet<TxnId>,
    /// The newest seq when others were forgotten. A coordinator that knew of a later one had not requested any lock before.
    forgotten: Option<u64>,
}

impl DeniedTxns {
    /// `txn` was declared over after item `seq`.
    pub fn insert(&mut self, txn: TxnId, seq: u64) {
        if self.txns.len() >= DENIED_MAX {
            self.forget(seq);
        }
        self.txns.insert(txn);
    }

    /// Forgets all transactions. Any transaction may have been declared over before item `seq`.
    pub fn forget(&mut self, seq: u64) {
        self.txns.clear();
        self.forgotten = Some(self.allowed_seq(seq));
    }

    /// The seq to tell a coordinator while `seq` is the newest. It is allowed until transactions are forgotten again, even if the region
    /// has written nothing since the last time.
    pub fn allowed_seq(&self, seq: u64) -> u64 {
        self.forgotten.map_or(seq, |forgotten| seq.max(forgotten + 1))
    }

    pub fn contains(&self, txn: TxnId) -> bool {
        self.txns.contains(&txn)
    }

    /// Whether a record of `txn` may still be created. `seq` is the newest lock that its coordinator had heard of before it requested any;
    /// 0: none.
    pub fn allows(&self, txn: TxnId, seq: u64) -> bool {
        self.forgotten.is_none_or(|forgotten| seq > forgotten) && !self.txns.contains(&txn)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_forgotten_is_still_refused_and_nobody_for_long() {
        let txn = |low| TxnId { high: 1, low };
        let mut denied = DeniedTxns::default();
        for low in 0..=DENIED_MAX as u64 {
            denied.insert(txn(low), 100 + low);
        }
        let newest = 100 + DENIED_MAX as u64;
        assert!(!denied.allows(txn(7), 0) && !denied.allows(txn(7), newest), "it was denied");
        assert!(!denied.allows(txn(DENIED_MAX as u64), newest + 9), "it is remembered");
        assert!(denied.allows(txn(u64::MAX), newest + 1), "others are not affected");
    }
}
