//! Random histories of a cluster, checked against a model: regions split, merge and move, stores disappear and come back with their old
//! data, and placement gets new leaders that know nothing. No member of a region is ever destroyed, no store that a region depends on ever
//! counts as unneeded, and in the end everything is known and nothing is left over.

use std::collections::{BTreeMap, BTreeSet};

use braid_scripts::rng::TestRng;

use super::*;

const KEYS: u64 = 12;
const STORES: u64 = 6;
const STEPS: usize = 150;

/// A region as one store knows it, which may be outdated.
#[derive(Clone, Debug)]
struct Replica {
    region: Region,
    absorbed: BTreeSet<u64>,
}

struct Cluster {
    dice: TestRng,
    first: Vec<Region>,
    /// Regions as their majorities know them.
    regions: BTreeMap<u64, Replica>,
    /// Replicas by store and region.
    held: BTreeMap<(u64, u64), Replica>,
    down: BTreeSet<u64>,
    map: RegionMap,
    last_id: u64,
    term: u64,
    now_ms: u64,
}

fn key(at: u64) -> Bytes {
    if at == 0 || at == KEYS { Bytes::new() } else { Bytes::from(format!("{at:03}")) }
}

fn place_of(key: &Bytes, end: bool) -> u64 {
    let text = std::str::from_utf8(key).expect("digits");
    text.parse().unwrap_or(if end { KEYS } else { 0 })
}

impl Cluster {
    fn new(seed: u64) -> Self {
        let mut cluster = Self {
            dice: TestRng::new(seed),
            first: Vec::new(),
            regions: BTreeMap::new(),
            held: BTreeMap::new(),
            down: BTreeSet::new(),
            map: RegionMap::default(),
            last_id: 0,
            term: 5,
            now_ms: 1,
        };
        for part in 0..3 {
            let (id, at) = (cluster.id(), cluster.dice.below(2));
            let peers = (0..3).map(|peer| Peer::voter(cluster.id(), at + peer + 1)).collect();
            let (start, end) = (key(part * KEYS / 3), key((part + 1) * KEYS / 3));
            let region = Region { id, start, end, epoch: Some(RegionEpoch { conf_ver: 1, version: 1 }), peers };
            cluster.first.push(region.clone());
            cluster.settle(Replica { region, absorbed: BTreeSet::new() });
        }
        cluster.lead_anew();
        cluster
    }

    fn id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Gives placement a new leader, which knows only the regions that the cluster started with.
    fn lead_anew(&mut self) {
        self.map = begun_with(self.first.iter().cloned());
        (1..=STORES).for_each(|id| self.map.put_store(StoreId(id), BTreeMap::new(), 1.0));
    }

    /// Sets the state of a region, and tells its members that are up.
    fn settle(&mut self, region: Replica) {
        for peer in region.region.peers.iter().filter(|peer| !self.down.contains(&peer.store_id)) {
            self.held.insert((peer.store_id, region.region.id), region.clone());
        }
        self.regions.insert(region.region.id, region);
    }

    fn up_of(&self, region: &Region) -> Vec<u64> {
        let stores = region.peers.iter().map(|peer| peer.store_id);
        stores.filter(|store| !self.down.contains(store)).collect()
    }

    fn has_quorum(&self, region: &Region) -> bool {
        self.up_of(region).len() * 2 > region.peers.len()
    }

    fn split(&mut self, mut left: Replica) {
        let (from, to) = (place_of(&left.region.start, false), place_of(&left.region.end, true));
        if to - from < 2 {
            return;
        }
        let at = key(from + 1 + self.dice.below(to - from - 1));
        raise(&mut left.region, 0, 1);
        let mut right = Replica { region: left.region.clone(), absorbed: BTreeSet::new() };
        (left.region.end, right.region.start) = (at.clone(), at);
        right.region.id = self.id();
        for peer in &mut right.region.peers {
            self.last_id += 1;
            peer.id = self.last_id;
        }
        self.settle(left);
        self.settle(right);
    }

