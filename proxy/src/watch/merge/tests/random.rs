//! Compares random schedules with a reference that knows everything: every subscription receives exactly its part of history.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use braid_proto::id::{RegionId, StoreId};
use braid_proto::key::{KeyRange, user_key};
use braid_proto::pb::{Follow, RegionEpoch, RegionEvent, RegionEvents, RegionFrontier, StoreFrontier};
use braid_scripts::rng::TestRng;
use parking_lot::Mutex;

use super::super::deferred_nudges::DELAY_MAX;
use super::super::{EventMerger, MergerEffect, MergerLimits, PieceRoute, RelocateReason};
use super::{event, key_of};
use crate::watch::batch::EventBatch;
use crate::watch::{EventReceiver, SubscriptionId, SubscriptionSpec};

const SEEDS: u64 = 2_000;
const STEPS: usize = 300;
const STORES: u64 = 3;
const KEYS: &[&str] = &["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"];

fn some_index(random: &mut TestRng, len: usize) -> usize {
    random.below(len as u64) as usize
}

type Deed = Vec<(u32, &'static str)>;

/// A region: the revisions that were assigned to it but not applied, and those that were.
#[derive(Clone)]
struct Region {
    id: RegionId,
    version: u64,
    range: KeyRange,
    leader: StoreId,
    /// What its leader has promised beyond what it knew.
    promised: i64,
    in_flight: BTreeMap<i64, Deed>,
    applied: BTreeMap<i64, Deed>,
}

enum StoreFeedMsg {
    Joined(u64, i64),
    Left(u64),
    Compacted(u64, i64),
    Limited(u64, i64),
    Events(RegionEvents),
    Frontier(StoreFrontier),
}

enum Order {
    Follow(Follow),
    Unfollow(u64),
    Nudge,
}

#[derive(Default)]
struct Store {
    orders: VecDeque<Order>,
    words: VecDeque<StoreFeedMsg>,
    follows: BTreeMap<u64, Follow>,
}

/// A client: accepts events while there is room, and checks their order.
struct Client {
    start: i64,
    state: Mutex<ReceivedEvents>,
}

#[derive(Default)]
struct ReceivedEvents {
    room: usize,
    refused: bool,
    last: i64,
    promised: i64,
    heard: Vec<(i64, Vec<String>)>,
    compacted: Option<i64>,
}

impl EventReceiver for Client {
    fn take(&self, _: SubscriptionId, batch: &EventBatch, from: usize) -> usize {
        for (index, moment) in batch.moments().iter().enumerate().skip(from) {
            let mut state = self.state.lock();
            if !state.has_room() {
                return index;
            }
            let revision = moment.revision;
            assert!(revision >= self.start && revision > state.last, "{revision} after {}", state.last);
            assert!(revision > state.promised, "{revision} although {} was promised", state.promised);
            state.last = revision;
            let keys = moment.events.iter().map(|event| key_of(event).to_owned()).collect();
            state.heard.push((revision, keys));
        }
        batch.len()
    }

    fn end(&self, _: SubscriptionId, begin: i64) -> bool {
        let mut state = self.state.lock();
        let has_room = state.has_room();
        if has_room {
            state.compacted = Some(begin);
        }
        has_room
    }
}

impl ReceivedEvents {
    fn has_room(&mut self) -> bool {
        assert!(!self.refused, "told before it had room again");
        assert_eq!(self.compacted, None, "told after its end");
        self.refused = self.room == 0;
        self.room = self.room.saturating_sub(1);
        !self.refused
    }
}

struct Watch {
    range: KeyRange,
    client: Arc<Client>,
}

struct World {
    random: TestRng,
    merge: EventMerger,
    /// Whether stores sometimes promise more than they know. Wrong promises from before a piece was followed again cannot be detected, so
    /// regions do not move then, and all watches start now.
    lies: bool,
    /// How often the merge has detected it.
    found_out: u64,
    newest: i64,
    compacted: i64,
    history: BTreeMap<i64, Deed>,
    regions: Vec<Region>,
    old_routes: Vec<Region>,
    stores: BTreeMap<StoreId, Store>,
    locating: Vec<(u64, KeyRange)>,
    watches: BTreeMap<SubscriptionId, Watch>,
    waits: BTreeSet<(SubscriptionId, i64)>,
    next: u64,
    time: Duration,
}

impl World {
    fn new(seed: u64, lies: bool) -> Self {
        let mut random = TestRng::new(seed);
        let small = MergerLimits {
            group_events: 6,
            total_bytes: 1_500,
            backlog_events: 3,
            backlogs_bytes: 500,
            page_bytes: 3,
            recent: 5,
            at_once: 1,
            prompt_events: 0,
            ..MergerLimits::default()
        };
        let limits = if random.below(2) == 0 && !lies { small } else { MergerLimits::default() };
        let whole = Region {
            id: RegionId(1),
            version: 1,
            range: KeyRange::default(),
            leader: StoreId(1),
            promised: 0,
            in_flight: BTreeMap::new(),
            applied: BTreeMap::new(),
        };
        let mut world = Self {
            random,
            merge: EventMerger::new(limits),
            lies,
            found_out: 0,
            newest: 1,
            compacted: 0,
            history: BTreeMap::new(),
            old_routes: vec![whole.clone()],
            regions: vec![whole],
            stores: (1..=STORES).map(|store| (StoreId(store), Store::default())).collect(),
            locating: Vec::new(),
            watches: BTreeMap::new(),
            waits: BTreeSet::new(),
            next: 10,
            time: Duration::ZERO,
        };
        if lies {
            (0..3).for_each(|_| world.split());
        }
        world
    }

    fn step(&mut self) {
        self.pass_time(40);
        let store = StoreId(1 + self.random.below(STORES));
        match self.random.below(100) {
            0..20 => self.commit(),
            20..40 => self.apply(),
            40..52 => self.obey(store),
            52..72 => self.hear(store),
            72..78 => self.say_frontier(store),
            78..84 => self.locate(),
            84..88 => self.watch(),
            88..89 => self.unwatch(),
            // A parked subscription receives no events, and therefore no late ones.
            89..93 if self.lies => {}
            89..93 => self.make_room(),
            93..97 if self.lies => {}
            93..95 => self.move_leader(),
            95..96 => self.split(),
            96..97 => self.lose(store),
            97..98 => self.want(),
            98..99 => self.old_routes = self.regions.clone(),
            _ if self.random.below(8) == 0 && !self.lies => self.compacted = self.compacted.max(self.safe() - 5),
            _ => {}
        }
        self.follow_up();
        self.check_promise();
    }

    /// Advances the time, sends deferred nudges, and delivers delayed events.
    fn pass_time(&mut self, ms_max: u64) {
        self.time += Duration::from_millis(self.random.below(ms_max));
        self.merge.set_time(self.time);
        self.merge.send_due_nudges();
        if self.random.below(4) == 0 {
            self.merge.deliver_paced();
        }
        if self.random.below(25) == 0 {
            self.merge.check(self.newest);
        }
    }

    /// Nothing at or below this revision is in flight.
    fn safe(&self) -> i64 {
        let first = self.regions.iter().filter_map(|region| region.in_flight.keys().next()).min();
        first.map_or(self.newest, |first| first - 1)
    }

    fn commit(&mut self) {
        self.newest += 1;
        let count = 1 + some_index(&mut self.random, 3);
        let mut keys = BTreeSet::new();
        for _ in 0..count {
            let index = some_index(&mut self.random, KEYS.len());
            keys.insert(KEYS[index]);
        }
        let mut deed: Deed = keys.into_iter().enumerate().map(|(sub, key)| (sub as u32, key)).collect();
        if self.random.below(2) == 0 {
            // Sub-revisions need not follow key order.
            let last = deed.len() as u32;
            deed.iter_mut().for_each(|(sub, _)| *sub = last - *sub);
            deed.sort_unstable();
        }
        for region in &mut self.regions {
            let part: Deed =
                deed.iter().filter(|(_, key)| region.range.contains(&user_key(key.as_bytes()))).copied().collect();
            if !part.is_empty() {
                region.in_flight.insert(self.newest, part);
            }
        }
        self.history.insert(self.newest, deed);
    }

    fn apply(&mut self) {
        let index = some_index(&mut self.random, self.regions.len());
        let among = self.regions[index].in_flight.len();
        if among == 0 {
            return;
        }
        let at = some_index(&mut self.random, among);
        let region = &mut self.regions[index];
        let revision = *region.in_flight.keys().nth(at).expect("counted");
        let deed = region.in_flight.remove(&revision).expect("found");
        region.applied.insert(revision, deed.clone());
        let store = self.stores.get_mut(&region.leader).expect("known");
        let wants = |follow: &&Follow| follow.region_id == region.id.0 && !within(follow, &deed).is_empty();
        let ids: Vec<u64> = store.follows.values().filter(wants).map(|follow| follow.id).collect();
        if !ids.is_empty() {
            store.words.push_back(StoreFeedMsg::Events(tell(ids, revision, &deed)));
        }
    }

    /// A store carries out its oldest order.
    fn obey(&mut self, id: StoreId) {
        let Some(order) = self.stores.get_mut(&id).and_then(|store| store.orders.pop_front()) else { return };
        match order {
            Order::Nudge => self.say_frontier(id),
            Order::Unfollow(follow) => _ = self.stores.get_mut(&id).map(|store| store.follows.remove(&follow)),
            Order::Follow(follow) => {
                let region = self.regions.iter().find(|region| region.id.0 == follow.region_id);
                let leads = region.filter(|region| {
                    region.leader == id && Some(region.version) == follow.epoch.map(|epoch| epoch.version)
                });
                let store = self.stores.get_mut(&id).expect("known");
                let Some(region) = leads else { return store.words.push_back(StoreFeedMsg::Left(follow.id)) };
                if follow.after + 1 < self.compacted {
                    return store.words.push_back(StoreFeedMsg::Compacted(follow.id, self.compacted));
                }
                store.words.push_back(StoreFeedMsg::Joined(follow.id, follow.after));
                // An event counts as one byte. The last store ignores limits, so that `buffer_limits` has an excess to drop.
                let (limit, mut sent) = (follow.limit.filter(|_| id.0 < STORES), 0);
                for (revision, deed) in region.applied.range(follow.after + 1..) {
                    let part = within(&follow, deed);
                    if !part.is_empty() {
                        sent += part.len() as u64;
                        let is_final = region.in_flight.keys().all(|other| other > revision);
                        if is_final && limit.is_some_and(|limit| sent > limit.bytes && *revision > limit.required) {
                            return store.words.push_back(StoreFeedMsg::Limited(follow.id, *revision));
                        }
                        store.words.push_back(StoreFeedMsg::Events(tell(vec![follow.id], *revision, &part)));
                    }
                }
                store.follows.insert(follow.id, follow);
            }
        }
    }

    fn say_frontier(&mut self, id: StoreId) {
        if self.lies && self.random.below(4) == 0 {
            let led = self.regions.iter_mut().filter(|region| region.leader == id);
            led.for_each(|region| region.promised = self.newest);
        }
        let store = self.stores.get_mut(&id).expect("known");
        let followed: BTreeSet<u64> = store.follows.values().map(|follow| follow.region_id).collect();
        let reached = |region: &Region| {
            let first = region.in_flight.keys().next();
            first.map_or(self.newest, |first| region.promised.max(first - 1))
        };
        let lags = |region: &&Region| followed.contains(&region.id.0) && reached(region) < self.newest;
        let lower = self.regions.iter().filter(lags);
        let lower = lower.map(|region| RegionFrontier { region_id: region.id.0, revision: reached(region) });
        let frontier = StoreFrontier { revision: self.newest, lower: lower.collect(), ..StoreFrontier::default() };
        store.words.push_back(StoreFeedMsg::Frontier(frontier));
    }

    fn hear(&mut self, id: StoreId) {
        let Some(word) = self.stores.get_mut(&id).and_then(|store| store.words.pop_front()) else { return };
        match word {
            StoreFeedMsg::Joined(follow, frontier) => self.merge.on_joined(id, follow, frontier),
            StoreFeedMsg::Left(follow) => self.merge.on_left(id, follow, RelocateReason::Lost(id)),
            StoreFeedMsg::Compacted(follow, compacted) => self.merge.left_compacted(id, follow, compacted),
            StoreFeedMsg::Limited(follow, next_revision) => self.merge.left_at_limit(id, follow, next_revision),
            StoreFeedMsg::Events(events) => self.merge.on_events(id, &events),
            StoreFeedMsg::Frontier(frontier) => self.merge.store_frontier(id, &frontier),
        }
    }

    fn follow_up(&mut self) {
        for effect in self.merge.effects() {
            match effect {
                MergerEffect::Locate { piece, range, .. } => self.locating.push((piece, range)),
                MergerEffect::Follow { store, order } => self.order(store, Order::Follow(order)),
                MergerEffect::Unfollow { store, id } => self.order(store, Order::Unfollow(id)),
                MergerEffect::Nudge { store, revision } => {
                    assert!(revision <= self.newest, "{revision} was never given");
                    self.order(store, Order::Nudge);
                }
                MergerEffect::Reached { id, revision } => {
                    self.waits.retain(|(waiting, wanted)| *waiting != id || *wanted > revision);
                }
                MergerEffect::Broken { revision, frontier, .. } => {
                    assert!(self.lies && revision <= frontier, "@{revision} after @{frontier}");
                    self.found_out += 1;
                }
            }
        }
    }

    fn order(&mut self, store: StoreId, order: Order) {
        self.stores.get_mut(&store).expect("known").orders.push_back(order);
    }

    /// Places a piece, sometimes according to an old route.
    fn locate(&mut self) {
        if self.locating.is_empty() {
            return;
        }
        let at = some_index(&mut self.random, self.locating.len());
        let (piece, range) = self.locating.swap_remove(at);
        if self.random.below(10) == 0 {
            return self.merge.not_located(piece);
        }
        let routes = if self.random.below(4) == 0 { &self.old_routes } else { &self.regions };
        let tiles = routes.iter().filter(|region| region.range.overlaps(&range)).map(|region| PieceRoute {
            range: region.range.intersect(&range),
            region: region.id,
            epoch: RegionEpoch { conf_ver: 1, version: region.version },
            store: region.leader,
        });
        self.merge.located(piece, tiles.collect());
    }

    fn watch(&mut self) {
        if self.watches.len() > 8 {
            return;
        }
        let range = match self.random.below(4) {
            0 => KeyRange::user(b"a", b"\0"),
            1 => KeyRange::user(b"c", b"h"),
            2 => KeyRange::user(b"b", b""),
            _ => KeyRange::user(b"e", b"\0"),
        };
        let back = if self.random.below(2) == 0 || self.lies { 0 } else { self.random.below(30).cast_signed() };
        let start = (self.newest + 1 - back).max(1);
        let room = if self.lies { usize::MAX } else { some_index(&mut self.random, 20) };
        let client =
            Arc::new(Client { start, state: Mutex::new(ReceivedEvents { room, ..ReceivedEvents::default() }) });
        let id = SubscriptionId(self.next);
        self.next += 1;
        let receiver: Arc<dyn EventReceiver> = client.clone();
        let wanted = SubscriptionSpec { range: range.clone(), start, prev_kv: false };
        self.watches.insert(id, Watch { range, client });
        self.merge.subscribe(id, wanted, receiver, self.newest);
    }

    fn any_watch(&mut self) -> Option<SubscriptionId> {
        let count = self.watches.len();
        let at = (count > 0).then(|| some_index(&mut self.random, count))?;
        self.watches.keys().nth(at).copied()
    }

    fn unwatch(&mut self) {
        if let Some(id) = self.any_watch() {
            self.check(id, false);
            self.merge.unsubscribe(id);
            self.watches.remove(&id);
        }
    }

    fn make_room(&mut self) {
        let Some(id) = self.any_watch() else { return };
        let room = 1 + some_index(&mut self.random, 6);
        self.give_room(id, room);
    }

    fn give_room(&mut self, id: SubscriptionId, room: usize) {
        let mut state = self.watches[&id].client.state.lock();
        state.room = room;
        let refused = std::mem::take(&mut state.refused);
        drop(state);
        if refused {
            self.merge.resume(id, self.newest);
        }
    }

    fn want(&mut self) {
        let Some(id) = self.any_watch() else { return };
        if !self.merge.want(id, self.newest) {
            self.waits.insert((id, self.newest));
        }
    }

    fn leave(&mut self, region: RegionId) {
        for store in self.stores.values_mut() {
            let gone: Vec<u64> =
                store.follows.values().filter(|follow| follow.region_id == region.0).map(|follow| follow.id).collect();
            for id in gone {
                store.follows.remove(&id);
                store.words.push_back(StoreFeedMsg::Left(id));
            }
        }
    }

    fn move_leader(&mut self) {
        let index = some_index(&mut self.random, self.regions.len());
        let leader = StoreId(1 + self.random.below(STORES));
        let region = self.regions[index].id;
        self.regions[index].leader = leader;
        self.leave(region);
    }

    fn split(&mut self) {
        let at = user_key(KEYS[1 + some_index(&mut self.random, KEYS.len() - 1)].as_bytes());
        let Some(index) = self.regions.iter().position(|region| region.range.contains(&at) && region.range.start != at)
        else {
            return;
        };
        let leader = StoreId(1 + self.random.below(STORES));
        let id = RegionId(self.next);
        self.next += 1;
        let parent = &mut self.regions[index];
        parent.version += 1;
        let mut child =
            Region { id, leader, range: KeyRange { start: at.clone(), ..parent.range.clone() }, ..parent.clone() };
        parent.range.end = at;
        for half in [&mut *parent, &mut child] {
            for deeds in [&mut half.in_flight, &mut half.applied] {
                deeds.retain(|_, deed| {
                    deed.retain(|(_, key)| half.range.contains(&user_key(key.as_bytes())));
                    !deed.is_empty()
                });
            }
        }
        let parent = parent.id;
        self.regions.insert(index + 1, child);
        self.leave(parent);
    }

    fn lose(&mut self, id: StoreId) {
        // What was in flight is lost with the connection.
        self.stores.insert(id, Store::default());
        self.merge.on_connection_lost(id);
    }

    /// Everything that a frontier promises must have been received.
    fn check_promise(&mut self) {
        let Some(id) = self.any_watch() else { return };
        let Some(frontier) = self.merge.frontier(id) else { return };
        let watch = &self.watches[&id];
        let mut state = watch.client.state.lock();
        assert!(frontier >= state.promised, "{frontier} after {}", state.promised);
        state.promised = frontier;
        if self.lies {
            return;
        }
        let heard = state.heard.iter().filter(|(revision, _)| *revision <= frontier).count();
        drop(state);
        assert_eq!(heard, self.expected(watch, frontier).len(), "promised {frontier}");
    }

    fn expected(&self, watch: &Watch, through: i64) -> Vec<(i64, Vec<String>)> {
        let from = watch.client.start;
        let deeds = self.history.range(from..).take_while(|(revision, _)| **revision <= through);
        let parts = deeds.map(|(revision, deed)| {
            let inside = deed.iter().filter(|(_, key)| watch.range.contains(&user_key(key.as_bytes())));
            (*revision, inside.map(|(_, key)| (*key).to_owned()).collect::<Vec<_>>())
        });
        parts.filter(|(_, keys)| !keys.is_empty()).collect()
    }

    /// A watch must have received a prefix of its history, or all of it.
    fn check(&self, id: SubscriptionId, whole: bool) {
        let watch = &self.watches[&id];
        let state = watch.client.state.lock();
        if self.lies && (state.compacted.is_some() || !whole) {
            // It was told that it lacks something, or may still be told.
            return;
        }
        let expected = self.expected(watch, i64::MAX);
        assert_eq!(state.heard[..], expected[..state.heard.len()], "{id:?}");
        if let Some(compacted) = state.compacted {
            assert!(state.last < compacted, "{id:?} had no need of what is gone");
        } else if whole {
            assert_eq!(state.heard, expected, "{id:?} has not heard everything");
        }
    }

    /// Everything works and all clients read: everything must arrive.
    fn heal(&mut self) {
        for _ in 0..400 {
            while self.regions.iter().any(|region| !region.in_flight.is_empty()) {
                self.apply();
            }
            self.old_routes = self.regions.clone();
            while !self.locating.is_empty() {
                self.locate();
            }
            self.follow_up();
            for store in (1..=STORES).map(StoreId) {
                while !self.stores[&store].orders.is_empty() {
                    self.obey(store);
                }
                self.say_frontier(store);
                while !self.stores[&store].words.is_empty() {
                    self.hear(store);
                    self.follow_up();
                }
            }
            let ids: Vec<SubscriptionId> = self.watches.keys().copied().collect();
            ids.into_iter().for_each(|id| self.give_room(id, usize::MAX));
            self.pass_time(1_000);
            self.follow_up();
            if self.locating.is_empty() && self.waits.is_empty() && self.is_quiet() {
                return;
            }
        }
    }

    /// Commits many transactions at once, in a healed cluster whose stores send frontiers only after events and nudges. Everything must
    /// arrive when the deferred nudges are answered. Returns whether anything had to wait for them.
    fn burst(&mut self) -> bool {
        while self.exchange() {}
        (1..=STORES).for_each(|store| self.say_frontier(StoreId(store)));
        for _ in 0..12 {
            self.commit();
            while self.regions.iter().any(|region| !region.in_flight.is_empty()) {
                self.apply();
            }
            self.exchange();
        }
        while self.exchange() {}
        let has_waited = !self.is_quiet();
        self.time += DELAY_MAX;
        self.merge.set_time(self.time);
        self.merge.send_due_nudges();
        while self.exchange() {}
        assert!(self.is_quiet(), "a store was not nudged");
        has_waited
    }

    /// Passes on the messages that are under way, but none of those that they cause. Returns false if there are none.
    fn exchange(&mut self) -> bool {
        self.follow_up();
        let mut any = !self.locating.is_empty();
        while !self.locating.is_empty() {
            self.locate();
        }
        for store in (1..=STORES).map(StoreId) {
            while !self.stores[&store].orders.is_empty() {
                any = true;
                self.obey(store);
            }
            if !matches!(self.stores[&store].words.back(), None | Some(StoreFeedMsg::Frontier(_))) {
                self.say_frontier(store);
            }
            while !self.stores[&store].words.is_empty() {
                any = true;
                self.hear(store);
            }
        }
        any
    }

    fn is_quiet(&self) -> bool {
        let done = |watch: &Watch| {
            let state = watch.client.state.lock();
            state.compacted.is_some() || state.heard.len() == self.expected(watch, i64::MAX).len()
        };
        self.merge.counts().waiting_events == 0 && self.watches.values().all(done)
    }
}

fn within(follow: &Follow, deed: &Deed) -> Deed {
    let range = KeyRange { start: follow.start.clone(), end: follow.end.clone() };
    deed.iter().filter(|(_, key)| range.contains(&user_key(key.as_bytes()))).copied().collect()
}

fn tell(ids: Vec<u64>, revision: i64, deed: &Deed) -> RegionEvents {
    let events = deed.iter().map(|(sub, key)| RegionEvent { sub: *sub, event: Some(event(key, revision)) });
    RegionEvents { ids, revision, events: events.collect() }
}

/// Statistics over many schedules.
#[derive(Default)]
struct Outcome {
    heard: usize,
    ended: usize,
    refollows: u64,
    found_out: u64,
    /// Bursts that needed deferred nudges.
    deferred: usize,
}

fn run(seeds: u64, lies: bool) -> Outcome {
    let mut all = Outcome::default();
    for seed in 1..=seeds {
        let outcome = std::panic::catch_unwind(|| {
            let mut world = World::new(seed, lies);
            for _ in 0..STEPS {
                world.step();
            }
            world.heal();
            // With small limits, a group drops events, and may need a store's tick to fetch them again.
            let deferred = usize::from(!lies && world.merge.limits.prompt_events > 0 && world.burst());
            let counts = world.merge.counts();
            let mut outcome =
                Outcome { refollows: counts.refollows, found_out: world.found_out, deferred, ..Outcome::default() };
            for (id, watch) in &world.watches {
                world.check(*id, true);
                let state = watch.client.state.lock();
                outcome.heard += state.heard.len();
                outcome.ended += usize::from(state.compacted.is_some());
            }
            assert!(world.waits.is_empty(), "{:?} wait for ever", world.waits);
            assert_eq!(counts.waiting_events, 0);
            let ids: Vec<SubscriptionId> = world.watches.keys().copied().collect();
            ids.into_iter().for_each(|id| world.merge.unsubscribe(id));
            assert_eq!((world.merge.counts().groups, world.merge.counts().watches), (0, 0));
            assert!(world.merge.pieces.is_empty(), "pieces of no group");
            assert_eq!(world.merge.totals.backlogs_bytes, 0, "no group is left that stores anything");
            outcome
        });
        match outcome {
            Ok(outcome) => {
                all.heard += outcome.heard;
                all.ended += outcome.ended;
                all.refollows += outcome.refollows;
                all.found_out += outcome.found_out;
                all.deferred += outcome.deferred;
            }
            Err(why) => {
                eprintln!("seed {seed}");
                std::panic::resume_unwind(why);
            }
        }
    }
    all
}

#[test]
fn subscriptions_receive_exact_history_under_random_faults() {
    let Outcome { heard, refollows, ended, deferred, .. } = run(SEEDS, false);
    assert!(deferred > 10, "{deferred}: too tame");
    assert!(heard > 100_000 && refollows > 10_000 && ended > 100, "{heard} {refollows} {ended}: too tame");
}

/// Every watch that is not told that history is compacted has received all of it, in order.
#[test]
fn nobody_misses_an_event_in_silence_although_stores_promise_too_much() {
    let Outcome { heard, found_out, ended, .. } = run(SEEDS, true);
    assert!(heard > 10_000 && found_out > 1_000 && ended > 100, "{heard} {found_out} {ended}: too tame");
}
