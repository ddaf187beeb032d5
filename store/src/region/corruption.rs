//! Data of a region that cannot be read. The peer rejects everything from then on, and gives leadership away. If the disk has damaged the
//! data, the peer is also replaced ([`super::replace_peer`]).

use std::time::Duration;

use braid_host::{is_corruption, record_corruption};
use braid_proto::error;
use braid_proto::id::Term;
use braid_proto::pb::{NotLeader, Refusal, RegionResponse, refusal as refused};
use braid_store_core::pipeline::{Effect, busy};
use braid_world::backoff::Backoff;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::{Effects, RegionPeer, etcd_error, refusal, replace_peer};

/// How long a peer keeps a term in which it cannot serve, if it has just given up another one. Meanwhile, no other peer can lead.
const KEPT: Backoff = Backoff::from_millis(1_000, 8_000);
/// A peer that has given up no term for this long starts again from the shortest time.
const FORGOTTEN: Duration = Duration::from_secs(60);

/// What happens to a peer whose data cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CorruptionRemedy {
    /// There is none: no other peer could serve.
    Missing,
    /// Another peer leads.
    HandOver,
    /// Another peer leads, and the store is rebuilt from other replicas.
    Replace,
}

impl CorruptionRemedy {
    fn of(why: &str, has_others: bool) -> Self {
        match has_others {
            false => Self::Missing,
            true if is_corruption(why) => Self::Replace,
            true => Self::HandOver,
        }
    }
}

/// The terms that a peer has given up, each soon after the one before.
#[derive(Default)]
pub struct AbandonedTerms(Mutex<TermStreak>);

#[derive(Default)]
struct TermStreak {
    terms: u32,
    /// When the last one was given up, in milliseconds.
    last: u64,
}

impl AbandonedTerms {
    /// Counts another term, at `now` in milliseconds. Returns how many there were before it.
    fn record(&self, now: u64) -> u32 {
        let mut row = self.0.lock();
        if now.saturating_sub(row.last) > FORGOTTEN.as_millis() as u64 {
            row.terms = 0;
        }
        let before = row.terms;
        *row = TermStreak { terms: before.saturating_add(1), last: now };
        before
    }
}

/// How long a peer keeps a term if it has given up this many `before`.
fn step_down_delay(before: u32) -> Duration {
    before.checked_sub(1).map_or(Duration::ZERO, |doublings| KEPT.after(doublings))
}

impl RegionPeer {
    /// If this returns a refusal, a failed read says nothing about the data: files are deleted while others read them, when the peer is
    /// destroyed or a raft snapshot replaces its data.
    pub fn without_data(&self) -> Option<Refusal> {
        // In this order, because a peer is gone before the data of the next one is complete.
        if self.handle.replacements().is_none() {
            return Some(busy("this replica's data is being replaced"));
        }
        self.is_destroyed().then(|| self.destroyed_refusal())
    }

    /// Called when data could not be read. Does nothing for a peer [without data](Self::without_data). If the process ran out of something,
    /// such as memory or open files, there is only a warning, because that passes. Otherwise the peer rejects everything from now on, and
    /// logs an error. If there are other voters, it also gives leadership away, and if the disk has damaged the data, the store is rebuilt
    /// from other replicas.
    pub fn poison(&self, why: &str) {
        if self.without_data().is_some() {
            tracing::debug!(region = %self.id(), why, "a read raced with the deletion of its data");
            return;
        }
        if why.contains("IO error") && !is_corruption(why) {
            tracing::warn!(region = %self.id(), why, "region data is temporarily unreadable");
            return;
        }
        if !self.mark_damaged() {
            return;
        }
        metrics::counter!("braid_damaged_regions_total").increment(1);
        self.mark_dirty();
        let region = self.id();
        match CorruptionRemedy::of(why, self.has_others()) {
            CorruptionRemedy::Replace => {
                tracing::error!(%region, why, "region data is corrupt on this disk; the replica steps down and will be replaced");
                record_corruption(self.data.dir(), why);
                self.context.runtime.spawn(replace_peer::replace(self.weak(), self.handle.term()));
            }
            CorruptionRemedy::HandOver => {
                tracing::error!(%region, why, "region data is unusable; the replica steps down and rejects all requests. Restart this \
                     process; if that does not help, start it with an empty data directory. Please report this.");
                self.context.runtime.spawn(replace_peer::hand_over(self.weak(), self.handle.term(), 0));
            }
            CorruptionRemedy::Missing => {
                tracing::error!(%region, why, "region data is unreadable and cannot be rebuilt from other replicas; the replica rejects all \
                     requests. Replace this store's data directory with an intact copy.");
            }
        }
    }

    /// Gives up `term`, in which it serves nothing: its leases cannot be read at the moment, or an evaluation has panicked. Another peer
    /// may be able to serve, or this one in its next term. If that does not help, elections become rarer, because each one makes all
    /// replicas write.
    pub(super) fn abandon_term(&self, term: Term) {
        let (me, before) = (self.weak(), self.abandoned_terms.record(self.context.now()));
        self.context.runtime.spawn(async move {
            sleep(step_down_delay(before)).await;
            if let Some(region) = me.upgrade() {
                region.handle.step_down(term);
            }
        });
    }

    /// Gives away the leadership that this peer has got in `term` although its data cannot be read. If it gets it again and again, the
    /// others cannot serve either.
    pub fn hand_over(&self, term: Term) {
        let (me, before) = (self.weak(), self.handed_over.record(self.context.now()));
        self.context.runtime.spawn(async move {
            sleep(step_down_delay(before)).await;
            replace_peer::hand_over(me, term, before).await;
        });
    }

