//! Runs whole clusters by seed, and with the faults that once revealed bugs.

use std::time::Duration;

use braid_simulation::faults::Away;
use braid_simulation::planted::{Bug, found};
use braid_simulation::situations::{long_outage, restarts};
use braid_simulation::{Setup, apart, run};

/// Seeds that every run of the tests goes through.
const SEEDS: u64 = 60;
/// Seeds within which a planted bug is found. Most take one or two.
const SEEDS_FOR_A_BUG: u64 = 60;

#[test]
fn no_seed_finds_anything() {
    let seeds: Vec<u64> = (1..=SEEDS).collect();
    apart::each(&seeds, |seed| {
        let report = run(Setup::of(seed));
        assert!(report.is_well(), "{report}");
    });
}

/// The setup of `seed` without the choices that were added after it had found something.
fn as_recorded(seed: u64) -> Setup {
    Setup { bare: false, file_crashes: false, range_compares: false, ambush: None, ..Setup::of(seed) }
}

/// A put and a delete of one key lose their answers, and no client reads the key in between. In the second seed, a watch sees the delete.
#[test]
fn a_key_that_came_and_went_unseen_is_no_fault() {
    apart::each(&[5_200_077, 5_200_392], |seed| {
        let report = run(as_recorded(seed));
        assert!(report.is_well(), "{report}");
    });
}

/// A store without replicas starts with an empty folder, gets replicas there, and returns to its first folder.
#[test]
fn two_folders_never_have_the_same_store_id() {
    apart::each(&[3_425_548_293], |seed| {
        let report = run(as_recorded(seed));
        assert!(report.is_well(), "{report}");
    });
}

/// A store is down while its replica is removed and the region is merged into another one. Then that region gets a replica there.
#[test]
fn a_forgotten_replica_makes_way_for_a_new_one() {
    apart::each(&[8_000_979, 8_003_410], |seed| {
        let report = run(Setup { ambush: None, ..Setup::of(seed) });
        assert!(report.is_well(), "{report}");
    });
}

/// A coordinator has died with locks, and the leadership of their primary's region is moved every few seconds.
#[test]
fn transfers_keep_no_keys_locked() {
    apart::each(&[8_471_535], |seed| {
        let report = run(Setup::of(seed));
        assert!(report.is_well(), "{report}");
    });
}

/// A leader is cut off with writes in its log, and its replica is removed before it learns their outcome.
#[test]
fn a_removed_leader_counts_its_holes() {
    apart::each(&[8_480_292], |seed| {
        let report = run(Setup::of(seed));
        assert!(report.is_well(), "{report}");
    });
}

/// Regions are split and merged while a store of theirs is down. Each attempt would keep requests waiting until it is cancelled.
#[test]
fn no_region_is_frozen_while_one_of_its_stores_is_silent() {
    apart::each(&[8_343_544, 8_348_747], |seed| {
        let report = run(Setup::of(seed));
        assert!(report.is_well(), "{report}");
    });
}

/// A process dies while its placement member syncs a file. Its store is about to be opened in the same turn.
#[test]
fn a_process_that_has_ended_opens_no_disk() {
    apart::each(&[8_372_651], |seed| {
        let report = run(Setup::of(seed));
        assert!(report.is_well(), "{report}");
    });
}

/// A calm cluster by `seed`, in which each of these servers (number, from, to in milliseconds) is without its folder.
fn without_folders(seed: u64, away: &[(u64, u64, u64)]) -> Setup {
    let millis = Duration::from_millis;
    let away = away.iter().map(|(server, from, to)| Away { server: *server, from: millis(*from), to: millis(*to) });
    Setup { servers: 3, faults: None, orders: None, lost_folders: false, away: away.collect(), ..Setup::of(seed) }
}

#[test]
fn three_folders_that_are_lost_one_after_the_other_begin_no_second_group() {
    let setups: Vec<(u64, u64)> = (1..=2).flat_map(|seed| [300, 900, 2_000].map(|pause| (seed, pause))).collect();
    apart::each(&setups, |(seed, pause)| {
        let away = [1, 2, 3].map(|server| (server, server * pause, 7_000 + server * 300));
        // The first two servers look for the group again when no server has it any more.
        let restarts = [1, 2].map(|server| (Duration::from_millis(3 * pause + 100), server)).to_vec();
        let report = run(Setup { restarts, ..without_folders(seed, &away) });
        assert!(report.is_well(), "{report}");
    });
}

#[test]
fn an_old_folder_that_is_back_in_time_keeps_its_vote() {
    let setups: Vec<(u64, u64)> = (1..=2).flat_map(|seed| (1..=6).map(move |time| (seed, time * 500))).collect();
    apart::each(&setups, |(seed, time)| {
        let report = run(without_folders(seed, &[(1, 300, 300 + time), (2, 300 + time, 300 + 2 * time)]));
        assert!(report.is_well(), "{report}");
    });
}

/// All work in progress is finished or handed over: every revision belongs to a transaction, or a server counts it as skipped.
#[test]
fn servers_that_are_stopped_one_after_the_other_lose_nothing_and_leave_no_hole() {
    apart::each(&[1, 2, 3, 4], |seed| {
        let report = run(restarts(Setup::of(seed)));
        assert!(report.faults > 0 && report.is_well(), "{report}");
    });
}

/// Placement has its majority, and so have some of the regions.
#[test]
fn two_of_five_servers_that_are_away_hold_up_only_who_needs_them() {
    let seeds: Vec<u64> = (1..=6).collect();
    apart::each(&seeds, |seed| {
        let report = run(long_outage(Setup { clients: 4, ..Setup::of(seed) }));
        assert!(report.is_well(), "{report}");
    });
}

#[test]
fn equal_seeds_have_equal_traces() {
    let traces = apart::results(&[6, 11, 6, 11], |seed| {
        let report = run(Setup::of(*seed));
        format!("{} {:?}", report.trace, report.lasted)
    });
    assert_eq!(traces[..2], traces[2..]);
    assert_ne!(traces[0], traces[1]);
}

#[test]
fn planted_bugs_are_found_in_clusters_that_are_well_without_them() {
    apart::each(&Bug::ALL, |bug| {
        let is_found = |seed: &u64| found(&run(Setup::with(bug, *seed))).contains(bug.symptom());
        let seed = (1..=SEEDS_FOR_A_BUG).find(is_found);
        let seed = seed.unwrap_or_else(|| panic!("{SEEDS_FOR_A_BUG} seeds show no {:?} of {bug:?}", bug.symptom()));
        let report = run(Setup { bug: None, ..Setup::with(bug, seed) });
        assert!(report.is_well(), "{report}");
    });
}
