//! Limits how much an evaluation may read, because other requests wait for it. Larger reads happen outside the pipeline (rule M8).

use std::cell::Cell;

/// So many bytes cost as much as another record.
const BYTES_PER_RECORD: usize = 1 << 10;

#[derive(Debug)]
pub struct ReadBudget {
    left: Cell<Option<usize>>,
}

impl ReadBudget {
    /// A budget for `max` records, or fewer if they are large.
    pub fn new(max: usize) -> Self {
        Self { left: Cell::new(Some(max)) }
    }

    /// Takes the cost of a record with `bytes` from the budget. Returns false if the budget is exceeded; it then remains so.
    pub fn take_record(&self, bytes: usize) -> bool {
        self.take(1 + bytes / BYTES_PER_RECORD)
    }

    /// Takes the cost of `records` records from the budget.
    pub fn take(&self, records: usize) -> bool {
        self.left.set(self.left.get().and_then(|left| left.checked_sub(records)));
        !self.is_exceeded()
    }

    pub fn is_exceeded(&self) -> bool {
        self.left.get().is_none()
    }
}