    /// Whether another peer could serve.
    fn has_others(&self) -> bool {
        let own = self.handle.peer().id;
        self.handle.region().peers.iter().any(|peer| !peer.learner && peer.id != own)
    }

    /// The refusal of requests that need data which cannot be read here. They should go to another peer, if there is one.
    pub fn reject_damaged(&self) -> RegionResponse {
        if let Some(rejected) = self.without_data() {
            return refusal(rejected);
        }
        if !self.has_others() {
            return match self.is_damaged() {
                true => etcd_error(error::CORRUPT),
                false => refusal(busy("the region's data is temporarily unreadable")),
            };
        }
        let own = self.handle.peer().id;
        let leader = self.handle.leader().filter(|leader| leader.id != own);
        refusal(Refusal { reason: Some(refused::Reason::NotLeader(NotLeader { leader })) })
    }

    /// If the pipeline has encountered damage, the requests that it answers with an error were not carried out. Another peer can do that.
    pub(super) fn redirect_on_damage(&self, effects: &mut Effects) {
        let corrupt = etcd_error(error::CORRUPT);
        for effect in effects {
            if let Effect::Reply { answer: response, .. } = effect
                && *response == corrupt
            {
                *response = self.reject_damaged();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::id::RegionId;
    use braid_proto::pb::region_response::Result as Answer;
    use braid_store_core::view::Damaged;
    use tokio::time::Instant;

    use super::*;
    use crate::tests::TestStore;

    #[test]
    fn a_peer_that_cannot_read_its_data_stops_leading_if_another_one_can() {
        let why = ["Corruption: block checksum mismatch", "the record of \"k\" is damaged: no version"];
        assert_eq!(
            why.map(|why| CorruptionRemedy::of(why, true)),
            [CorruptionRemedy::Replace, CorruptionRemedy::HandOver]
        );
        assert_eq!(why.map(|why| CorruptionRemedy::of(why, false)), [CorruptionRemedy::Missing; 2]);
    }

    /// What a reader gets if its files are deleted.
    const DELETED: &str = "Corruption: block checksum mismatch";

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn data_that_is_deleted_while_it_is_read_is_not_damaged() {
        let test_store = TestStore::open(2);
        let peer = |id| test_store.regions.get(RegionId(id)).expect("just created");
        let (destroyed, replaced) = (peer(1), peer(2));
        destroyed.end();
        let next = test_store.regions.open(replaced.data().database(), replaced.handle().clone());
        for (gone, wanted) in [(&destroyed, "NotFound"), (&replaced, "Busy")] {
            gone.poison(DELETED);
            assert!(!gone.is_damaged());
            let Some(Answer::Refusal(rejected)) = gone.reject_damaged().result else { panic!("asked elsewhere") };
            assert!(format!("{rejected:?}").contains(wanted), "{rejected:?}");
        }
        next.poison(DELETED);
        assert!(next.is_damaged());
        test_store.close().await;
    }

    /// Otherwise a user would think that the store has to be replaced.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn data_that_cannot_be_read_for_a_moment_is_not_called_corrupt() {
        let test_store = TestStore::open(1);
        let peer = test_store.regions.get(RegionId(1)).expect("just created");
        peer.poison("IO error: While open a file for random read: /x/000012.sst: Too many open files");
        let Some(Answer::Refusal(rejected)) = peer.reject_damaged().result else { panic!("an error") };
        assert!(format!("{rejected:?}").contains("Busy") && !peer.is_damaged(), "{rejected:?}");
        drop(peer);
        test_store.close().await;
    }

    #[test]
    fn terms_that_are_given_up_soon_after_each_other_are_kept_longer_each_time() {
        let (given_up, pause) = (AbandonedTerms::default(), FORGOTTEN.as_millis() as u64);
        let seconds = (1..=6).map(|number| step_down_delay(given_up.record(number * pause)).as_secs());
        assert_eq!(seconds.collect::<Vec<_>>(), [0, 1, 2, 4, 8, 8]);
        assert_eq!(given_up.record(7 * pause + 1), 0);
    }

    /// Otherwise there would be one election after the other for as long as the process has too many open files.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_peer_that_has_just_given_up_a_term_keeps_the_next_one_for_a_while() {
        let test_store = TestStore::open(1);
        let peer = test_store.regions.get(RegionId(1)).expect("just created");
        let deadline = Instant::now() + Duration::from_secs(60);
        while !peer.leads() {
            assert!(Instant::now() < deadline, "the region has no leader");
            sleep(Duration::from_millis(5)).await;
        }
        let (term, begun) = (peer.handle.term(), Instant::now());
        assert_eq!(peer.abandoned_terms.record(peer.context.now()), 0);
        // That it can read its leases now and then does not help: a term may also end because an evaluation panics.
        assert_eq!(peer.adopt_leases(Ok(Vec::new()), |_, _, _| ()), Some(term));
        let unreadable = Damaged("IO error: Too many open files".to_owned());
        assert_eq!(peer.adopt_leases(Err(unreadable), |_, _, _| ()), None);
        while peer.handle.is_leader(term) {
            assert!(Instant::now() < deadline, "the peer never gives the term up");
            sleep(Duration::from_millis(5)).await;
        }
        assert!(begun.elapsed() >= KEPT.pause());
        drop(peer);
        test_store.close().await;
    }
}
