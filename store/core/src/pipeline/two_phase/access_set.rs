//! What a request wants to read and write, prepared for comparison with many others.

use braid_proto::key::KeyRange;
use braid_proto::key_set::KeySet;

pub struct AccessSet {
    all: KeySet,
    written: KeySet,
}

impl AccessSet {
    pub fn of(wanted: &[(KeyRange, bool)]) -> Self {
        let written = wanted.iter().filter(|(_, writes)| *writes);
        Self {
            written: written.map(|(span, _)| span.clone()).collect(),
            all: wanted.iter().map(|(span, _)| span.clone()).collect(),
        }
    }

    /// Whether this request and work that touches these spans (true: writes) are in each other's way.
    pub fn conflicts_with(&self, theirs: &[(KeyRange, bool)]) -> bool {
        theirs.iter().any(|(span, writes)| self.written.overlaps(span) || (*writes && self.all.overlaps(span)))
    }
}
