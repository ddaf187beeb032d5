//! Slow watches against a store that answers at once: what it sends, and what the proxy buffers.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::*;

const BUDGET: usize = 8 << 20;

/// One event per revision. Each region has one key.
struct Workload {
    regions: u64,
    /// Consecutive revisions in the same region.
    run: u64,
    value_bytes: usize,
    /// The newest revision when the watches start, and at the end.
    revisions: (i64, i64),
    watches: u64,
    /// How many different ranges they have. Each range covers all keys.
    ranges: u64,
}

const USUAL: Workload =
    Workload { regions: 20, run: 1, value_bytes: 1_500, revisions: (5_000, 5_000), watches: 1, ranges: 1 };

struct Store {
    workload: Workload,
    merge: EventMerger,
    newest: i64,
    /// The regions of live follows.
    live: BTreeMap<u64, u64>,
    sent: u64,
    bytes_max: usize,
}

fn key(region: u64) -> String {
    format!("k{region:04}")
}

impl Store {
    fn region_of(&self, revision: i64) -> u64 {
        revision as u64 / self.workload.run % self.workload.regions
    }

    fn send(&mut self, id: u64, revision: i64) {
        let mut events = region_events(&[id], revision, &[(0, &key(self.region_of(revision)))]);
        let kv = events.events[0].event.as_mut().and_then(|event| event.kv.as_mut()).expect("a key");
        kv.value = Bytes::from(vec![0; self.workload.value_bytes]);
        self.merge.on_events(S1, &events);
        self.sent += 1;
        self.bytes_max = self.bytes_max.max(self.merge.bytes());
    }

    fn follow(&mut self, order: &Follow) {
        self.merge.on_joined(S1, order.id, order.after);
        let (limit, mut bytes) = (order.limit.expect("a limit"), 0);
        for revision in order.after + 1..=self.newest {
            if self.region_of(revision) == order.region_id {
                bytes += self.workload.value_bytes as u64 + 256;
                if bytes > limit.bytes && revision > limit.required {
                    return self.merge.left_at_limit(S1, order.id, revision);
                }
                self.send(order.id, revision);
            }
        }
        self.live.insert(order.id, order.region_id);
    }

    fn locate(&mut self, piece: u64, range: &KeyRange) {
        let tiles = (0..self.workload.regions).map(|region| PieceRoute {
            range: KeyRange::user(key(region).as_bytes(), key(region + 1).as_bytes()),
            region: RegionId(region),
            epoch: RegionEpoch::default(),
            store: S1,
        });
        self.merge.located(piece, tiles.filter(|tile| tile.range.overlaps(range)).collect());
    }

    /// Carries out orders until there are none. A store without follows sends no frontiers.
    fn serve(&mut self) {
        loop {
            if !self.live.is_empty() {
                self.merge.store_frontier(S1, &frontier(self.newest, &[]));
            }
            let effects = self.merge.effects();
            if effects.is_empty() {
                return;
            }
            for effect in effects {
                match effect {
                    MergerEffect::Locate { piece, range, .. } => self.locate(piece, &range),
                    MergerEffect::Follow { order, .. } => self.follow(&order),
                    MergerEffect::Unfollow { id, .. } => _ = self.live.remove(&id),
                    MergerEffect::Nudge { .. } => {}
                    other => panic!("{other:?}"),
                }
            }
        }
    }

    fn write(&mut self) {
        self.newest += 1;
        let region = self.region_of(self.newest);
        for (id, _) in self.live.clone().into_iter().filter(|(_, followed)| *followed == region) {
            self.send(id, self.newest);
        }
        self.serve();
    }
}

/// Clients read at a third of the rate of writes.
fn check(workload: Workload) {
    let Workload { regions, revisions: (newest, last), watches, ranges, value_bytes, .. } = workload;
    let merge = EventMerger::new(MergerLimits::within(BUDGET));
    let mut store = Store { workload, merge, newest, live: BTreeMap::new(), sent: 0, bytes_max: 0 };
    let range = |id: u64| KeyRange::user(key(0).as_bytes(), key(regions + id % ranges).as_bytes());
    let clients: Vec<_> = (0..watches).map(|id| (SubscriptionId(id), Client::new(0))).collect();
    for (id, client) in &clients {
        store.merge.subscribe(
            *id,
            SubscriptionSpec { range: range(id.0), start: 1, prev_kv: false },
            client.clone(),
            newest,
        );
    }
    let room = 100_000_usize.div_ceil(value_bytes);
    for _ in 0..=last as usize / room + 1 {
        store.serve();
        (store.newest..last).take(3 * room).for_each(|_| store.write());
        for (id, client) in &clients {
            client.give_room(room);
            store.merge.resume(*id, store.newest);
        }
    }
    store.serve();
    let expected: Vec<_> =
        (1..=last).map(|revision| format!("{revision} {}", key(store.region_of(revision)))).collect();
    assert!(clients.iter().all(|(_, client)| client.lines() == expected));
    assert!(store.sent * 10 <= ranges * last as u64 * 11, "{} events sent", store.sent);
    assert!(store.bytes_max <= BUDGET / 4, "{} bytes buffered", store.bytes_max);
    let (groups, follows) = (store.merge.counts().groups as u64, store.live.len() as u64);
    assert_eq!((groups, follows), (ranges, ranges * regions), "all share live follows again");
}

#[test]
fn slow_watch_fetches_history_once_over_any_number_of_regions() {
    for (regions, run) in [(1, 1), (20, 1), (20, 250), (200, 1)] {
        check(Workload { regions, run, ..USUAL });
    }
}

#[test]
fn large_events_of_many_regions_do_not_pile_up() {
    check(Workload { value_bytes: 200_000, revisions: (100, 100), ..USUAL });
}

#[test]
fn live_watch_that_falls_behind_fetches_events_once() {
    check(Workload { revisions: (0, 5_000), ..USUAL });
}

#[test]
fn slow_watches_divide_the_memory() {
    check(Workload { watches: 4, ranges: 4, ..USUAL });
}

#[test]
fn slow_watches_of_one_range_fetch_history_once() {
    check(Workload { watches: 4, ..USUAL });
}

#[test]
fn blocked_group_does_not_delay_a_new_watch() {
    let mut script = Script::new(MergerLimits { backlog_events: 0, ..MergerLimits::default() });
    script.subscribe(1, ("a", "z"), 101, 0);
    let (piece, range, _) = script.locate();
    let id = script.put(piece, &range, &[(1, "a", S1)])[0].id;
    script.merge.on_joined(S1, id, 100);
    script.merge.on_events(S1, &region_events(&[id], 101, &[(0, "b")]));
    script.merge.store_frontier(S1, &frontier(101, &[]));
    assert!(script.merge.feeds[&S1].hot.is_empty(), "frontiers skip it");
    script.subscribe(2, ("a", "z"), 500, usize::MAX);
    let (piece, range, _) = script.locate();
    assert_eq!(script.put(piece, &range, &[(1, "a", S1)])[0].after, 499);
}
