//! Plans for random histories of writes, splits, merges and moves, in which stores fall behind at any moment. The judge knows when each
//! copy was made, and looks at no epoch or log.

use braid_proto::key::KeyRange;
use braid_scripts::rng::TestRng;

use super::*;

const STORES: u64 = 7;
/// Keys are single bytes below this.
const KEYS: u8 = 12;
const SEEDS: u64 = 3_000;

/// A wrong rule, which the judge has to notice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mistake {
    /// A chosen copy continues with all its keys.
    Uncut,
    /// A copy is dropped if a newer one has some of its keys.
    OnlyWhole,
    /// Only the peers of a chosen copy may have newer ones.
    DoubtsOnlyPeers,
    /// Replicas that have lost data vote.
    DamagedVote,
    /// Any copy of a region is as good as another.
    AnyLog,
}

/// A cluster. A replica's `revision` is the step at which it last changed.
struct History {
    dice: TestRng,
    /// In key order.
    regions: Vec<Region>,
    stores: Stores,
    /// Stores that no longer hear anything.
    off: BTreeSet<u64>,
    step: u64,
    last_id: u64,
}

impl History {
    fn draw(seed: u64) -> Self {
        let first = region(if seed.is_multiple_of(3) { &[1, 2, 3, 4, 5] } else { &[1, 2, 3] });
        let stores = Stores((1..=STORES).map(|store| (StoreId(store), StoreInventory::new())).collect());
        let (dice, off) = (TestRng::new(seed), BTreeSet::new());
        let mut history = Self { dice, regions: vec![first], stores, off, step: 0, last_id: 100 };
        history.replicate(0);
        for step in 1..history.dice.below(60) {
            history.step = step;
            let (at, store) = (history.dice.roll(history.regions.len()), 1 + history.dice.below(STORES));
            match history.dice.roll(10) {
                0 => _ = history.off.insert(store),
                _ if !history.can_commit(at) => {}
                1..=2 => history.split(at),
                3..=4 => history.merge(at),
                5..=7 => history.move_to(at, store),
                _ => history.replicate(at),
            }
        }
        history
    }

    fn can_commit(&self, at: usize) -> bool {
        let peers = &self.regions[at].peers;
        peers.iter().filter(|peer| !self.off.contains(&peer.store_id)).count() > peers.len() / 2
    }

    fn id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn replicate(&mut self, at: usize) {
        let region = &self.regions[at];
        for store in (1..=STORES).filter(|store| !self.off.contains(store)) {
            if region.peer_on(StoreId(store)).is_some() {
                self.stores.hold(store, region, (self.step / 8, self.step)).revision = self.step as i64;
            } else {
                self.stores.0.entry(StoreId(store)).or_default().remove(&region.region_id());
            }
        }
    }

    fn split(&mut self, at: usize) {
        let key = vec![1 + self.dice.below(u64::from(KEYS) - 1) as u8];
        let left = &mut self.regions[at];
        if !left.range().contains(&key) || left.start == key {
            return;
        }
        left.epoch.get_or_insert_default().version += 1;
        let mut right = Region { start: key.into(), ..left.clone() };
        left.end = right.start.clone();
        right.id = self.id();
        right.peers.iter_mut().for_each(|peer| peer.id = self.id());
        self.regions.insert(at + 1, right);
        self.replicate(at);
        self.replicate(at + 1);
    }

    /// Either neighbour absorbs the other, if they are on the same stores and all of those take part.
    fn merge(&mut self, at: usize) {
        let Some([left, right]) = self.regions.get(at..at + 2) else { return };
        let is_shared =
            |peer: &Peer| right.peer_on(StoreId(peer.store_id)).is_some() && !self.off.contains(&peer.store_id);
        if !left.peers.iter().all(is_shared) {
            return;
        }
        let (target, source) = if self.dice.one_in(2) { (left, right) } else { (right, left) };
        let mut whole = Region { start: left.start.clone(), end: right.end.clone(), ..target.clone() };
        whole.epoch.get_or_insert_default().version = left.region_epoch().version.max(right.region_epoch().version) + 1;
        let ended = Region { peers: Vec::new(), ..source.clone() };
        (self.regions[at], self.regions[at + 1]) = (whole, ended);
        self.replicate(at);
        self.replicate(at + 1);
        self.regions.remove(at + 1);
    }

    fn move_to(&mut self, at: usize, store: u64) {
        let id = self.id();
        let region = &mut self.regions[at];
        if region.peer_on(StoreId(store)).is_none() && !self.off.contains(&store) {
            let from = self.dice.roll(region.peers.len());
            region.peers[from] = Peer::voter(id, store);
            region.epoch.get_or_insert_default().conf_ver += 1;
            self.replicate(at);
        }
    }

    /// The worst day: returns the stores that are up, some of them fenced, and the silent ones.
    fn disaster(&mut self) -> (Stores, Vec<u64>) {
        let (mut up, mut silent) = (self.stores.clone(), Vec::new());
        up.0.retain(|store, held| {
            let fate = self.dice.roll(16);
            held.values_mut().for_each(|held| held.is_fenced = fate > 13);
            silent.extend((fate == 0).then_some(store.0));
            fate > 6
        });
        (up, silent)
    }

