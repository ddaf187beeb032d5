//! Compares the replicas of a range of keys, piece by piece.
//!
//! All replicas hash the same keys between the same two revisions. One that lags, has lost the keys in a split or move, or has dropped that
//! history refuses, and the piece is tried again. Only a restore writes below a revision that was read, so no difference counts during one.
//! Even without one, a difference counts only if it appears a second time.
//!
//! The pieces of a region share one revision. So followers ask their leader once how far it is, and nothing is added to its log.
//!
//! In the background, pieces are small and paced, and wait for the end of a restore. On request, a piece is a whole region, and the result
//! comes by a deadline.

use std::collections::BTreeMap;
use std::time::Duration;

use braid_insight::replicas::minority;
use braid_proto::alarm;
use braid_proto::elections::plus_round_trips;
use braid_proto::id::{PeerId, StoreId, Term};
use braid_proto::key::KeyRange;
use braid_proto::pb::refusal::Reason;
use braid_proto::pb::{
    HashRequest, HashedPiece, Peer, Refusal, Region, RegionRequest, ReplicaDifference, region_request, region_response,
};
use braid_world::backoff::Backoff;
use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::TICK;
use super::pace::StorePaces;
use crate::leader::Shared;

/// What a replica hashes for one request.
const PIECE_BYTES: u64 = 1 << 20;
/// How often a piece is repeated before its replicas are left out.
const RETRIES_MAX: u32 = 4;
/// The pause before a repetition.
const PAUSE: Backoff = Backoff::from_millis(500, 500 << RETRIES_MAX);
/// How long a request for a piece may take in the background. This grows too: the history of one key is never divided.
const TIMEOUT: Backoff = Backoff::from_millis(15_000, 15_000 << RETRIES_MAX);
/// How long a replica may take to catch up to the revision.
const CATCH_UP: Duration = Duration::from_secs(2);
/// Why a replica has no hash at the deadline.
const TIME_IS_OVER: &str = "the time is over (--command-timeout)";

/// What a comparison has found.
#[derive(Debug, Default)]
pub struct Outcome {
    /// The first difference in each region.
    pub differences: Vec<ReplicaDifference>,
    /// Some voter has not been compared.
    pub is_partial: bool,
}

/// See the module's documentation.
pub struct Comparer<'a> {
    /// The member.
    pub shared: &'a Shared,
    /// The term in which it leads.
    pub term: Term,
    /// Limits its requests.
    pub pace: Mutex<StorePaces>,
    /// Stores that have hashed a whole region instead of a piece, with their versions. They are left alone until they are upgraded.
    older: Mutex<BTreeMap<StoreId, String>>,
    /// When an administrator needs the result; `None` in the background.
    deadline: Option<Instant>,
}

/// The revisions that are compared.
#[derive(Clone, Copy, Default)]
pub struct Window {
    /// The compacted revision.
    pub boundary: i64,
    /// The newest one.
    pub revision: i64,
}

/// One attempt to compare one piece.
#[derive(Default)]
pub struct Attempt {
    /// The keys that were asked for: up to the end of their region.
    pub keys: KeyRange,
    /// Its id is 0 if no region is known to have the keys.
    pub region: Region,
    /// The revisions that were asked for.
    pub window: Window,
    /// The answers, by store.
    pub pieces: Vec<(u64, HashedPiece)>,
    /// The stores of voters that have not answered, each with the reason.
    pub missing: Vec<(u64, String)>,
    /// Another attempt may get more answers.
    may_improve: bool,
}

/// Why a replica has not hashed a piece.
enum NoPiece {
    Lasting(&'static str),
    Temporary(String),
}

impl Attempt {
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
    }
}

impl<'a> Comparer<'a> {
    /// Compares in the background, for the leader of `term`.
    pub fn new(shared: &'a Shared, term: Term) -> Self {
        Self { shared, term, pace: Mutex::default(), older: Mutex::default(), deadline: None }
    }

    /// Compares for an administrator, who waits until `deadline`.
    pub fn on_request(shared: &'a Shared, term: Term, deadline: Instant) -> Self {
        Self { deadline: Some(deadline), ..Self::new(shared, term) }
    }

    /// Whether the regions are known. In the background, no restore or migration may fill them either.
    pub fn may_compare(&self) -> bool {
        let is_ready = self.shared.memory(self.term).dispatch.ready().is_ok();
        is_ready && (self.deadline.is_some() || !self.is_filled())
    }

    fn is_filled(&self) -> bool {
        let fills = [alarm::UNFINISHED_RESTORE, alarm::UNFINISHED_MOVE];
        let is_marked = self.shared.replica.read(|state| fills.iter().any(|fill| state.roll().alarms.contains(fill)));
        is_marked || self.shared.memory(self.term).presence.is_restoring(Instant::now())
    }