    /// Merges a region into a neighbour. All members of both must be up, because a merge asks every one of them.
    fn merge(&mut self, source: Replica) {
        let stores = |region: &Region| region.peers.iter().map(|peer| peer.store_id).collect::<BTreeSet<_>>();
        let beside = |one: &Region, other: &Region| !one.end.is_empty() && one.end == other.start;
        let fits = |target: &&Replica| {
            let (source, target) = (&source.region, &target.region);
            (beside(source, target) || beside(target, source)) && stores(source) == stores(target)
        };
        let targets: Vec<Replica> = self.regions.values().filter(fits).cloned().collect();
        let Some(mut target) = self.dice.pick(&targets) else { return };
        if self.up_of(&source.region).len() < source.region.peers.len() {
            return;
        }
        let version = source.region.region_epoch().version.max(target.region.region_epoch().version);
        match beside(&target.region, &source.region) {
            true => target.region.end = source.region.end.clone(),
            false => target.region.start = source.region.start.clone(),
        }
        let by = version + 2 - target.region.region_epoch().version;
        raise(&mut target.region, 0, by);
        target.absorbed.extend(&source.absorbed);
        target.absorbed.insert(source.region.id);
        self.regions.remove(&source.region.id);
        stores(&source.region).into_iter().for_each(|store| _ = self.held.remove(&(store, source.region.id)));
        self.settle(target);
    }

    /// Moves a replica to another store. The old store deletes it, unless that store is down.
    fn move_peer(&mut self, mut region: Replica) {
        let free: Vec<u64> = (1..=STORES)
            .filter(|store| !self.down.contains(store) && region.region.peer_on(StoreId(*store)).is_none())
            .collect();
        let Some(to) = self.dice.pick(&free) else { return };
        let at = self.dice.roll(region.region.peers.len());
        let from = std::mem::replace(&mut region.region.peers[at], Peer::voter(self.id(), to)).store_id;
        raise(&mut region.region, 3, 0);
        if !self.down.contains(&from) {
            self.held.remove(&(from, region.region.id));
        }
        // Placement has ordered this, and learns the result.
        self.map.learn(region.region.clone(), self.now_ms);
        self.settle(region);
    }

    fn toggle(&mut self, store: u64) {
        if self.down.insert(store) {
            return;
        }
        self.down.remove(&store);
        // The leaders of its regions bring it up to date, also about regions that were split off meanwhile.
        let regions: Vec<Replica> = self.regions.values().cloned().collect();
        for region in regions.into_iter().filter(|region| region.region.peer_on(StoreId(store)).is_some()) {
            if self.has_quorum(&region.region) {
                self.settle(region);
            }
        }
    }

    fn step(&mut self) {
        self.now_ms += 1_000;
        let serving: Vec<Replica> =
            self.regions.values().filter(|region| self.has_quorum(&region.region)).cloned().collect();
        let region = self.dice.pick(&serving);
        match (self.dice.below(10), region) {
            (0 | 1, Some(region)) => self.split(region),
            (2..=4, Some(region)) => self.merge(region),
            (5 | 6, Some(region)) => self.move_peer(region),
            (7 | 8, _) => {
                let store = 1 + self.dice.below(STORES);
                self.toggle(store);
            }
            (9, _) if self.dice.below(4) == 0 => self.lead_anew(),
            _ => {}
        }
        for store in (1..=STORES).filter(|store| !self.down.contains(store)).collect::<Vec<_>>() {
            if self.dice.below(2) == 0 {
                self.beat(store);
            }
        }
    }

