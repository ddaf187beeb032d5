//! Compares the replicas of a range of keys, piece by piece.
//!
//! All replicas hash the same keys between the same two revisions. One that lags, has lost the keys in a split or move, or has dropped that
//! history rejects, and the piece is tried again. Only a restore writes below a revision that was read, so no difference counts during one.
//! Even without one, a difference counts only if it appears a second time.
//!
//! Each replica also audits the rows that the hash does not cover. Lease records have no revision, so they are compared only if no entry
//! has changed them between the indexes at which the replicas have read them.
//!
//! Equal CRCs do not prove equal data, so the SHA-256 digests are compared too.
//!
//! The pieces of a region share one revision. So followers ask their leader once how far it is, and nothing is added to its log.
//!
//! In the background, pieces are small and paced, and wait for the end of a restore. On request, a whole region is compared at
//! once: each replica hashes its pieces without pauses, and they are added up.

use std::collections::BTreeMap;
use std::time::Duration;

use braid_insight::hash_mismatch::minority;
use braid_proto::election_timing::plus_round_trips;
use braid_proto::id::{PeerId, RegionId, StoreId, Term};
use braid_proto::key::KeyRange;
use braid_proto::pb::refusal::Reason;
use braid_proto::pb::{
    Audit, EventsBalance, HashRequest, HashResponse, HashedPiece, Peer, Refusal, Region, RegionRequest,
    ReplicaDifference, VersionsRequest, region_request, region_response,
};
use braid_world::backoff::Backoff;
use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::TICK;
use super::throttle::CheckThrottle;
use crate::context::PlacementContext;

/// What a replica hashes for one request.
const PIECE_BYTES: u64 = 1 << 20;
/// The same on request, where round trips limit the rate.
const PIECE_BYTES_ON_REQUEST: u64 = 4 << 20;
/// How often a piece is repeated before its replicas are left out.
const RETRIES_MAX: u32 = 4;
/// The pause before a repetition.
const PAUSE: Backoff = Backoff::from_millis(500, 500 << RETRIES_MAX);
/// How long a request for a piece may take. This grows too: the history of one key is never divided.
const TIMEOUT: Backoff = Backoff::from_millis(15_000, 15_000 << RETRIES_MAX);
/// How long a replica may take to catch up to the revision.
const CATCH_UP: Duration = Duration::from_secs(2);
/// Why a replica has no hash at the deadline.
const TIME_IS_OVER: &str = "timed out (--command-timeout)";

#[derive(Debug, Default)]
pub struct ComparisonOutcome {
    /// The first difference in each region.
    pub differences: Vec<ReplicaDifference>,
    /// Some voter has not been compared.
    pub is_partial: bool,
}

pub struct ReplicaComparer<'a> {
    pub context: &'a PlacementContext,
    /// The term in which it leads.
    pub term: Term,
    /// Limits its requests.
    pub pace: Mutex<CheckThrottle>,
    /// When an administrator needs the result; `None` in the background.
    deadline: Option<Instant>,
}

/// The revisions that are compared.
#[derive(Clone, Copy, Default)]
pub struct ComparedRevisions {
    /// The compacted revision.
    pub boundary: i64,
    /// The newest one.
    pub revision: i64,
}

/// What one piece passes on to the next.
#[derive(Default)]
pub struct ComparisonProgress {
    window: Option<ComparedRevisions>,
    /// By store.
    events: BTreeMap<u64, EventsBalance>,
}

/// One attempt to compare one piece.
#[derive(Default)]
pub struct ComparisonAttempt {
    /// The keys that were asked for: up to the end of their region.
    pub keys: KeyRange,
    /// Its id is 0 if no region is known to have the keys.
    pub region: Region,
    /// The revisions that were asked for.
    pub window: ComparedRevisions,
    /// The answers, by store.
    pub pieces: Vec<(u64, HashedPiece)>,
    /// The audits that came with them.
    audits: BTreeMap<u64, Audit>,
    /// The stores of voters that have not answered, each with the reason.
    pub missing: Vec<(u64, String)>,
    /// Another attempt may get more answers.
    may_improve: bool,
}

/// Why a replica has not hashed a piece.
enum PieceHashError {
    Lasting(&'static str),
    Temporary(String),
}

impl ComparisonAttempt {
    /// The stores whose hashes differ from the majority's, or else those with flaws.
    pub fn differing(&self) -> Vec<u64> {
        let stores = minority(&self.pieces);
        if stores.is_empty() { self.flaws().into_keys().collect() } else { stores }
    }

