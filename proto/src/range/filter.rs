//! The filters of a range request. Only this file lists them.

use std::cmp::Ordering;

use crate::etcd::etcdserverpb::RangeRequest;
use crate::etcd::mvccpb::KeyValue;

/// A limit on one of a key's revisions.
#[derive(Clone, Copy, Debug)]
pub struct RevisionFilter {
    kind: RevisionFilterKind,
    /// Inclusive. Never 0, which turns a filter off.
    pub bound: i64,
}

#[derive(Clone, Copy, Debug)]
enum RevisionFilterKind {
    MaxMod,
    MinMod,
    MaxCreate,
    MinCreate,
}

impl RevisionFilter {
    pub fn of(request: &RangeRequest) -> impl Iterator<Item = Self> {
        // Without `..`, so that a new field does not compile until it is known whether it filters.
        let RangeRequest {
            key: _,
            range_end: _,
            limit: _,
            revision: _,
            sort_order: _,
            sort_target: _,
            serializable: _,
            keys_only: _,
            count_only: _,
            min_mod_revision,
            max_mod_revision,
            min_create_revision,
            max_create_revision,
        } = *request;
        let all = [
            Self { kind: RevisionFilterKind::MaxMod, bound: max_mod_revision },
            Self { kind: RevisionFilterKind::MinMod, bound: min_mod_revision },
            Self { kind: RevisionFilterKind::MaxCreate, bound: max_create_revision },
            Self { kind: RevisionFilterKind::MinCreate, bound: min_create_revision },
        ];
        all.into_iter().filter(|filter| filter.bound != 0)
    }

    /// The revision of `kv` that is compared with the bound.
    pub fn revision_of(self, kv: &KeyValue) -> i64 {
        match self.kind {
            RevisionFilterKind::MaxMod | RevisionFilterKind::MinMod => kv.mod_revision,
            RevisionFilterKind::MaxCreate | RevisionFilterKind::MinCreate => kv.create_revision,
        }
    }

    /// A key is dropped if its revision compares with the bound in this way.
    pub fn dropped(self) -> Ordering {
        match self.kind {
            RevisionFilterKind::MaxMod | RevisionFilterKind::MaxCreate => Ordering::Greater,
            RevisionFilterKind::MinMod | RevisionFilterKind::MinCreate => Ordering::Less,
        }
    }

    /// The revision that a client has probably seen if it sets this filter: the last one that it wants, or the last that it does not.
    pub fn seen_revision(self) -> i64 {
        if self.dropped() == Ordering::Less { self.bound.saturating_sub(1) } else { self.bound }
    }
}
