//! The host's calls to a region peer: entries to apply, changes of the leader and of the region, and its end.

use std::cell::Cell;

use braid_host::{DataEntry, Frozen, RegionMachine, corruption_advice, restart_if_corrupt};
use braid_proto::id::Term;
use braid_proto::pb::{LoadedRows, Peer, Region};
use braid_rows::WriteBatch;
use braid_store_core::pipeline::not_found;
use braid_store_core::view::Damaged;
use braid_store_core::{entry, epoch};
use bytes::Bytes;

use crate::merge;
use crate::region::RegionPeer;

thread_local! {
    /// Empty between two batches.
    static TXNS: Cell<entry::DecodedTxns> = Cell::default();
}

impl RegionMachine for RegionPeer {
    fn apply(&self, entries: &[DataEntry], mut batch: WriteBatch) {
        let space = &self.context().space;
        space.wait_for_space(&self.data().database());
        let (logged, written_before) =
            (entries.iter().map(|entry| entry.data.len()).sum(), self.data().written_bytes());
        if self.load().count_written(logged) {
            self.mark_report_due();
        }
        let mut batched = TXNS.take();
        let mut locks = Vec::new();
        let mut leases = Vec::new();
        let mut is_restored = false;
        for entry in entries {
            let earlier = batched.all().len();
            let decoded = batched.decode(&entry.data).unwrap_or_else(|e| {
                panic!("{} index {}: a committed entry cannot be decoded: {e}", self.id(), entry.index)
            });
            // It was evaluated in another term, on a state that may differ from this log's (rule O1).
            if decoded.term != entry.term.0 {
                batched.truncate(earlier);
                continue;
            }
            // Before anybody can read its changes here (rule A2).
            self.context().sequencer.observe_auth_version(decoded.auth_version);
            is_restored |= decoded.restored || decoded.loaded.is_some();
            if let Some(rows) = decoded.loaded {
                self.load_rows(&rows, entry.index);
            }
            if !decoded.restored {
                self.replica_frontier().check(self, &batched.all()[earlier..]);
            }
            locks.extend(decoded.locks);
            leases.extend(decoded.leases);
        }
        let first = entries.first().map_or(u64::MAX, |entry| entry.index);
        let rebased = self.data().predates_salvage(first).then(|| self.data().rebase(batched.all())).transpose();
        let rebased = rebased.unwrap_or_else(|damage| self.cannot_apply(newest(entries), &damage));
        let txns = rebased.as_deref().unwrap_or(batched.all());
        self.data().note_entries(first..=newest(entries), !leases.is_empty());
        // Follows may have been told that there is nothing up to a higher revision. They read from disk when they start again.
        if is_restored && self.follows().any() {
            self.follows().end_up_to_term(Term(u64::MAX), &self.not_leader());
        }
        // Without these changes, this replica would differ from the others forever. So the process ends, and applies the entries again
        // after its restart.
        let published = {
            let oldest = txns.iter().map(|txn| txn.revision).min().unwrap_or(i64::MAX);
            let _stale = self.data().before_changes(oldest, is_restored, &mut batch);
            // Locked, so that what a follow reads from disk ends exactly where its live events begin.
            let mut live = self.follows().lock();
            let superseded =
                match self.data().apply_keeping(txns, &locks, &leases, batch, &|key| live.wants_prev_kv(key)) {
                    Ok(superseded) => superseded,
                    Err(damage) => self.cannot_apply(newest(entries), &damage),
                };
            live.publish(self.data(), txns, &superseded)
        };
        batched.truncate(0);
        TXNS.set(batched);
        space.count_applied(logged as u64 + self.data().written_bytes() - written_before);
        if let Err(damage) = published {
            self.poison(&damage.0);
            self.follows().end_up_to_term(Term(u64::MAX), &not_found());
        }
    }

    fn grows_data(&self, data: &Bytes) -> bool {
        entry::has_loaded(data) || entry::has_change(data, |change| !change.delete)
    }