    /// A store reports the regions that it leads, those without a leader, and what has become of regions that placement asks about. It
    /// destroys replicas that are proven to be gone.
    fn beat(&mut self, store: u64) {
        let held: Vec<Replica> =
            self.held.range((store, 0)..=(store, u64::MAX)).map(|(_, replica)| replica.clone()).collect();
        let mut alone = Vec::new();
        for replica in &held {
            let region = &replica.region;
            let own = region.peer_on(StoreId(store)).expect("a store has a peer of every region that it knows");
            let now = self.regions.get(&region.id).map(|now| &now.region);
            let served = now.filter(|now| now.peer(PeerId(own.id)).is_some() && self.has_quorum(now));
            match served {
                Some(now) if self.up_of(now)[0] == store => {
                    let reported = ReportedRegion {
                        region: now.clone(),
                        leader: PeerId(own.id),
                        term: self.term,
                        ..Default::default()
                    };
                    self.map.on_leader_report(reported, self.now_ms);
                }
                Some(_) => {}
                None => alone.push((region.clone(), own.id)),
            }
        }
        for id in self.map.suspected_merged(self.now_ms) {
            if let Some(target) = held.iter().find(|replica| replica.absorbed.contains(&id.0)) {
                self.map.on_merged(id, target.region.region_id());
            }
        }
        for (region, peer_id) in alone {
            let (region_id, epoch) = (region.id, region.epoch);
            let replica = LeaderlessReplica { region: Some(region), peer_id, ..LeaderlessReplica::default() };
            self.map.on_leaderless_replica(replica, self.now_ms);
            let lonely = StalePeer { region_id, peer_id, epoch, ..StalePeer::default() };
            match self.map.prove_gone(&lonely) {
                Some(_) => self.destroy(store, &lonely),
                None => self.map.suspect_merged(&lonely, self.now_ms),
            }
        }
        self.map.removed_peers_to_send(StoreId(store), self.now_ms).iter().for_each(|gone| self.destroy(store, gone));
    }

    fn destroy(&mut self, store: u64, gone: &StalePeer) {
        let member = self.regions.get(&gone.region_id).and_then(|now| now.region.peer(PeerId(gone.peer_id)));
        assert_eq!(member, None, "a member would be destroyed");
        let held = self.held.get(&(store, gone.region_id));
        if held.is_some_and(|held| held.region.peer(PeerId(gone.peer_id)).is_some()) {
            self.held.remove(&(store, gone.region_id));
        }
    }

    /// Lets every store that is up report, and checks what placement concludes then.
    fn check_whole(&mut self) {
        (1..=STORES)
            .filter(|store| !self.down.contains(store))
            .collect::<Vec<_>>()
            .into_iter()
            .for_each(|id| self.beat(id));
        let served = self.regions.values().all(|region| self.has_quorum(&region.region));
        match self.map.complete_map() {
            Ok(whole) => {
                for store in (1..=STORES).filter(|store| whole.is_store_unused(StoreId(*store))) {
                    let counting = self.regions.values().find(|now| now.region.peer_on(StoreId(store)).is_some());
                    assert!(
                        counting.is_none(),
                        "s{store} counts as unneeded, but a region depends on it: {counting:?}"
                    );
                }
            }
            Err(gaps) => assert!(!served, "every region has a quorum, but something is unknown: {gaps}"),
        }
    }

    /// Brings all stores back, and checks that everything is known and nothing is left over.
    fn end(&mut self) {
        while let Some(store) = self.down.first().copied() {
            self.toggle(store);
        }
        let regions: Vec<Replica> = self.regions.values().cloned().collect();
        regions.into_iter().for_each(|region| self.settle(region));
        for _ in 0..4 {
            self.now_ms += 6_000;
            (1..=STORES).for_each(|store| self.beat(store));
        }
        assert!(self.map.complete_map().is_ok());
        let left: Vec<_> = self
            .held
            .iter()
            .filter(|((store, region), _)| {
                self.regions.get(region).is_none_or(|now| now.region.peer_on(StoreId(*store)).is_none())
            })
            .collect();
        assert!(left.is_empty(), "leftover replicas are not destroyed: {left:?}");
    }
}

fn raise(region: &mut Region, conf_ver: u64, version: u64) {
    let epoch = region.region_epoch();
    region.epoch = Some(RegionEpoch { conf_ver: epoch.conf_ver + conf_ver, version: epoch.version + version });
}

#[test]
fn random_histories_never_remove_needed_peer_or_store() {
    for seed in 1..=400 {
        let history = std::panic::catch_unwind(|| {
            let mut cluster = Cluster::new(seed);
            for _ in 0..STEPS {
                cluster.step();
                if cluster.dice.below(8) == 0 {
                    cluster.check_whole();
                }
            }
            cluster.end();
        });
        assert!(history.is_ok(), "seed {seed}");
    }
}
