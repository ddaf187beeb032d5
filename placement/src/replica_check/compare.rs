//! Compares the replicas of a range of keys, piece by piece.
//!
//! All replicas hash the same keys between the same two revisions. One that lags, has lost the keys in a split or move, or has dropped that
//! history refuses, and the piece is tried again. Only a restore writes below a revision that was read, so nothing is compared during one.
//! Still, a difference counts only if it appears a second time.
//!
//! The pieces of a region share one revision. So followers ask their leader once how far it is, and nothing is added to its log.

use std::collections::BTreeMap;
use std::time::Duration;

use braid_insight::replicas::minority;
use braid_proto::alarm;
use braid_proto::elections::reach;
use braid_proto::id::{PeerId, StoreId, Term};
use braid_proto::key::KeyRange;
use braid_proto::pb::{
    HashRequest, HashedPiece, Peer, Region, RegionRequest, ReplicaDifference, region_request, region_response,
};
use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

use super::pace::Pace;
use crate::leader::Shared;

/// What a replica hashes for one request.
const PIECE_BYTES: u64 = 1 << 20;
/// How often a piece is repeated before its replicas are left out.
const RETRIES_MAX: u32 = 4;
/// The pause before the first repetition. It doubles with each.
const PAUSE: Duration = Duration::from_millis(500);
/// How long the first request for a piece may take. This doubles too: the history of one key is never divided.
const TIMEOUT: Duration = Duration::from_secs(15);
/// How long a replica may take to catch up to the revision.
const CATCH_UP: Duration = Duration::from_secs(2);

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
    pub pace: Mutex<Pace>,
    /// Stores that have hashed a whole region instead of a piece, with their versions. They are left alone until they are upgraded.
    older: Mutex<BTreeMap<StoreId, String>>,
}

/// The revisions that are compared.
#[derive(Clone, Copy)]
struct Window {
    boundary: i64,
    revision: i64,
}

/// One attempt to compare one piece.
#[derive(Default)]
struct Attempt {
    /// The keys that were asked for: up to the end of their region.
    keys: KeyRange,
    region_id: u64,
    /// The answers, by store.
    pieces: Vec<(u64, HashedPiece)>,
    /// Some voter has not answered.
    is_partial: bool,
    /// Another attempt may get more answers.
    may_improve: bool,
}

/// Why a replica has not hashed a piece.
#[derive(Debug, PartialEq, Eq)]
enum NoPiece {
    /// Its store is silent, or of version 0.1.0.
    Lasting,
    Temporary,
}

impl<'a> Comparer<'a> {
    /// Compares for the leader of `term`.
    pub fn new(shared: &'a Shared, term: Term) -> Self {
        Self { shared, term, pace: Mutex::default(), older: Mutex::default() }
    }