    /// What is wrong that the hashes do not show, by store.
    pub fn flaws(&self) -> BTreeMap<u64, String> {
        let audits = || self.audits.iter().map(|(store, audit)| (*store, audit));
        let (changed, read) =
            (audits().map(|(_, it)| it.leases_index).max(), audits().map(|(_, it)| it.applied_index).min());
        let are_comparable =
            changed <= read && self.pieces.windows(2).all(|two| two[0].1.next_key == two[1].1.next_key);
        let leases: Vec<_> = audits().filter(|_| are_comparable).map(|(store, it)| (store, it.leases_crc)).collect();
        let leases = minority(&leases).into_iter().map(|store| (store, "its lease records differ".to_owned()));
        let hashes_match = minority(&self.pieces).is_empty();
        let digests = audits().filter(|_| hashes_match);
        let digests: Vec<_> = digests.map(|(store, it)| (store, &it.digest)).collect();
        leases
            .chain(
                minority(&digests).into_iter().map(|store| (store, "its keys or values differ (SHA-256)".to_owned())),
            )
            .chain(audits().filter(|(_, it)| !it.flaw.is_empty()).map(|(store, it)| (store, it.flaw.clone())))
            .collect()
    }

    /// The first key that a difference puts in doubt. Events are compared for many pieces together.
    fn first_in_doubt(&self) -> Bytes {
        let flawed = self.audits.values().filter(|audit| !audit.flaw.is_empty());
        flawed.filter_map(|audit| Some(&audit.events.as_ref()?.start)).fold(&self.keys.start, Ord::min).clone()
    }

    /// Whether some voter has not been compared.
    fn is_partial(&self) -> bool {
        self.region.id == 0 || !self.missing.is_empty()
    }

    /// Discards the answers, because their difference proves nothing.
    fn discard(&mut self, why: &str) {
        let stores =
            self.pieces.drain(..).map(|(store, _)| store).chain(self.missing.drain(..).map(|(store, _)| store));
        let missing = stores.map(|store| (store, why.to_owned())).collect();
        self.missing = missing;
        self.audits.clear();
    }
}

impl<'a> ReplicaComparer<'a> {
    /// Compares in the background, for the leader of `term`.
    pub fn new(context: &'a PlacementContext, term: Term) -> Self {
        Self { context, term, pace: Mutex::default(), deadline: None }
    }

    /// Compares for an administrator, who waits until `deadline`.
    pub fn on_request(context: &'a PlacementContext, term: Term, deadline: Instant) -> Self {
        Self { deadline: Some(deadline), ..Self::new(context, term) }
    }

    /// Whether the regions are known. In the background, no restore or migration may fill them either.
    pub fn may_compare(&self) -> bool {
        let is_ready = self.context.leader_cache(self.term).dispatch.ready().is_ok();
        is_ready && (self.deadline.is_some() || !self.is_filled())
    }

    fn is_filled(&self) -> bool {
        let is_marked = self.context.replica.read(|state| state.closed_by().restore || state.closed_by().migration);
        is_marked || self.context.leader_cache(self.term).liveness.is_restoring(Instant::now())
    }

    /// The part of `keys` in their first region, or in the gap before it.
    pub fn first_part(&self, keys: &KeyRange) -> KeyRange {
        let first = self
            .context
            .leader_cache(self.term)
            .map()
            .overlapping(keys)
            .next()
            .map(|first| first.reported.region.range());
        match first {
            Some(first) if first.start > keys.start => KeyRange { start: keys.start.clone(), end: first.start },
            Some(first) => first.intersect(keys),
            None => keys.clone(),
        }
    }

    /// Compares all replicas of `keys`.
    pub async fn compare(&self, mut keys: KeyRange) -> ComparisonOutcome {
        let (mut outcome, mut progress) = (ComparisonOutcome::default(), ComparisonProgress::default());
        loop {
            let attempt = self.compare_until_conclusive(&keys, &mut progress, outcome.is_partial).await;
            outcome.is_partial |= attempt.is_partial();
            let stores = attempt.differing();
            keys.start = match &attempt.pieces[..] {
                [(_, piece), _, ..] if stores.is_empty() && !piece.next_key.is_empty() => piece.next_key.clone(),
                _ => attempt.keys.end.clone(),
            };
            if !stores.is_empty() {
                let (start, end) = (attempt.first_in_doubt(), attempt.keys.end);
                outcome.differences.push(ReplicaDifference { region_id: attempt.region.id, stores, start, end });
            }
            if keys.start.is_empty() || keys.is_empty() {
                return outcome;
            }
        }
    }

