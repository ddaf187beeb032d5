//! The pieces that tile a group's range, where each is followed, and how far all of them are.
//!
//! The pieces are disjoint, in key order, and cover the range (F3). Each has its own frontier.

use braid_proto::id::{RegionId, StoreId};
use braid_proto::key::KeyRange;
use braid_world::sabotage;
use rustc_hash::FxHashMap;

use super::feed_state::FeedState;
use crate::watch::WatchDelayReason;

/// Groups with more pieces than this keep a summary of their locations.
const SUMMARY_FROM: usize = 16;

/// A part of a group's range in one region.
#[derive(Debug)]
pub struct WatchedPiece {
    /// Identifies the current attempt to follow the piece, also in the feed from its store.
    pub id: u64,
    /// The piece's part of the watched range.
    pub range: KeyRange,
    /// Inclusive. All events up to here have been received. Does not include the frontier of its store.
    pub frontier: i64,
    /// How many attempts to follow the piece have failed in a row.
    pub attempt: u32,
    /// Where the piece is followed.
    pub location: PieceLocation,
    /// How long no store has been reporting on the piece.
    pub silence: UnresponsivePiece,
    /// Inclusive. Set if too many events were waiting: events above it are dropped, and received again when the group has reached it.
    /// `i64::MAX` if nothing is dropped.
    pub cut: i64,
    /// The most bytes of history that the piece's current follow has asked for.
    pub page_bytes: usize,
    /// Whether the current attempt continues after a pause.
    pub is_resumed: bool,
}

/// The state of a piece that no store is reporting on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnresponsivePiece {
    /// How many checks in a row have found that no store reports on the piece.
    pub checks: u32,
    /// The last known region of the piece.
    pub region: RegionId,
    /// The last known reason why no store reports on the piece.
    pub why: WatchDelayReason,
}

/// Where a piece is followed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PieceLocation {
    /// The store that leads the piece's region is being looked up.
    Nowhere,
    /// The piece is ahead of its group, and is not followed.
    Paused {
        /// The piece may continue when the group has reached this revision, which is at most the piece's own frontier.
        resume_at: i64,
    },
    /// A follow was requested.
    Requested {
        store: StoreId,
        /// The region in which the piece is to be followed.
        region: RegionId,
    },
    /// The store is sending events.
    Joined {
        store: StoreId,
        /// The region in which the piece is followed.
        region: RegionId,
        /// The number of frontiers that the store had sent before. None of them counts (F2).
        since: u64,
    },
}

impl PieceLocation {
    /// Whether no store is reporting, although one should.
    fn is_unresponsive(self) -> bool {
        matches!(self, PieceLocation::Nowhere | PieceLocation::Requested { .. })
    }

    pub fn is_paused(self) -> bool {
        matches!(self, PieceLocation::Paused { .. })
    }

    pub fn store(self) -> Option<StoreId> {
        match self {
            PieceLocation::Nowhere | PieceLocation::Paused { .. } => None,
            PieceLocation::Requested { store, .. } | PieceLocation::Joined { store, .. } => Some(store),
        }
    }

    pub fn region(self) -> Option<RegionId> {
        match self {
            PieceLocation::Nowhere | PieceLocation::Paused { .. } => None,
            PieceLocation::Requested { region, .. } | PieceLocation::Joined { region, .. } => Some(region),
        }
    }
}

impl WatchedPiece {
    /// Whether the last frontier of the piece's store applies to the piece.
    pub fn is_settled(&self, feeds: &FxHashMap<StoreId, FeedState>) -> bool {
        match self.location {
            PieceLocation::Joined { store, since, .. } => feeds.get(&store).is_some_and(|feed| feed.count > since),
            _ => false,
        }
    }

    /// Whether the piece's store has reported that the follow is no longer catching up.
    pub fn is_live(&self, feeds: &FxHashMap<StoreId, FeedState>) -> bool {
        let PieceLocation::Joined { store, since, .. } = self.location else { return false };
        feeds.get(&store).is_some_and(|feed| feed.count > since && !feed.late.contains_key(&self.id))
    }