    /// The part of `keys` in their first region, or in the gap before it.
    pub fn first_part(&self, keys: &KeyRange) -> KeyRange {
        let first = self.shared.memory(self.term).map().overlapping(keys).next().map(|first| first.news.region.range());
        match first {
            Some(first) if first.start > keys.start => KeyRange { start: keys.start.clone(), end: first.start },
            Some(first) => first.intersect(keys),
            None => keys.clone(),
        }
    }

    /// Compares all replicas of `keys`.
    pub async fn compare(&self, mut keys: KeyRange) -> Outcome {
        let (mut outcome, mut window) = (Outcome::default(), None);
        loop {
            let attempt = self.settle(&keys, &mut window, outcome.is_partial).await;
            outcome.is_partial |= attempt.is_partial();
            let stores = minority(&attempt.pieces);
            keys.start = match &attempt.pieces[..] {
                [(_, piece), _, ..] if stores.is_empty() && !piece.next_key.is_empty() => piece.next_key.clone(),
                _ => attempt.keys.end.clone(),
            };
            if !stores.is_empty() {
                let KeyRange { start, end } = attempt.keys;
                outcome.differences.push(ReplicaDifference { region_id: attempt.region.id, stores, start, end });
            }
            if keys.start.is_empty() || keys.is_empty() {
                return outcome;
            }
        }
    }

    /// Compares the first piece of `keys` until the result can be trusted. With `is_partial`, a replica has been left out before, and two
    /// answers are enough.
    pub async fn settle(&self, keys: &KeyRange, window: &mut Option<Window>, is_partial: bool) -> Attempt {
        let (mut retries, mut has_differed) = (0, false);
        loop {
            let revisions = match (*window, self.deadline) {
                (Some(revisions), _) => revisions,
                (None, None) => self.newest_window().await,
                // After the deadline, no replica is asked.
                (None, Some(deadline)) => timeout_at(deadline, self.newest_window()).await.unwrap_or_default(),
            };
            let was_filled = self.is_filled();
            let mut attempt = self.attempt(keys, revisions, retries).await;
            let (differs, is_filled) = (!minority(&attempt.pieces).is_empty(), was_filled || self.is_filled());
            let is_enough = !attempt.may_improve || retries == RETRIES_MAX || (is_partial && attempt.pieces.len() > 1);
            let is_confirmed = differs && has_differed && !is_filled;
            let pause = PAUSE.after(retries);
            if is_enough && (!differs || is_confirmed) && self.may_compare() {
                if has_differed && !differs && !attempt.is_partial() {
                    tracing::warn!(region = attempt.region.id, "replicas have differed once, and agree now");
                }
                *window = Some(revisions);
                return attempt;
            }
            if self.deadline.is_some_and(|deadline| (differs && is_filled) || Instant::now() + pause >= deadline) {
                if differs && is_filled {
                    attempt.discard("a restore or migration is filling it");
                } else if !is_confirmed && (differs || has_differed) {
                    attempt
                        .discard("hashes have differed once, and there was no time to confirm it (--command-timeout)");
                }
                return attempt;
            }
            has_differed |= differs && !is_filled;
            sleep(pause).await;
            (*window, retries) = (None, RETRIES_MAX.min(retries + 1));
        }
    }

    /// Waits until replicas may be compared, and returns all revisions that can be read then.
    pub async fn newest_window(&self) -> Window {
        loop {
            if self.may_compare() {
                let boundary = self.shared.replica.read(|state| state.marks().boundary());
                let bound = self.shared.sequencer.bound();
                if bound.refusal.is_none() {
                    return Window { boundary, revision: bound.base };
                }
            }
            sleep(TICK).await;
        }
    }

    async fn attempt(&self, keys: &KeyRange, window: Window, retries: u32) -> Attempt {
        let keys = self.first_part(keys);
        let Some((region, peers)) = self.replicas_at(&keys.start) else {
            return Attempt { keys, may_improve: true, ..Attempt::default() };
        };
        let request = self.request(&region, &keys, window, retries);
        let mut attempt = Attempt { keys, region, window, ..Attempt::default() };
        let stores: Vec<u64> = peers.iter().map(|peer| peer.store_id).collect();
        if self.deadline.is_none() {
            self.wait_for_turn(&stores).await;
            if stores.len() < 2 {
                return attempt;
            }
        }
        let asks: Vec<_> = stores.iter().map(|store| self.ask_while_up(StoreId(*store), request.clone())).collect();
        let answers = join_all(asks).await;
        for (peer, answer) in peers.iter().zip(answers) {
            match answer {
                Ok(piece) => attempt.pieces.push((peer.store_id, piece)),
                Err(_) if peer.learner => {}
                Err(NoPiece::Lasting(why)) => attempt.missing.push((peer.store_id, why.to_owned())),
                Err(NoPiece::Temporary(why)) => {
                    attempt.missing.push((peer.store_id, why));
                    attempt.may_improve = true;
                }
            }
        }
        attempt
    }

