//! A region's part of `braid restore`: in an empty cluster, it takes transactions that have happened in another one, at their own
//! revisions, which the sequencer has not reached yet.
//!
//! The region does nothing else meanwhile. So each request becomes one entry, and happens completely or not at all. Data from a file is
//! checked here once more, because an entry that cannot be applied would stop every replica.
//!
//! If a cluster is restored step by step, the client may not know whether the last steps succeeded, and sends them again.
//!
//! Keys with their whole history arrive here as finished rows. For these it is only checked that there is room: no key exists, or has ever
//! existed, in their range.

use std::collections::HashMap;

use braid_proto::frozen_text::NOT_RESTORED;
use braid_proto::key::KeyRange;
use braid_proto::pb::{
    Change, EtcdError, LoadedRows, RestoreRequest, RestoreResponse, RestoredChange, RestoredTxn, TxnEffect,
    region_response,
};
use bytes::Bytes;

use super::evaluate::Evaluator;
use super::responses::busy;
use super::unproposed::EvaluatedItem;
use crate::placeholder::PENDING;
use crate::view::Damaged;

/// gRPC's FAILED_PRECONDITION.
const FAILED_PRECONDITION: i32 = 9;

/// The revision at which this request has last put each key. 0: it has deleted the key.
type RestoredPuts = HashMap<Bytes, i64>;

impl<R, W> Evaluator<'_, R, W> {
    /// Restores transactions of another cluster.
    pub fn restore(&mut self, to: Option<R>, request: RestoreRequest) -> Result<(), Damaged> {
        let Some(mut to) = self.if_idle(to) else { return Ok(()) };
        let restored = match self.readable(&mut to, self.all_restored(request))? {
            Ok(restored) => restored,
            Err(what) => {
                self.fail_restore(to, what);
                return Ok(());
            }
        };
        self.push_restored(to, (!restored.is_empty()).then_some(|item| EvaluatedItem { restored, ..item }));
        Ok(())
    }

    /// Restores keys with their history: all keys from the first to the last of them.
    pub fn load(&mut self, to: Option<R>, rows: LoadedRows) -> Result<(), Damaged> {
        let Some(mut to) = self.if_idle(to) else { return Ok(()) };
        if rows.oldest <= self.cross_term.compacted || rows.newest >= PENDING {
            let before = self.cross_term.compacted;
            self.fail_restore(to, format!("@{} to @{} cannot follow @{before}", rows.oldest, rows.newest));
            return Ok(());
        }
        let end = [&rows.last[..], &[0]].concat().into();
        let is_blank = self.base.is_blank(&KeyRange { start: rows.first.clone(), end });
        if !self.readable(&mut to, is_blank)? {
            self.fail_restore(to, format!("there are, or were, keys from {:?} to {:?}", rows.first, rows.last));
            return Ok(());
        }
        self.push_restored(to, (!rows.files.is_empty()).then_some(|item| EvaluatedItem { loaded: Some(rows), ..item }));
        Ok(())
    }

    /// Returns `to`, unless the region is busy. In that case the request is rejected.
    fn if_idle(&mut self, to: Option<R>) -> Option<Option<R>> {
        if self.leader_state.is_idle(&self.cross_term.entries) && self.leader_state.locks.is_empty() {
            return Some(to);
        }
        self.reject(to, busy("the region is busy, and restores requests one by one"));
        None
    }

    /// Writes the item that `fill` completes. `None`: there is nothing to write.
    fn push_restored(&mut self, to: Option<R>, fill: Option<impl FnOnce(EvaluatedItem<R>) -> EvaluatedItem<R>>) {
        let response = region_response::Result::Restore(RestoreResponse::default());
        match fill {
            Some(fill) => {
                let seq = self.cross_term.next_seq();
                self.leader_state.restored = seq;
                self.leader_state.push(fill(EvaluatedItem::new(to, response, seq)));
            }
            None => self.reply_if_leader(to, response),
        }
    }

    /// The changes of the transactions, compared with the existing data. The inner error says why they cannot have happened like that.
    fn all_restored(&self, request: RestoreRequest) -> Result<Result<Vec<TxnEffect>, String>, Damaged> {
        let RestoreRequest { txns, again, .. } = request;
        let mut written = RestoredPuts::new();
        let mut restored = Vec::with_capacity(txns.len());
        let mut before = self.cross_term.compacted;
        for txn in txns {
            if txn.revision <= before || txn.revision >= PENDING {
                return Ok(Err(format!("@{} cannot be restored after @{before}", txn.revision)));
            }
            before = txn.revision;
            match self.restored(txn, again, &mut written)? {
                Ok(txn) if txn.changes.is_empty() => {}
                Ok(txn) => restored.push(txn),
                Err(what) => return Ok(Err(what)),
            }
        }
        Ok(Ok(restored))
    }

    /// The changes of one transaction.
    fn restored(
        &self,
        txn: RestoredTxn,
        again: bool,
        written: &mut RestoredPuts,
    ) -> Result<Result<TxnEffect, String>, Damaged> {
        let revision = txn.revision;
        let mut effect = TxnEffect { revision, ..TxnEffect::default() };
        for RestoredChange { kv, sub, deleted } in txn.changes {
            let kv = kv.unwrap_or_default();
            let earlier = written.get(&kv.key).copied();
            let supersedes = match earlier {
                Some(put) => put,
                None => self.base.get(&kv.key)?.map_or(0, |record| record.mod_revision),
            };
            // A transaction can delete a key that it has put itself. If it is large, the put may have come with an earlier request.
            let undoes = deleted && supersedes == revision && (earlier.is_some() || sub > self.base.sub_of(&kv.key)?);
            // A key's changes are restored in order, so whatever follows one that was missing is missing too.
            if again
                && earlier.is_none()
                && !undoes
                && self.is_already_restored(&kv.key, (revision, sub), supersedes)?
            {
                continue;
            }
            let is_sound = deleted || (0 < kv.create_revision && kv.create_revision <= revision && kv.version > 0);
            let is_newer = supersedes < revision || undoes;
            if !is_sound || !is_newer || effect.subs.last().is_some_and(|last| *last >= sub) {
                return Ok(Err(format!("{:?} at @{revision} does not follow @{supersedes}", kv.key)));
            }
            // The deleted key did not exist any more where the file's history begins.
            if deleted && supersedes == 0 {
                continue;
            }
            written.insert(kv.key.clone(), if deleted { 0 } else { revision });
            effect.subs.push(sub);
            effect.changes.push(match deleted {
                true => Change { key: kv.key, supersedes, delete: true, ..Change::default() },
                false => Change {
                    key: kv.key,
                    supersedes,
                    create_revision: kv.create_revision,
                    version: kv.version,
                    lease: kv.lease,
                    value: kv.value,
                    ..Change::default()
                },
            });
        }
        Ok(Ok(effect))
    }

    /// Whether the change of `key` at this position has been restored already. A key's changes are restored in order, so a newer one proves
    /// it too: the live record, or else the last delete. The delete's sub counts, because a large transaction may put the key again in a
    /// later request.
    fn is_already_restored(&self, key: &[u8], (revision, sub): (i64, u32), live: i64) -> Result<bool, Damaged> {
        if live > 0 {
            return Ok(live >= revision);
        }
        Ok(self.base.deleted_at(key)?.is_some_and(|deleted| deleted >= (revision, sub)))
    }

    fn fail_restore(&mut self, to: Option<R>, what: String) {
        let error =
            EtcdError { code: FAILED_PRECONDITION, message: format!("{NOT_RESTORED}{what}"), ..Default::default() };
        self.reply(to, region_response::Result::Error(error));
    }
}