    /// The piece's frontier. Its store's frontier counts as far as no events of the piece were dropped.
    pub fn reached(&self, feeds: &FxHashMap<StoreId, FeedState>) -> i64 {
        let reached = match self.location {
            PieceLocation::Joined { store, region, since } => match feeds.get(&store) {
                Some(feed) if feed.count > since => self.frontier.max(feed.frontier_of(region, self.id)),
                _ => self.frontier,
            },
            _ => self.frontier,
        };
        reached.min(self.cut)
    }
}

/// The locations of the pieces of a large group, once all are settled.
struct PieceSummary {
    /// Region and index, sorted.
    regions: Vec<(RegionId, usize)>,
    /// The ids of the follows, sorted.
    follows: Vec<u64>,
}

/// The pieces of a group, with counts that follow every change of them.
pub struct RangePieces {
    pieces: Vec<WatchedPiece>,
    /// The number of pieces that no store is reporting on.
    unresponsive: usize,
    /// The number of pieces followed at each store.
    stores: Vec<(StoreId, usize)>,
    summary: Option<Box<PieceSummary>>,
    /// Index of a piece that limited the frontier in the last computation. Only a hint where to start.
    holder: usize,
}

impl RangePieces {
    /// A single piece for events above `frontier`, which has no location yet.
    pub fn new(range: KeyRange, frontier: i64, piece: u64) -> Self {
        let silence = UnresponsivePiece { checks: 0, region: RegionId::INVALID, why: WatchDelayReason::Locating };
        let (attempt, location, cut) = (0, PieceLocation::Nowhere, i64::MAX);
        let whole = WatchedPiece {
            id: piece,
            range,
            frontier,
            attempt,
            location,
            silence,
            cut,
            page_bytes: 0,
            is_resumed: false,
        };
        Self { pieces: vec![whole], unresponsive: 1, stores: Vec::new(), summary: None, holder: 0 }
    }

    pub fn pieces(&self) -> &[WatchedPiece] {
        &self.pieces
    }

    /// The piece that starts at `start`, if its current id is `id`.
    pub fn find(&self, start: &[u8], id: u64) -> Option<usize> {
        let index = self.pieces.binary_search_by(|piece| piece.range.start[..].cmp(start)).ok()?;
        (self.pieces[index].id == id).then_some(index)
    }

    /// Changes a piece, including its location, but not its range.
    pub fn change(&mut self, index: usize, change: impl FnOnce(&mut WatchedPiece)) {
        let (before, was_silent) = (self.pieces[index].location.store(), self.pieces[index].location.is_unresponsive());
        change(&mut self.pieces[index]);
        let (after, is_silent) = (self.pieces[index].location.store(), self.pieces[index].location.is_unresponsive());
        self.unresponsive = self.unresponsive + usize::from(is_silent) - usize::from(was_silent);
        self.summary = None;
        if before != after {
            before.into_iter().for_each(|store| self.count_out(store));
            after.into_iter().for_each(|store| self.count_in(store));
        }
    }

    /// Replaces a piece by `tiles`, which cover the same keys.
    pub fn retile(&mut self, index: usize, tiles: Vec<WatchedPiece>) {
        self.pieces[index].location.store().into_iter().for_each(|store| self.count_out(store));
        self.unresponsive -= usize::from(self.pieces[index].location.is_unresponsive());
        for tile in &tiles {
            self.unresponsive += usize::from(tile.location.is_unresponsive());
            tile.location.store().into_iter().for_each(|store| self.count_in(store));
        }
        self.summary = None;
        if let [_] = tiles[..] {
            self.pieces[index] = tiles.into_iter().next().expect("there is one");
        } else {
            self.pieces.splice(index..=index, tiles);
        }
    }

    /// Whether there is a piece that no store is reporting on.
    pub fn is_unresponsive(&self) -> bool {
        self.unresponsive > 0
    }

    /// The pieces that no store is reporting on.
    pub fn unresponsive(&self) -> impl Iterator<Item = &WatchedPiece> {
        let any = if self.unresponsive > 0 { &self.pieces[..] } else { &[] };
        any.iter().filter(|piece| piece.location.is_unresponsive())
    }