    fn needs_own_batch(&self, data: &[u8]) -> bool {
        // A follower that catches up gets thousands of small entries at once, each of which may copy megabytes to the history.
        entry::has_loaded(data) || self.context().space.is_tight() && entry::has_change(data, |change| change.delete)
    }

    fn on_leader(&self, term: Term) {
        let locks = self.data().locks();
        let leading = self.adopt_leases(self.data().leases(), |pipeline, leases, effects| {
            pipeline.on_leader(term, locks, leases, effects);
        });
        if leading == Some(term) {
            self.load().set_leading(true, self.context().now());
        }
        self.on_leader_change(true);
        if self.is_damaged() {
            self.hand_over(term);
        }
        self.mark_report_due();
        merge::spawn_driver(self);
    }

    fn on_follower(&self, term: Term, leader: Option<Peer>) {
        let leads = self.with_pipeline(|pipeline, effects| {
            pipeline.on_follower(term, leader, effects);
            pipeline.leading().is_some()
        });
        self.on_leader_change(leader.is_some());
        if !leads {
            self.load().set_leading(false, self.context().now());
        }
        self.mark_report_due();
        self.notify_drained(false);
        if self.follows().any() {
            // The list of follows is locked while a batch is written, and raft must not wait for that. A raft snapshot may replace this
            // peer before the task runs, so the task keeps it.
            let (me, refusal) = (self.weak().upgrade(), self.not_leader());
            self.context().runtime.spawn(async move {
                if let Some(region) = me {
                    region.follows().end_up_to_term(term, &refusal);
                }
            });
        }
    }

    fn on_leader_transferred(&self, term: Term, successor: Peer) {
        // The successor holds the requests that are sent there until it serves.
        self.on_follower(term, Some(successor));
    }

    fn on_corruption(&self, why: &str) -> bool {
        self.poison(why);
        true
    }

    fn on_quorum_change(&self) {
        self.mark_dirty();
    }

    fn on_region(&self, region: &Region) {
        if !self.data().covers(&region.range()) {
            // A merge: `on_merged` is called next, with what belongs to the keys. Until then nobody may find them here.
            return;
        }
        // If only the peers have changed, follows continue.
        let recut = !epoch::serves(region, self.pipeline().region().region_epoch());
        self.follows().hold_back(recut);
        self.data().on_region(region);
        self.mark_report_due();
        self.with_pipeline(|pipeline, effects| pipeline.on_region(region.clone(), effects));
        if recut && self.follows().any() {
            self.follows().end_up_to_term(Term(u64::MAX), &self.epoch_mismatch());
        }
        self.follows().hold_back(false);
    }

    fn on_frozen(&self, frozen: Option<&Frozen>) {
        if frozen.is_none() {
            return self.thaw();
        }
        self.freeze();
        // A follow that is just being added checks afterwards whether this peer still leads.
        self.follows().end_up_to_term(Term(u64::MAX), &self.not_leader());
        // Only now: until it is frozen, the pipeline tells outcomes to everyone (rule S4).
        merge::spawn_driver(self);
    }

    fn on_merged(&self, source: &Region, merged: &Region) {
        let other = self.neighbour(source.region_id());
        // Without the source's range, this replica would lack its keys and leases until a restart. So the process ends, as it does for
        // entries, and opens the merged region when it starts again.
        if let Err(damage) = self.data().absorb(merged, other.as_ref().map(|other| other.data())) {
            self.cannot_apply(self.handle().applied_index(), &damage);
        }
        // If only these cannot be read, the leader gives up its term, and the next one reads them again.
        let leases = self.data().leases_in(&source.range());
        self.context().merged_regions.insert(source.region_id(), merged.clone());
        self.adopt_leases(leases, |pipeline, leases, effects| pipeline.absorb(merged.clone(), leases, effects));
        self.mark_dirty();
        self.mark_report_due();
        if self.follows().any() {
            self.follows().end_up_to_term(Term(u64::MAX), &self.epoch_mismatch());
        }
    }