    /// Compares the first piece of `keys` until the result can be trusted. With `is_partial`, a replica has been left out before, and two
    /// answers are enough.
    pub async fn compare_until_conclusive(
        &self,
        keys: &KeyRange,
        progress: &mut ComparisonProgress,
        is_partial: bool,
    ) -> ComparisonAttempt {
        let (mut retries, mut has_differed) = (0, false);
        loop {
            let revisions = match (progress.window, self.deadline) {
                (Some(revisions), _) => revisions,
                (None, None) => self.newest_window().await,
                // After the deadline, no replica is asked.
                (None, Some(deadline)) => timeout_at(deadline, self.newest_window()).await.unwrap_or_default(),
            };
            let was_filled = self.is_filled();
            let mut attempt = self.attempt(keys, revisions, &progress.events, retries).await;
            let (differs, is_filled) = (!attempt.differing().is_empty(), was_filled || self.is_filled());
            if is_filled {
                progress.events.clear();
            }
            let is_enough = !attempt.may_improve || retries == RETRIES_MAX || (is_partial && attempt.pieces.len() > 1);
            let is_confirmed = differs && has_differed && !is_filled;
            let pause = PAUSE.after(retries);
            if is_enough && (!differs || is_confirmed) && self.may_compare() {
                if has_differed && !differs && !attempt.is_partial() {
                    tracing::warn!(region = %RegionId(attempt.region.id), "replicas differed once, but now match");
                }
                let events = attempt
                    .audits
                    .iter()
                    .filter(|_| !is_filled)
                    .filter_map(|(store, audit)| Some((*store, audit.events.clone()?)));
                *progress = ComparisonProgress { window: Some(revisions), events: events.collect() };
                return attempt;
            }
            if self.deadline.is_some_and(|deadline| (differs && is_filled) || Instant::now() + pause >= deadline) {
                if differs && is_filled {
                    attempt.discard("a restore or migration is filling it");
                } else if !is_confirmed && (differs || has_differed) {
                    attempt.discard("hashes differed once, and there was no time to confirm it (--command-timeout)");
                }
                return attempt;
            }
            has_differed |= differs && !is_filled;
            sleep(pause).await;
            (progress.window, retries) = (None, RETRIES_MAX.min(retries + 1));
        }
    }

    /// Waits until replicas may be compared, and returns all revisions that can be read then.
    pub async fn newest_window(&self) -> ComparedRevisions {
        loop {
            if self.may_compare() {
                let boundary = self.context.replica.read(|state| state.marks().boundary());
                let bound = self.context.sequencer.read_revision().await;
                if bound.refusal.is_none() {
                    return ComparedRevisions { boundary, revision: bound.base };
                }
            }
            sleep(TICK).await;
        }
    }

    async fn attempt(
        &self,
        keys: &KeyRange,
        window: ComparedRevisions,
        events: &BTreeMap<u64, EventsBalance>,
        retries: u32,
    ) -> ComparisonAttempt {
        let keys = self.first_part(keys);
        let Some((region, peers)) = self.replicas_at(&keys.start) else {
            return ComparisonAttempt { keys, may_improve: true, ..ComparisonAttempt::default() };
        };
        let mut attempt = ComparisonAttempt { keys, region, window, ..ComparisonAttempt::default() };
        let stores: Vec<u64> = peers.iter().map(|peer| peer.store_id).collect();
        if self.deadline.is_none() {
            self.wait_for_turn(&stores).await;
            if stores.len() < 2 {
                return attempt;
            }
        }
        let events = |store| events.get(store).cloned().unwrap_or_default();
        let asks: Vec<_> =
            stores.iter().map(|store| self.hash_while_up(StoreId(*store), &attempt, events(store), retries)).collect();
        let answers = join_all(asks).await;
        for (peer, answer) in peers.iter().zip(answers) {
            match answer {
                Ok(mut piece) => {
                    attempt.audits.extend(piece.audit.take().map(|audit| (peer.store_id, *audit)));
                    attempt.pieces.push((peer.store_id, piece));
                }
                Err(_) if peer.learner => {}
                Err(PieceHashError::Lasting(why)) => attempt.missing.push((peer.store_id, why.to_owned())),
                Err(PieceHashError::Temporary(why)) => {
                    attempt.missing.push((peer.store_id, why));
                    attempt.may_improve = true;
                }
            }
        }
        attempt
    }

