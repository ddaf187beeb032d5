//! Regions split, merge and move between hosts while those fail and return. Reported outcomes must be true, and every key must be in one
//! place.

use std::collections::BTreeMap;

use braid_scripts::rng::TestRng;

use super::*;
use crate::tests::cluster::clock;

#[derive(Default)]
struct Counts {
    merges: usize,
    thaws: usize,
    splits: usize,
    moves: usize,
}

/// For each region, the newest of the peers that believe to lead it.
fn leaders(cluster: &Cluster) -> BTreeMap<u64, (u64, PeerHandle, Term)> {
    let mut leaders: BTreeMap<u64, (u64, PeerHandle, Term)> = BTreeMap::new();
    for (host, node) in &cluster.nodes {
        for handle in node.host.handles() {
            let term = handle.term();
            let id = handle.region().id;
            if handle.is_leader(term) && leaders.get(&id).is_none_or(|(_, _, known)| *known < term) {
                leaders.insert(id, (*host, handle, term));
            }
        }
    }
    leaders
}

fn soon(step: impl FnOnce(crate::AdminCallback)) -> Answer {
    let (sender, receiver) = mpsc::channel();
    step(Box::new(move |ended| _ = sender.send(ended)));
    // A leader that cannot commit answers later, or not in this round at all.
    receiver.recv_timeout(STEP_TIMEOUT).unwrap_or(Err(ChangeRejected::Unknown))
}

/// What the leader of a frozen source does, once for each such region: it goes as far as it can.
fn drive(cluster: &Cluster, counts: &mut Counts, give_up: bool) {
    let leaders = leaders(cluster);
    for (id, (_, handle, term)) in &leaders {
        let Some(frozen) = handle.frozen() else { continue };
        if soon(|done| handle.propose_thaw(*term, done)).is_ok() {
            counts.thaws += 1;
            continue;
        }
        let Some((_, into, into_term)) = leaders.get(&frozen.target.0) else { continue };
        if into.region().region_epoch() != frozen.epoch {
            continue;
        }
        let region = handle.region();
        let all = region.peers.iter().all(|peer| {
            cluster.handle(peer.store_id, *id).is_some_and(|replica| replica.frozen_durably() == Some(frozen))
        });
        if all && !give_up {
            let merged = soon(|done| into.propose_merge(*into_term, (*region).clone(), done));
            counts.merges += usize::from(merged.is_ok());
        } else if give_up {
            _ = soon(|done| into.propose_bump(*into_term, frozen.epoch, done));
        }
    }
}

/// Destroys removed peers, as placement would. The newest leader's region determines who is a member. A region that has no leader, and
/// whose range now belongs to others, was absorbed.
fn bury_the_lonely(cluster: &Cluster) {
    let leaders = leaders(cluster);
    for node in cluster.nodes.values() {
        for (id, peer, epoch) in node.host.peers_missing_leader(99) {
            match leaders.get(&id.0) {
                Some((_, handle, _)) if handle.region().peer(peer).is_some() => {}
                Some((_, handle, _)) => _ = node.host.destroy_peer(id, peer, handle.region().region_epoch()),
                None => {
                    let range = node.host.handle(id).map(|handle| handle.region().range());
                    // A region that was split while its leader is away still exists. Peers that have applied the split show it.
                    let split = cluster
                        .nodes
                        .values()
                        .filter_map(|node| node.host.handle(id))
                        .any(|other| other.region().region_epoch().version > epoch.version);
                    let taken = range.filter(|_| !split).is_some_and(|range| {
                        leaders.values().any(|(_, other, _)| {
                            let other = other.region();
                            other.id != id.0
                                && other.range().overlaps(&range)
                                && other.region_epoch().version > epoch.version
                        })
                    });
                    if taken {
                        node.host.destroy_peer(id, peer, RegionEpoch { conf_ver: u64::MAX - 1, ..epoch });
                    }
                }
            }
        }
    }
}

/// How long a round waits for a step that may be impossible at the moment.
const STEP_TIMEOUT: Duration = Duration::from_millis(300);

/// Moves the voters of a region one step closer to `stores`. Returns whether a step was made.
fn step_towards(handle: &PeerHandle, term: Term, stores: &[u64], new_peer: u64) -> bool {
    let region = handle.region();
    let on = |store: &u64| region.peer_on(StoreId(*store));
    let one = |store: u64| vec![StoreId(store)];
    let change = if let Some(store) = stores.iter().find(|store| on(store).is_none()) {
        PeerChange::AddLearner(Peer::learner(new_peer, *store))
    } else if let Some(store) = stores.iter().find(|store| on(store).is_some_and(|peer| peer.learner)) {
        PeerChange::Voters { promote: one(*store), demote: Vec::new() }
    } else if let Some(peer) = region.peers.iter().find(|peer| !stores.contains(&peer.store_id)) {
        if peer.learner {
            PeerChange::Remove(StoreId(peer.store_id))
        } else if peer.id == handle.peer().id {
            let to = region.peers.iter().find(|other| other.id != peer.id && !other.learner);
            if let Some(to) = to {
                handle.transfer_leader(term, PeerId(to.id), Box::new(|_| ()));
            }
            return false;
        } else {
            PeerChange::Voters { promote: Vec::new(), demote: one(peer.store_id) }
        }
    } else {
        return false;
    };
    soon(|done| handle.propose_change(term, region.region_epoch(), change, done)).is_ok()
}