    /// Counts a check of the pieces that no store is reporting on.
    pub fn count_check(&mut self) {
        let any = if self.unresponsive > 0 { &mut self.pieces[..] } else { &mut [] };
        any.iter_mut().filter(|piece| piece.location.is_unresponsive()).for_each(|piece| piece.silence.checks += 1);
    }

    pub fn stores(&self) -> impl Iterator<Item = StoreId> {
        self.stores.iter().map(|(store, _)| *store)
    }

    pub fn store_count(&self) -> usize {
        self.stores.len()
    }

    fn count_in(&mut self, store: StoreId) {
        match self.stores.iter_mut().find(|(known, _)| *known == store) {
            Some((_, count)) => *count += 1,
            None => self.stores.push((store, 1)),
        }
    }

    fn count_out(&mut self, store: StoreId) {
        let Some(index) = self.stores.iter().position(|(known, _)| *known == store) else { return };
        self.stores[index].1 -= 1;
        if self.stores[index].1 == 0 {
            self.stores.swap_remove(index);
        }
    }

    /// The lowest frontier of all pieces. If it is not above `frontier`, the group's own, the frontier of some piece that is not.
    ///
    /// It starts with the piece that limited the frontier last time, and ends at the first one that does. So while many pieces join one
    /// after the other, most computations look at a single piece.
    pub fn min_frontier(&mut self, feeds: &FxHashMap<StoreId, FeedState>, frontier: i64) -> i64 {
        if self.summary.is_some() {
            return self.min_frontier_by_store(feeds, frontier);
        }
        let (mut least, mut settled) = (i64::MAX, self.pieces.len() > SUMMARY_FROM);
        let from = self.holder.min(self.pieces.len());
        for index in (from..self.pieces.len()).chain(0..from) {
            let piece = &self.pieces[index];
            sabotage!(
                F3,
                if piece.location.is_unresponsive() {
                    settled = false;
                    continue;
                }
            );
            let reached = piece.reached(feeds);
            if reached <= frontier {
                self.holder = index;
                return reached;
            }
            least = least.min(reached);
            settled &= piece.is_settled(feeds) && piece.cut == i64::MAX;
        }
        if settled {
            self.summarise();
        }
        least
    }

    /// The lowest frontier of all pieces, if every piece is settled, so that each has the frontier of its store. The cost depends on the
    /// number of stores and lagging regions, not of pieces.
    fn min_frontier_by_store(&self, feeds: &FxHashMap<StoreId, FeedState>, frontier: i64) -> i64 {
        let Some(summary) = &self.summary else { return frontier };
        let mut least = i64::MAX;
        for (store, _) in &self.stores {
            let Some(feed) = feeds.get(store) else { return frontier };
            least = least.min(feed.frontier);
            // On a saturated store, every region lags. Few of them are the lowest so far.
            for (region, revision) in &feed.lower {
                if *revision >= least {
                    continue;
                }
                let first = summary.regions.partition_point(|(known, _)| known < region);
                let here = summary.regions[first..].iter().take_while(|(known, _)| known == region);
                if here.into_iter().any(|(_, index)| self.pieces[*index].location.store() == Some(*store)) {
                    least = *revision;
                }
            }
            for (follow, revision) in &feed.late {
                if summary.follows.binary_search(follow).is_ok() {
                    least = least.min(*revision);
                }
            }
            if least <= frontier {
                break;
            }
        }
        least
    }

    fn summarise(&mut self) {
        let region = |piece: &WatchedPiece| match piece.location {
            PieceLocation::Joined { region, .. } => Some(region),
            _ => None,
        };
        let pieces = self.pieces.iter().enumerate();
        let mut regions: Vec<_> = pieces.filter_map(|(index, piece)| Some((region(piece)?, index))).collect();
        regions.sort_unstable();
        let mut follows: Vec<u64> = self.pieces.iter().map(|piece| piece.id).collect();
        follows.sort_unstable();
        self.summary = Some(Box::new(PieceSummary { regions, follows }));
    }
}
