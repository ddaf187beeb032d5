//! What the coordinator (`transact`) remembers between transactions, to choose a commit path. A wrong hint costs only time.

mod txn_concurrency;
mod write_streak;

use braid_store_client::locks::LockHints;

use self::txn_concurrency::TxnConcurrency;
use self::write_streak::WriteStreak;

/// The hints of one proxy.
#[derive(Default)]
pub struct TxnHints {
    /// Contended keys, region leaders and recent decisions.
    pub locks: LockHints,
    pub write_streak: WriteStreak,
    pub concurrency: TxnConcurrency,
}