    /// Whether the regions are known, and no restore or migration fills them.
    pub fn may_compare(&self) -> bool {
        let fills = [alarm::UNFINISHED_RESTORE, alarm::UNFINISHED_MOVE];
        let is_filled = self.shared.replica.read(|state| fills.iter().any(|fill| state.roll().alarms.contains(fill)));
        let memory = self.shared.memory(self.term);
        !is_filled && memory.dispatch.ready().is_ok() && !memory.presence.is_restoring(Instant::now())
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
            outcome.is_partial |= attempt.is_partial;
            let stores = minority(&attempt.pieces);
            keys.start = match &attempt.pieces[..] {
                [(_, piece), _, ..] if stores.is_empty() && !piece.next_key.is_empty() => piece.next_key.clone(),
                _ => attempt.keys.end.clone(),
            };
            if !stores.is_empty() {
                let KeyRange { start, end } = attempt.keys;
                outcome.differences.push(ReplicaDifference { region_id: attempt.region_id, stores, start, end });
            }
            if keys.start.is_empty() || keys.is_empty() {
                return outcome;
            }
        }
    }

    /// Compares the first piece of `keys` until the result can be trusted. With `is_partial`, a replica has been left out before, and two
    /// answers are enough.
    async fn settle(&self, keys: &KeyRange, window: &mut Option<Window>, is_partial: bool) -> Attempt {
        let (mut retries, mut has_differed) = (0, false);
        loop {
            let revisions = match *window {
                Some(revisions) => revisions,
                None => self.newest_window().await,
            };
            let attempt = self.attempt(keys, revisions, TIMEOUT * 2_u32.pow(retries)).await;
            let differs = !minority(&attempt.pieces).is_empty();
            let is_enough = !attempt.may_improve || retries == RETRIES_MAX || (is_partial && attempt.pieces.len() > 1);
            if is_enough && (!differs || has_differed) && self.may_compare() {
                if has_differed && !differs && !attempt.is_partial {
                    tracing::warn!(region = attempt.region_id, "replicas have differed once, and agree now");
                }
                *window = Some(revisions);
                return attempt;
            }
            has_differed |= differs;
            sleep(PAUSE * 2_u32.pow(retries)).await;
            (*window, retries) = (None, RETRIES_MAX.min(retries + 1));
        }
    }

    /// Waits until replicas may be compared, and returns all revisions that can be read then.
    async fn newest_window(&self) -> Window {
        loop {
            if self.may_compare() {
                let boundary = self.shared.replica.read(|state| state.marks().boundary());
                let bound = self.shared.sequencer.bound();
                if bound.refusal.is_none() {
                    return Window { boundary, revision: bound.base };
                }
            }
            sleep(super::TICK).await;
        }
    }

    async fn attempt(&self, keys: &KeyRange, window: Window, timeout: Duration) -> Attempt {
        let keys = self.first_part(keys);
        let Some((region, peers)) = self.replicas_at(&keys.start) else {
            return Attempt { keys, is_partial: true, may_improve: true, ..Attempt::default() };
        };
        let request = request(&region, &keys, window, timeout);
        let mut attempt = Attempt { keys, region_id: region.id, ..Attempt::default() };
        let stores: Vec<u64> = peers.iter().map(|peer| peer.store_id).collect();
        self.wait_for_turn(&stores).await;
        if stores.len() < 2 {
            return attempt;
        }
        let asks: Vec<_> = stores.iter().map(|store| self.ask(StoreId(*store), request.clone())).collect();
        let answers = join_all(asks).await;
        for (peer, answer) in peers.iter().zip(answers) {
            match answer {
                Ok(piece) => attempt.pieces.push((peer.store_id, piece)),
                Err(_) if peer.learner => {}
                Err(why) => {
                    attempt.is_partial = true;
                    attempt.may_improve |= why == NoPiece::Temporary;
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

    /// The hash of one replica, without what differs between equal replicas.
    async fn ask(&self, id: StoreId, request: RegionRequest) -> Result<HashedPiece, NoPiece> {
        let speaks = self.shared.memory(self.term).presence.speaks(id, Instant::now());
        let store = self.shared.store(id).filter(|_| speaks).ok_or(NoPiece::Lasting)?;
        if self.older.lock().get(&id) == Some(&store.version) {
            return Err(NoPiece::Lasting);
        }
        let region = request.region_id;
        let answer = self.shared.orders.ask_replica(&store, self.shared.cluster_id, request).await;
        match answer.map(|answer| answer.result) {
            Ok(Some(region_response::Result::HashedPiece(piece))) => {
                self.pace.lock().charge(id.0, piece.read_bytes, Instant::now());
                Ok(HashedPiece { read_bytes: 0, ..piece })
            }
            Ok(Some(region_response::Result::Hash(_))) => {
                self.older.lock().insert(id, store.version);
                Err(NoPiece::Lasting)
            }
            answer => {
                tracing::debug!(store = %id, region, ?answer, "a replica has not hashed a piece");
                Err(NoPiece::Temporary)
            }
        }
    }
}

fn request(region: &Region, keys: &KeyRange, window: Window, timeout: Duration) -> RegionRequest {
    let hash = HashRequest {
        revision: window.revision,
        boundary: window.boundary,
        // Two empty keys would mean whatever the region has by now. No internal key is this low.
        start: keys.start.clone().max(Bytes::from_static(&[0])),
        end: keys.end.clone(),
        catch_up_ms: reach(CATCH_UP).as_millis() as u32,
        piece_bytes: PIECE_BYTES,
    };
    RegionRequest {
        region_id: region.id,
        epoch: region.epoch,
        timeout_ms: timeout.as_millis() as u32,
        op: Some(region_request::Op::Hash(hash)),
        ..Default::default()
    }
}