    /// The region that has `key`, and its peers in the order of their stores, without learners that are still being filled.
    fn replicas_at(&self, key: &[u8]) -> Option<(Region, Vec<Peer>)> {
        let leader_cache = self.context.leader_cache(self.term);
        let reported = &leader_cache.map().at(key)?.reported;
        let mut peers = reported.region.peers.clone();
        peers.retain(|peer| !(peer.learner && reported.catching_up.contains(&PeerId(peer.id))));
        peers.sort_by_key(|peer| peer.store_id);
        Some((reported.region.clone(), peers))
    }

    async fn wait_for_turn(&self, stores: &[u64]) {
        loop {
            let booked = self.pace.lock().reserve(stores, Instant::now());
            let Err(at) = booked else { return };
            sleep_until(at).await;
        }
    }

    /// Like [`Self::hash`], but does not wait for an unresponsive store.
    async fn hash_while_up(
        &self,
        id: StoreId,
        attempt: &ComparisonAttempt,
        events: EventsBalance,
        retries: u32,
    ) -> Result<HashedPiece, PieceHashError> {
        let is_up = || self.context.leader_cache(self.term).liveness.is_up(id, Instant::now());
        let silent = async {
            while is_up() {
                sleep(TICK).await;
            }
        };
        tokio::select! {
            biased;
            () = silent => Err(PieceHashError::Lasting("the store is unresponsive")),
            answer = self.hash(id, attempt, events, retries) => answer,
        }
    }

    /// One replica's hash of the first piece, or on request of the whole region.
    async fn hash(
        &self,
        id: StoreId,
        attempt: &ComparisonAttempt,
        events: EventsBalance,
        retries: u32,
    ) -> Result<HashedPiece, PieceHashError> {
        let ComparisonAttempt { region, keys, window, .. } = attempt;
        let (keys, piece_bytes) = match self.deadline {
            Some(_) => (region.range(), PIECE_BYTES_ON_REQUEST),
            None => (keys.clone(), PIECE_BYTES),
        };
        let piece = |start, events| {
            let hash = HashRequest {
                revision: window.revision,
                boundary: window.boundary,
                start,
                end: keys.end.clone(),
                catch_up_ms: plus_round_trips(CATCH_UP).as_millis() as u32,
                piece_bytes,
                audit: Some(Box::new(events)),
                at_leader: false,
            };
            self.fetch_hash(id, self.request(region, region_request::Op::Hash(hash), retries))
        };
        // Two empty keys would mean whatever the region has by now. No internal key is this low.
        let mut sum = piece(keys.start.clone().max(Bytes::from_static(&[0])), events).await?;
        while self.deadline.is_some() && !sum.next_key.is_empty() {
            self.hold_history(id, attempt).await;
            let events = sum.audit.as_mut().and_then(|audit| audit.events.take()).unwrap_or_default();
            let next = piece(sum.next_key.clone(), events).await?;
            sum = concatenate(sum, next);
        }
        Ok(sum)
    }

    /// Keeps compactions from overtaking a long hash, which would then start again.
    async fn hold_history(&self, id: StoreId, attempt: &ComparisonAttempt) {
        let Some(store) = self.context.store(id) else { return };
        let hold = VersionsRequest { revision: attempt.window.boundary, hold: true, ..VersionsRequest::default() };
        let request = self.request(&attempt.region, region_request::Op::Versions(hold), 0);
        _ = self.context.orders.query_replica(&store, self.context.cluster_id, request).await;
    }