    /// Has the stores report in any order.
    fn report(&mut self, up: &Stores, mistake: Option<Mistake>) -> InventoryCollector {
        let (mut taker, now) = (InventoryCollector::default(), Instant::now());
        taker.request(now);
        let mut stores: Vec<_> = up.0.iter().collect();
        while !stores.is_empty() {
            let (store, held) = stores.swap_remove(self.dice.roll(stores.len()));
            let seen = |held: HeldReplica| match mistake {
                Some(Mistake::DamagedVote) => HeldReplica { is_fenced: false, ..held },
                Some(Mistake::AnyLog) => HeldReplica { term: 0, last_index: 0, ..held },
                _ => held,
            };
            let inventory =
                Some(CensusPart { replicas: held.values().cloned().map(seen).collect(), ..Default::default() });
            taker.on_heartbeat(*store, 1, Some(Holdings { census: inventory, ..Holdings::default() }), now);
        }
        taker
    }
}

fn range(held: &HeldReplica) -> KeyRange {
    held.region.as_ref().expect("it has one").range()
}

/// When the newest copy of `key` on a store was made.
fn age(all: &StoreInventory, key: u8) -> Option<i64> {
    all.values().filter(|held| range(held).contains(&[key])).map(|held| held.revision).max()
}

fn can_elect(up: &Stores, region: &Region) -> bool {
    let votes = |peer: &&Peer| {
        let held = up.0.get(&StoreId(peer.store_id)).and_then(|all| all.get(&region.region_id()));
        held.is_some_and(|held| held.peer_id == peer.id && !held.is_fenced)
    };
    region.peers.iter().filter(votes).count() > region.peers.len() / 2
}

/// Returns how many copies the plan cuts if it can be carried out, or what is wrong with it.
fn judge(seed: u64, mistake: Option<Mistake>) -> Result<usize, &'static str> {
    let mut history = History::draw(seed);
    let (up, silent) = history.disaster();
    let taker = history.report(&up, mistake);
    let mut plan = RecoveryPlan::new(&taker.of(up.0.keys().copied()), &silent.iter().copied().map(StoreId).collect());
    match mistake {
        Some(Mistake::Uncut) => plan.choices.iter_mut().for_each(|choice| choice.keys = vec![range(choice.from.held)]),
        Some(Mistake::OnlyWhole) => plan.choices.retain(|choice| choice.is_whole),
        Some(Mistake::DoubtsOnlyPeers) => {
            plan.doubtful
                .retain(|store| plan.choices.iter().any(|choice| choice.from.region.peer_on(*store).is_some()));
        }
        _ => {}
    }
    let demand = |holds: bool, what: &'static str| if holds { Ok(()) } else { Err(what) };
    let living: Vec<&Region> = history.regions.iter().filter(|region| can_elect(&up, region)).collect();
    let mut ids: BTreeSet<u64> = living.iter().map(|region| region.id).collect();
    for choice in &plan.choices {
        demand(!choice.is_whole || ids.insert(choice.from.region.id), "two regions have one id")?;
    }
    // Only a member of a living region that has missed a split is a reason to wait.
    let lags = |store: &StoreId| history.off.contains(&store.0);
    demand(!silent.is_empty() || plan.unsettled.iter().all(lags), "it waits for nothing")?;
    let is_final = silent.is_empty() && plan.unsettled.is_empty();
    for key in 0..KEYS {
        let has_key = |keys: &KeyRange| keys.contains(&[key]);
        let chosen: Vec<_> = plan.choices.iter().filter(|choice| choice.keys.iter().any(has_key)).collect();
        let lives = living.iter().any(|region| has_key(&region.range()));
        let newest = up.0.values().filter_map(|all| age(all, key)).max();
        demand(!lives || chosen.is_empty(), "a living majority is touched")?;
        demand(chosen.len() <= 1, "a key is covered twice")?;
        demand(plan.gaps.iter().any(has_key) == newest.is_none(), "the gaps are wrong")?;
        demand(!is_final || lives || newest.is_none() || !chosen.is_empty(), "a key is left out")?;
        let Some(choice) = chosen.first() else { continue };
        demand(Some(choice.from.held.revision) == newest, "a newer copy is up")?;
        let mut newer = silent.iter().copied().map(StoreId).filter(|store| age(&history.stores.0[store], key) > newest);
        demand(newer.all(|store| plan.doubtful.contains(&store)), "a silent store is not named")?;
    }
    Ok(plan.choices.iter().filter(|choice| is_final && !choice.is_whole).count())
}

#[test]
fn every_key_continues_once_from_its_newest_copy_and_majorities_are_left_alone() {
    let cut: usize = (0..SEEDS).map(|seed| judge(seed, None).unwrap_or_else(|why| panic!("seed {seed}: {why}"))).sum();
    assert!(cut > 20, "only {cut} old copies were cut");
}

#[test]
fn the_judge_notices_each_wrong_rule() {
    for (mistake, verdict) in [
        (Mistake::Uncut, "a living majority is touched"),
        (Mistake::Uncut, "a key is covered twice"),
        (Mistake::OnlyWhole, "a key is left out"),
        (Mistake::DoubtsOnlyPeers, "a silent store is not named"),
        (Mistake::DamagedVote, "a key is left out"),
        (Mistake::AnyLog, "a newer copy is up"),
    ] {
        assert!((0..SEEDS).any(|seed| judge(seed, Some(mistake)) == Err(verdict)), "{mistake:?}: {verdict}");
    }
}
