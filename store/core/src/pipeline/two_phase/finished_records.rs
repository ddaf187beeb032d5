//! Records of transactions whose shares are all applied (rule M6). The leader forgets such a transaction at once, and deletes its row with
//! the region's next entry. If leadership changes first, the next leader delivers the shares again, which has no effect.

use braid_proto::key::KeyRange;
use braid_proto::pb::LockRow;
use prost::Message as _;

use super::lock::TxnLock;

/// How long a finished record waits for an entry before it gets its own.
pub const FINISHED_WAIT_MS: u64 = 5_000;
/// The largest record whose deletion waits for an entry. Every replica keeps waiting records in memory.
const WAITING_BYTES_MAX: usize = 64 << 10;

/// The deletions of finished records that are not proposed yet.
#[derive(Debug, Default)]
pub struct FinishedRecords {
    rows: Vec<LockRow>,
    /// When the deletions of the records need an entry of their own. Meaningless without rows.
    due_ms: u64,
}

impl FinishedRecords {
    pub fn push(&mut self, record: &TxnLock, now_ms: u64) {
        if record.row.encoded_len() > WAITING_BYTES_MAX {
            self.due_ms = now_ms;
        } else if self.rows.is_empty() {
            self.due_ms = now_ms + FINISHED_WAIT_MS;
        }
        self.rows.push(LockRow { key: record.row_key(), token: record.row.token, lock: None });
    }

    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    pub fn is_due(&self, now_ms: u64) -> bool {
        now_ms >= self.due_ms
    }

    /// Moves at most `room` bytes of deletions to the rows of an entry.
    pub fn move_to(&mut self, entry: &mut Vec<LockRow>, mut room: usize) {
        while let Some(row) = self.rows.pop_if(|row| row.encoded_len() <= room) {
            room -= row.encoded_len();
            entry.push(row);
        }
    }

    /// Forgets the records outside `range`, which belong to the other half of a split.
    pub fn retain_within(&mut self, range: &KeyRange) {
        self.rows.retain(|row| range.contains(&row.key));
    }
}