    /// The hash of one replica, without what differs between equal replicas.
    async fn fetch_hash(&self, id: StoreId, request: RegionRequest) -> Result<HashedPiece, PieceHashError> {
        let store = self.context.store(id).ok_or(PieceHashError::Lasting("the store was removed"))?;
        if request.timeout_ms == 0 {
            return Err(PieceHashError::Lasting(TIME_IS_OVER));
        }
        let region = request.region_id;
        let answer = self.context.orders.query_replica(&store, self.context.cluster_id, request).await;
        let why = match answer.map(|answer| answer.result) {
            Ok(Some(region_response::Result::HashedPiece(piece))) => {
                self.pace.lock().charge(id.0, piece.read_bytes, Instant::now());
                return Ok(HashedPiece { read_bytes: 0, ..piece });
            }
            Ok(Some(region_response::Result::Error(error))) => error.message,
            Ok(Some(region_response::Result::Refusal(Refusal { reason: Some(Reason::TimedOut(late)) }))) => late.what,
            Ok(Some(region_response::Result::Refusal(Refusal { reason: Some(Reason::Busy(busy)) }))) => {
                format!("the replica is busy: {}", busy.what)
            }
            Ok(_) => "the store is busy, or does not have this replica at the moment".to_owned(),
            Err(error) => format!("the store did not respond ({})", error.why),
        };
        tracing::debug!(store = %id, region = %RegionId(region), why, "replica failed to hash a chunk");
        Err(PieceHashError::Temporary(why))
    }

    fn request(&self, region: &Region, op: region_request::Op, retries: u32) -> RegionRequest {
        let left = self.deadline.map_or(Duration::MAX, |deadline| deadline.saturating_duration_since(Instant::now()));
        let timeout_ms = TIMEOUT.after(retries).min(left).as_millis() as u32;
        RegionRequest { region_id: region.id, epoch: region.epoch, timeout_ms, op: Some(op), ..Default::default() }
    }
}

/// Two consecutive pieces of one replica as one.
fn concatenate(first: HashedPiece, next: HashedPiece) -> HashedPiece {
    let (head, tail) = (first.hash.unwrap_or_default(), next.hash.unwrap_or_default());
    let hash = HashResponse {
        crc: crc32c::crc32c_combine(head.crc, tail.crc, tail.bytes as usize),
        bytes: head.bytes + tail.bytes,
        keys: head.keys + tail.keys,
        versions: head.versions + tail.versions,
    };
    let audit = first.audit.zip(next.audit).map(|(first, next)| Audit {
        leases_crc: first.leases_crc.wrapping_add(next.leases_crc),
        leases_index: first.leases_index.max(next.leases_index),
        applied_index: first.applied_index.min(next.applied_index),
        flaw: if first.flaw.is_empty() { next.flaw } else { first.flaw },
        events: next.events,
        // Equal replicas have the same pieces.
        digest: first.digest.iter().zip(&next.digest).map(|(first, next)| first ^ next).collect(),
    });
    HashedPiece { hash: Some(hash), audit: audit.map(Box::new), ..next }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digests_of_all_pieces_are_compared() {
        let differing = |replicas: [[&'static str; 2]; 3]| {
            let piece = |digest: &'static str| {
                let audit = Audit { digest: digest.into(), ..Audit::default() };
                HashedPiece { audit: Some(Box::new(audit)), ..HashedPiece::default() }
            };
            let audits = replicas.map(|[first, next]| *concatenate(piece(first), piece(next)).audit.expect("an audit"));
            let pieces = (1..=3).map(|store| (store, HashedPiece::default())).collect();
            ComparisonAttempt { pieces, audits: (1..).zip(audits).collect(), ..ComparisonAttempt::default() }
                .differing()
        };
        assert_eq!(differing([["a", "b"], ["x", "b"], ["a", "b"]]), [2]);
        assert_eq!(differing([["a", "b"], ["a", "b"], ["a", "x"]]), [3]);
        assert!(differing([["a", "b"]; 3]).is_empty());
    }

    #[test]
    fn lease_records_differ_only_between_replicas_that_have_applied_the_same_changes() {
        let differing = |audits: &[(u32, u64, u64)]| {
            let audit = |&(leases_crc, leases_index, applied_index)| Audit {
                leases_crc,
                leases_index,
                applied_index,
                ..Audit::default()
            };
            let pieces = (1..=3).map(|store| (store, HashedPiece::default())).collect();
            ComparisonAttempt {
                pieces,
                audits: (1..).zip(audits.iter().map(audit)).collect(),
                ..ComparisonAttempt::default()
            }
            .differing()
        };
        assert_eq!(differing(&[(7, 10, 15), (7, 10, 12), (8, 11, 11)]), [3]);
        assert!(differing(&[(7, 10, 15), (7, 10, 12), (8, 6, 9)]).is_empty(), "the third one lags");
        assert!(differing(&[(7, 10, 15)]).is_empty(), "the others have not answered");
    }
}