fn key(rng: &mut TestRng, n: usize) -> String {
    format!("{}{n}", (b'a' + rng.below(26) as u8) as char)
}

#[test]
fn every_key_stays_in_one_place_while_regions_split_merge_and_move() {
    let mut total = Counts::default();
    // Threads decide whether a merge ends or is undone. So more seeds run until there have been enough.
    let seeds = [0x9E37_79B9_7F4A_7C15, 0xD1B5_4A32_D192_ED03, 0xA076_1D64_78BD_642F, 0xE703_7ED1_A0B4_28DB];
    for (done, seed) in seeds.into_iter().cycle().take(8).enumerate() {
        if done >= 2 && total.merges >= 2 && total.splits >= 4 {
            break;
        }
        let counts = run(seed);
        total.merges += counts.merges;
        total.thaws += counts.thaws;
        total.splits += counts.splits;
        total.moves += counts.moves;
    }
    let Counts { merges, thaws, splits, moves } = total;
    println!("merges {merges}, thaws {thaws}, splits {splits}, changes of peers {moves}");
    assert!(merges >= 2 && splits >= 4, "merges {merges}, splits {splits}");
}

fn run(seed: u64) -> Counts {
    clock::use_threads();
    let mut cluster = Cluster::new(0);
    cluster.timing.leader_missing = Duration::from_secs(2);
    cluster.keep_entries = 30;
    (1..=4).for_each(|host| cluster.start(host));
    cluster.create(&[region(1, "", "", &[1, 2, 3])]);
    let mut rng = TestRng(seed);
    let mut counts = Counts::default();
    let mut asked: Vec<(String, mpsc::Receiver<ProposalOutcome>)> = Vec::new();
    let mut next_id = 100;
    for round in 0..100 {
        for (_, handle, term) in leaders(&cluster).values() {
            if handle.frozen().is_some() {
                continue;
            }
            for _ in 0..4 {
                let name = key(&mut rng, asked.len());
                if handle.region().range().contains(name.as_bytes()) {
                    let receiver = propose(handle, *term, &name, "v");
                    asked.push((name, receiver));
                }
            }
        }
        let now = leaders(&cluster);
        let regions: Vec<u64> = now.keys().copied().collect();
        let picked = (!regions.is_empty()).then(|| &now[&regions[rng.roll(regions.len())]]);
        if let Some((_, handle, term)) = picked {
            let region = handle.region();
            match rng.below(8) {
                0 | 1 if regions.len() < 6 => {
                    let at = key(&mut rng, 0);
                    next_id += 1 + region.peers.len() as u64;
                    let child_peer_ids = (0..region.peers.len() as u64).map(|n| next_id - 1 - n).collect();
                    let spec = SplitSpec { key: at.into(), child_id: RegionId(next_id), child_peer_ids };
                    let (sender, receiver) = mpsc::channel();
                    handle.propose_split(*term, spec, Box::new(move |outcome| _ = sender.send(outcome)));
                    let split = receiver.recv_timeout(STEP_TIMEOUT) == Ok(ProposalOutcome::Applied);
                    counts.splits += usize::from(split);
                }
                2 => {
                    next_id += 1;
                    let stores: Vec<u64> = (1..=4).filter(|store| *store != 1 + rng.below(4)).collect();
                    counts.moves += usize::from(step_towards(handle, *term, &stores, next_id));
                }
                _ => {
                    let beside = |other: &Region| other.start == region.end || other.end == region.start;
                    let mut others = now.values().map(|(_, other, term)| (other, term, other.region()));
                    let target = others.find(|(.., other)| other.id != region.id && beside(other));
                    if let Some((target_handle, target_term, target)) = target {
                        next_id += 1;
                        let voters = target.peers.iter().filter(|peer| !peer.learner).map(|peer| peer.store_id);
                        let voters: Vec<u64> = voters.collect();
                        // First the target loses its learners, then the source is moved to the same stores.
                        let moved = step_towards(target_handle, *target_term, &voters, next_id)
                            || step_towards(handle, *term, &voters, next_id);
                        counts.moves += usize::from(moved);
                        if !moved && soon(|done| handle.propose_freeze(*term, (*target).clone(), done)).is_ok() {
                            let id = region.id;
                            let all = || {
                                region.peers.iter().all(|peer| {
                                    cluster.handle(peer.store_id, id).is_some_and(|replica| replica.frozen().is_some())
                                })
                            };
                            let deadline = std::time::Instant::now() + STEP_TIMEOUT;
                            while !all() && std::time::Instant::now() < deadline {
                                std::thread::park_timeout(Duration::from_millis(2));
                            }
                        }
                    }
                }
            }
        }
        drive(&cluster, &mut counts, rng.below(4) == 0);
        match rng.below(7) {
            0 => cluster.net.isolate(1 + rng.below(4)),
            1 => cluster.net.cut_from(1 + rng.below(4)),
            2 => {
                let host = 1 + rng.below(4);
                cluster.stop(host);
                cluster.start(host);
            }
            3 => {}
            _ => cluster.net.heal(),
        }
        drive(&cluster, &mut counts, false);
        if round % 4 == 3 {
            cluster.net.heal();
            eventually("some region has a leader", || (!leaders(&cluster).is_empty()).then_some(()));
            std::thread::park_timeout(Duration::from_millis(100));
        }
    }
    cluster.net.heal();
    settle(&cluster, &mut counts);
    for (name, receiver) in asked {
        let outcome = eventually(&format!("an outcome for {name}"), || receiver.try_recv().ok());
        let here = |host: &u64| cluster.nodes[host].host.handle_at(name.as_bytes()).is_some();
        for host in cluster.nodes.keys().filter(|host| here(host)) {
            let there = cluster.get(*host, &name).is_some();
            match outcome {
                ProposalOutcome::Applied => assert!(there, "{name} was applied, host {host} lacks it"),
                ProposalOutcome::Dropped => assert!(!there, "{name} was dropped, host {host} has it"),
                ProposalOutcome::Unknown => {}
            }
        }
    }
    (1..=4).for_each(|host| assert_indexed(&cluster.nodes[&host].host));
    // The data on disk gives the same regions.
    for host in 1..=4 {
        let before: Vec<Region> = regions_of(&cluster, host);
        cluster.stop(host);
        cluster.start(host);
        assert_eq!(regions_of(&cluster, host), before);
    }
    counts
}