    fn approximate_size(&self) -> (u64, u64) {
        self.data().approximate_size()
    }

    fn on_destroyed(&self) {
        self.end();
        // A follow that is just being added checks afterwards whether this peer still leads, so none remains.
        self.follows().end_up_to_term(Term(u64::MAX), &self.destroyed_refusal());
    }
}

impl RegionPeer {
    fn load_rows(&self, rows: &LoadedRows, index: u64) {
        if let Err(damage) = self.data().ingest(rows) {
            self.cannot_apply(index, &damage);
        }
    }

    fn cannot_apply(&self, index: u64, damage: &Damaged) -> ! {
        restart_if_corrupt(self.data().dir(), &damage.0);
        let advice = corruption_advice(self.data().dir(), &damage.0);
        panic!("{}: entries up to index {index} cannot be applied: {damage}{advice}", self.id())
    }
}

fn newest(entries: &[DataEntry]) -> u64 {
    entries.last().map_or(0, |entry| entry.index)
}

#[cfg(test)]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};
    use std::time::Duration;

    use braid_proto::id::RegionId;
    use braid_proto::key::user_key;
    use braid_proto::pb::{Change, Follow, RegionEntry, RegionEpoch, TxnEffect, WatchOrder, watch_order};
    use tokio::time::{Instant, sleep};

    use super::*;
    use crate::engine::{EVENTS, StoredKey};
    use crate::tests::{TestStore, until};

    /// Otherwise it would go on without the keys and leases of the region that it has absorbed.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_replica_that_cannot_take_over_what_a_merge_has_brought_does_not_go_on() {
        let lone = TestStore::open(2);
        let peer = |id| lone.regions.get(RegionId(id)).expect("just created");
        let (target, source) = (peer(1), peer(2).handle().region());
        let merged = Region { end: source.end.clone(), ..(*target.handle().region()).clone() };
        let (db, mark) = (target.data().database(), StoredKey::EventsMark { region: RegionId(1) });
        db.put_cf(db.cf_handle(EVENTS).expect("a column family"), mark.encode(), b"unreadable").expect("written");
        assert!(catch_unwind(AssertUnwindSafe(|| target.on_merged(&source, &merged))).is_err());
        drop(target);
        lone.close().await;
    }

    /// Otherwise a follow could get an event below a frontier that it was sent before.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn restored_changes_end_follows() {
        let test_store = TestStore::open(1);
        let region = test_store.regions.get(RegionId(1)).expect("just created");
        test_store.regions.publisher().attach_regions(&test_store.regions);
        until("it leads", async || region.leads()).await;
        let (following, begun) = (test_store.regions.publisher().connect(), Instant::now());
        for id in 1.. {
            let epoch = Some(RegionEpoch { conf_ver: 1, version: 1 });
            let follow = Follow { id, region_id: 1, epoch, after: 1, ..Follow::default() };
            let order = WatchOrder { order: Some(watch_order::Order::Follow(follow)), ..WatchOrder::default() };
            following.handle_request(order).expect("a good order");
            if region.follows().any() {
                break;
            }
            assert!(begun.elapsed() < Duration::from_secs(60), "it does not lead");
            sleep(Duration::from_millis(20)).await;
        }
        let change = Change { key: user_key(b"a"), create_revision: 5, version: 1, ..Change::default() };
        let txns = vec![TxnEffect { revision: 5, changes: vec![change], subs: Vec::new() }];
        let restored = RegionEntry { term: 1, txns, restored: true, ..RegionEntry::default() };
        let entry = DataEntry { index: 1_000, term: Term(1), data: entry::encode(&restored) };
        region.apply(&[entry], WriteBatch::new());
        assert!(!region.follows().any());
        drop(region);
        test_store.close().await;
    }
}
