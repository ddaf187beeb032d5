//! What a process remembers about regions in which it has locked primaries. These are guesses: a wrong one costs a round trip. And how
//! quickly its cycle counter runs, which is measured.

use std::collections::VecDeque;
use std::time::Duration;

use braid_proto::id::RegionId;
use braid_proto::pb::{LockToken, TxnId};
use braid_world::clocks::{DualClockTime, cycles::CycleRate};
use bytes::Bytes;
use dashmap::DashMap;
use parking_lot::Mutex;

#[derive(Debug, Default)]
pub struct LockHints {
    /// The last lock of a primary that a region's leader has granted to this process: its term and its number in that term.
    terms: DashMap<RegionId, (u64, u64)>,
    /// Primary keys that several transactions want, and how many more locks without contention it takes until that is forgotten.
    contended_keys: DashMap<Bytes, u32>,
    /// The last transactions of this process that were decided. A client that was told so may return before all of their locks are gone.
    decided: Mutex<VecDeque<TxnId>>,
    /// Of the cycle counter.
    rate: Mutex<CycleRate>,
}

/// How many locks in a row must meet no other transaction at a key before the key counts as free. Contention may pause between two locks of
/// one client, and trying everything at once then costs the others more than this client saves.
const UNCONTENDED_AFTER: u32 = 16;
/// How many contended keys are remembered. If there are more, all are forgotten; those that matter are soon noticed again.
const CONTENDED_KEYS_MAX: usize = 4_096;
/// How many transactions are remembered. Their locks are gone within milliseconds, and every lock that is tried names them all.
const DECIDED_TXNS_MAX: usize = 16;

impl LockHints {
    /// The term in which the primary `key` of `region` may be locked at the same time as the others, and the newest known lock of its
    /// leader.
    pub(super) fn parallel_term(&self, region: RegionId, key: &Bytes) -> Option<(u64, u64)> {
        let term = self.terms.get(&region).map(|term| *term);
        term.filter(|_| !self.is_contended(key))
    }

    /// Whether several transactions want to lock the primary `key`, as far as is known.
    pub fn is_contended(&self, key: &Bytes) -> bool {
        !self.contended_keys.is_empty() && self.contended_keys.contains_key(key)
    }

    /// Another transaction was in the way at the primary `key`.
    pub(super) fn record_conflict(&self, key: &Bytes) {
        if self.contended_keys.len() >= CONTENDED_KEYS_MAX {
            self.contended_keys.clear();
        }
        self.contended_keys.insert(key.clone(), UNCONTENDED_AFTER);
    }

    /// No other transaction was in the way there.
    pub(super) fn record_no_conflict(&self, key: &Bytes) {
        if self.contended_keys.is_empty() {
            return;
        }
        self.contended_keys.remove_if_mut(key, |_, left| {
            *left -= 1;
            *left == 0
        });
    }

    /// `txn`, whose coordinator is in this process, was decided.
    pub fn decided(&self, txn: TxnId) {
        let mut happened = self.decided.lock();
        if happened.len() >= DECIDED_TXNS_MAX {
            happened.pop_front();
        }
        happened.push_back(txn);
    }

    /// The last transactions that were decided.
    pub(super) fn recently_decided(&self) -> Vec<TxnId> {
        self.decided.lock().iter().copied().collect()
    }

    /// Takes a reading of both clocks. Every transaction does that when it begins.
    pub(super) fn sample_clocks(&self, now: DualClockTime) {
        self.rate.lock().sample(now);
    }

    /// The time since `moment`, even if this machine stood still; `None`: it cannot be known.
    pub(super) fn passed_since(&self, moment: DualClockTime) -> Option<Duration> {
        self.rate.lock().passed(moment, DualClockTime::now())
    }

    /// A region's leader has granted the lock `token` of a primary.
    pub(super) fn learn(&self, token: LockToken) {
        self.terms.insert(RegionId(token.region_id), (token.term, token.seq));
    }
}