fn regions_of(cluster: &Cluster, host: u64) -> Vec<Region> {
    cluster.nodes[&host].host.handles().iter().map(|handle| (*handle.region()).clone()).collect()
}

/// Waits until no region is frozen, the leaders' regions cover all keys, and all replicas agree with them.
fn settle(cluster: &Cluster, counts: &mut Counts) {
    let mut seen = String::new();
    let mut lacks = String::new();
    let settled = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        eventually("all regions come to rest", || {
            drive(cluster, counts, true);
            bury_the_lonely(cluster);
            let leaders = leaders(cluster);
            let here = |host| {
                cluster.nodes[&host]
                    .host
                    .handles()
                    .into_iter()
                    .map(|peer| (peer.region(), peer.frozen(), peer))
                    .collect()
            };
            seen = format!("{:#?}", (1..=4).map(|host| (host, here(host))).collect::<Vec<(u64, Vec<_>)>>());
            let mut regions: Vec<(Region, PeerHandle, Term)> =
                leaders.into_values().map(|(_, handle, term)| ((*handle.region()).clone(), handle, term)).collect();
            regions.sort_by(|a, b| a.0.start.cmp(&b.0.start));
            let mut next = bytes::Bytes::new();
            let last = regions.len().checked_sub(1)?;
            for (at, (region, handle, term)) in regions.iter().enumerate() {
                if handle.frozen().is_some() || region.start != next || (region.end.is_empty() != (at == last)) {
                    lacks = format!("region {} is frozen, or there is a gap before it", region.id);
                    return None;
                }
                let name = format!("{}!end", std::str::from_utf8(&region.start).unwrap());
                let put = propose(handle, *term, &name, "v").recv_timeout(Duration::from_secs(1));
                if put != Ok(ProposalOutcome::Applied) {
                    lacks = format!("a put to region {} in term {term:?} ends as {put:?}", region.id);
                    return None;
                }
                next = region.end.clone();
            }
            let agrees = |host: u64| {
                cluster.nodes[&host].host.handles().into_iter().all(|replica| {
                    regions.iter().any(|(region, leader, _)| {
                        *replica.region() == *region
                            && region.peer_on(StoreId(host)).is_some()
                            && replica.applied_index() == leader.applied_index()
                    })
                })
            };
            let everywhere = regions
                .iter()
                .all(|(region, ..)| region.peers.iter().all(|peer| cluster.handle(peer.store_id, region.id).is_some()));
            // Followers learn a little later what is committed, and the next attempt would propose more.
            let deadline = std::time::Instant::now() + STEP_TIMEOUT;
            while everywhere && std::time::Instant::now() < deadline {
                if (1..=4).all(agrees) {
                    return Some(());
                }
                std::thread::park_timeout(Duration::from_millis(2));
            }
            lacks = "not all replicas agree with the leaders".to_owned();
            None
        })
    }));
    if settled.is_err() {
        panic!("did not settle: {lacks}; {seen}");
    }
}