    /// The region that has `key`, and its peers in the order of their stores, without learners that are still being filled.
    fn replicas_at(&self, key: &[u8]) -> Option<(Region, Vec<Peer>)> {
        let memory = self.shared.memory(self.term);
        let news = &memory.map().at(key)?.news;
        let mut peers = news.region.peers.clone();
        peers.retain(|peer| !(peer.learner && news.catching_up.contains(&PeerId(peer.id))));
        peers.sort_by_key(|peer| peer.store_id);
        Some((news.region.clone(), peers))
    }

    async fn wait_for_turn(&self, stores: &[u64]) {
        loop {
            let booked = self.pace.lock().book(stores, Instant::now());
            let Err(at) = booked else { return };
            sleep_until(at).await;
        }
    }

    /// Like [`Self::ask`], but does not wait for a silent store.
    async fn ask_while_up(&self, id: StoreId, request: RegionRequest) -> Result<HashedPiece, NoPiece> {
        let is_up = || self.shared.memory(self.term).presence.is_up(id, Instant::now());
        let silent = async {
            while is_up() {
                sleep(TICK).await;
            }
        };
        tokio::select! {
            biased;
            () = silent => Err(NoPiece::Lasting("the store is silent")),
            answer = self.ask(id, request) => answer,
        }
    }

    /// The hash of one replica, without what differs between equal replicas.
    async fn ask(&self, id: StoreId, request: RegionRequest) -> Result<HashedPiece, NoPiece> {
        const OLDER: NoPiece = NoPiece::Lasting("the store runs version 0.1.0");
        let store = self.shared.store(id).ok_or(NoPiece::Lasting("the store was removed"))?;
        if self.older.lock().get(&id) == Some(&store.version) {
            return Err(OLDER);
        }
        if request.timeout_ms == 0 {
            return Err(NoPiece::Lasting(TIME_IS_OVER));
        }
        let region = request.region_id;
        let answer = self.shared.orders.ask_replica(&store, self.shared.cluster_id, request).await;
        let why = match answer.map(|answer| answer.result) {
            Ok(Some(region_response::Result::HashedPiece(piece))) => {
                self.pace.lock().charge(id.0, piece.read_bytes, Instant::now());
                return Ok(HashedPiece { read_bytes: 0, ..piece });
            }
            Ok(Some(region_response::Result::Hash(hash))) if self.deadline.is_some() => {
                return Ok(HashedPiece { hash: Some(hash), ..HashedPiece::default() });
            }
            Ok(Some(region_response::Result::Hash(_))) => {
                self.older.lock().insert(id, store.version);
                return Err(OLDER);
            }
            Ok(Some(region_response::Result::Error(error))) => error.message,
            Ok(Some(region_response::Result::Refusal(Refusal { reason: Some(Reason::TimedOut(late)) }))) => late.what,
            Ok(_) => "the store is busy, or does not have this replica at the moment".to_owned(),
            Err(error) => format!("the store has not answered ({})", error.why),
        };
        tracing::debug!(store = %id, region, why, "a replica has not hashed a piece");
        Err(NoPiece::Temporary(why))
    }

    fn request(&self, region: &Region, keys: &KeyRange, window: Window, retries: u32) -> RegionRequest {
        let whole = HashRequest {
            revision: window.revision,
            boundary: window.boundary,
            catch_up_ms: plus_round_trips(CATCH_UP).as_millis() as u32,
            ..HashRequest::default()
        };
        let (hash, timeout) = match self.deadline {
            Some(deadline) => (whole, deadline.saturating_duration_since(Instant::now())),
            None => {
                // Two empty keys would mean whatever the region has by now. No internal key is this low.
                let start = keys.start.clone().max(Bytes::from_static(&[0]));
                let piece = HashRequest { start, end: keys.end.clone(), piece_bytes: PIECE_BYTES, ..whole };
                (piece, TIMEOUT.after(retries))
            }
        };
        RegionRequest {
            region_id: region.id,
            epoch: region.epoch,
            timeout_ms: timeout.as_millis() as u32,
            op: Some(region_request::Op::Hash(hash)),
            ..Default::default()
        }
    }
}
