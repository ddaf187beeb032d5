//! A watch over many stores that answer nudges after a round trip: how many they get, and how long events wait.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use braid_scripts::rng::TestRng;

use super::super::deferred_nudges::{DELAY_MAX, LONE_EVENTS_MAX};
use super::*;

const STEP: Duration = Duration::from_micros(100);
const ROUND_TRIP: Duration = Duration::from_micros(300);

/// Each store leads one region, which has one key.
struct Stores {
    script: Script,
    client: Arc<Client>,
    follows: Vec<u64>,
    now: Duration,
    newest: i64,
    /// When they arrive, from which store, and their revisions.
    answers: VecDeque<(Duration, StoreId, i64)>,
    nudges: usize,
    /// The last frontier of each store.
    reached: BTreeMap<StoreId, i64>,
    /// When the events arrived that are not delivered yet.
    undelivered: BTreeMap<i64, Duration>,
    delay_max: Duration,
}

fn key(store: u64) -> String {
    format!("k{store:04}")
}

impl Stores {
    fn new(count: u64) -> Self {
        let mut script = Script::new(MergerLimits::default());
        let client = script.subscribe(1, ("k", "l"), 101, usize::MAX);
        let (piece, range, _) = script.locate();
        let starts: Vec<String> = (0..count).map(|store| if store == 0 { "k".into() } else { key(store) }).collect();
        let regions: Vec<_> =
            (0..).zip(&starts).map(|(store, start)| (store + 1, &start[..], StoreId(store))).collect();
        let follows: Vec<u64> = script.put(piece, &range, &regions).iter().map(|follow| follow.id).collect();
        for (store, follow) in (0..).map(StoreId).zip(&follows) {
            script.merge.on_joined(store, *follow, 100);
            script.merge.store_frontier(store, &frontier(100, &[]));
        }
        let (answers, reached, undelivered) = (VecDeque::new(), BTreeMap::new(), BTreeMap::new());
        let (now, delay_max) = (Duration::ZERO, Duration::ZERO);
        Self { script, client, follows, now, newest: 100, answers, nudges: 0, reached, undelivered, delay_max }
    }

    fn put(&mut self, store: u64) {
        self.newest += 1;
        self.undelivered.insert(self.newest, self.now);
        let events = region_events(&[self.follows[store as usize]], self.newest, &[(0, &key(store))]);
        self.script.merge.on_events(StoreId(store), &events);
        self.send_frontier(StoreId(store), self.newest);
        self.follow_up();
    }

    fn send_frontier(&mut self, store: StoreId, revision: i64) {
        let reached = self.reached.entry(store).or_default();
        *reached = revision.max(*reached);
        self.script.merge.store_frontier(store, &frontier(*reached, &[]));
    }

    fn step(&mut self) {
        self.now += STEP;
        self.script.merge.set_time(self.now);
        while let Some(&(at, store, revision)) = self.answers.front()
            && at <= self.now
        {
            self.answers.pop_front();
            self.send_frontier(store, revision);
        }
        if self.script.merge.next_nudge_at().is_some_and(|due| due <= self.now) {
            self.script.merge.send_due_nudges();
        }
        self.follow_up();
    }

    fn follow_up(&mut self) {
        for (store, revision) in self.script.nudges() {
            self.nudges += 1;
            self.answers.push_back((self.now + ROUND_TRIP, store, revision));
        }
        for line in self.client.lines() {
            let (revision, arrived) = self.undelivered.pop_first().expect("no event is repeated");
            assert!(line.starts_with(&format!("{revision} ")), "{line} instead of {revision}");
            self.delay_max = self.delay_max.max(self.now - arrived);
        }
    }

    /// Puts about 2,000 times a second, at random times and stores.
    fn load(&mut self, puts: i64) {
        let (mut random, last) = (TestRng::new(1), self.newest + puts);
        while self.newest < last {
            self.step();
            if random.below(5) == 0 {
                self.put(random.below(self.follows.len() as u64));
            }
        }
    }

    fn wait_for_events(&mut self) {
        let begun = self.now;
        while !self.undelivered.is_empty() {
            assert!(self.now < begun + 2 * DELAY_MAX, "{:?} are not delivered", self.undelivered);
            self.step();
        }
    }
}

#[test]
fn busy_watch_needs_about_one_nudge_per_event_on_up_to_24_stores() {
    for count in [12, 24] {
        let mut stores = Stores::new(count);
        stores.load(4_000);
        assert!(stores.nudges <= 4_000, "{} nudges on {count} stores", stores.nudges);
    }
}

#[test]
fn events_further_apart_than_a_round_trip_soon_defer_their_nudges() {
    let mut stores = Stores::new(24);
    let mut nudges_for = |puts: u32| {
        let before = stores.nudges;
        for put in 0..puts {
            (0..5).for_each(|_| stores.step());
            stores.put(u64::from(put % 24));
            if put % 400 == 399 {
                stores.script.merge.probe(stores.newest);
                stores.follow_up();
            }
        }
        stores.nudges - before
    };
    nudges_for(2 * LONE_EVENTS_MAX);
    let nudges = nudges_for(1_000);
    assert!(nudges <= 1_000 + 2 * 24, "{nudges} nudges");
}

#[test]
fn deferred_nudges_delay_no_event_for_long_on_any_number_of_stores() {
    for (count, delay) in [(3, Duration::from_micros(1_500)), (24, DELAY_MAX), (100, DELAY_MAX)] {
        let mut stores = Stores::new(count);
        stores.load(1_000);
        stores.wait_for_events();
        // A store may owe the answer to an earlier nudge.
        assert!(stores.delay_max <= delay + 2 * ROUND_TRIP, "{:?} on {count} stores", stores.delay_max);
    }
}

#[test]
fn client_that_waits_for_each_event_gets_it_after_one_round_trip() {
    for count in [3, 24] {
        let mut stores = Stores::new(count);
        for put in 0..200 {
            stores.put(put % count);
            stores.wait_for_events();
        }
        assert_eq!(stores.delay_max, ROUND_TRIP);
    }
}

#[test]
fn few_events_are_not_deferred_once_a_load_has_ended() {
    let mut stores = Stores::new(24);
    stores.load(200);
    let quiet_at = stores.now + 2 * DELAY_MAX;
    while stores.now < quiet_at {
        stores.step();
    }
    (0..4).for_each(|store| stores.put(store));
    assert_eq!(stores.script.merge.next_nudge_at(), None);
    stores.put(4);
    assert!(stores.script.merge.next_nudge_at().is_some());
}

#[test]
fn progress_request_does_not_wait_for_deferred_nudges() {
    let mut stores = Stores::new(24);
    stores.load(200);
    assert!(stores.script.merge.next_nudge_at().is_some());
    assert!(!stores.script.merge.want(SubscriptionId(1), stores.newest));
    let asked_at = stores.now;
    stores.follow_up();
    stores.wait_for_events();
    assert_eq!(stores.now - asked_at, ROUND_TRIP);
}

#[test]
fn past_events_of_a_new_watch_nudge_at_once() {
    let (mut script, _client, one, _) = two_regions(MergerLimits { prompt_events: 0, ..MergerLimits::default() });
    for revision in 101..=110 {
        script.merge.on_events(S1, &region_events(&[one], revision, &[(0, "b")]));
    }
    script.merge.store_frontier(S2, &frontier(101, &[]));
    assert_eq!(script.nudges(), [(S2, 101), (S2, 110)]);
}
