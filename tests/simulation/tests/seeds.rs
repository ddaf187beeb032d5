//! Runs whole clusters by seed, and with the faults that once revealed bugs.

use std::time::Duration;

use braid_judges::seeds;
use braid_simulation::faults::{FaultScenario, MissingDataDir, PartialFailure, SimFaultKind};
use braid_simulation::log_coverage::LogCoverage;
use braid_simulation::presets::{
    contended_keys, crashed_founders, long_outage, long_work, moved_server, moving_pods, no_data_dirs,
    partitioned_follower, restarts, reused_ids, saturated, scale_in, slow_move, small_disks, with_fault_scenario,
    with_partial_failure,
};
use braid_simulation::server::FREE_BYTES_MIN;
use braid_simulation::{SimSetup, run, subprocess};

#[test]
fn no_seed_finds_anything() {
    let seeds: Vec<u64> = (1..=seeds::count(8, 60)).collect();
    subprocess::each(&seeds, |seed| {
        let report = run(SimSetup::of(seed));
        assert!(report.is_ok(), "{report}");
    });
}

#[test]
fn last_agents_commit_ranges_and_retry_after_conflicts_and_aborts() {
    const PATHS: [&str; 3] = [
        "committed a transaction with ranges at its last agent",
        "retrying a transaction whose lock had a conflict",
        "retrying a transaction that its last agent has aborted",
    ];
    let reached = subprocess::results(&[1, 2, 3, 4], |seed| {
        let seen = LogCoverage::listen();
        let report = run(contended_keys(SimSetup::of(*seed)));
        assert!(report.is_ok(), "{report}");
        PATHS.into_iter().filter(|path| seen.has(path)).collect::<Vec<_>>().join("; ")
    });
    for path in PATHS {
        assert!(reached.iter().any(|paths| paths.contains(path)), "no seed has logged {path:?}");
    }
}

/// A calm cluster by `seed`, in which each of these servers (number, from, to in milliseconds) is without its directory.
fn without_data_dirs(seed: u64, away: &[(u64, u64, u64)]) -> SimSetup {
    let millis = Duration::from_millis;
    let away =
        away.iter().map(|(server, from, to)| MissingDataDir { server: *server, from: millis(*from), to: millis(*to) });
    SimSetup { servers: 3, faults: None, orders: None, lost_folders: false, away: away.collect(), ..SimSetup::of(seed) }
}

#[test]
fn three_folders_that_are_lost_one_after_the_other_begin_no_second_group() {
    let setups: Vec<(u64, u64)> = (1..=2).flat_map(|seed| [300, 900, 2_000].map(|pause| (seed, pause))).collect();
    subprocess::each(&setups, |(seed, pause)| {
        let away = [1, 2, 3].map(|server| (server, server * pause, 7_000 + server * 300));
        // The first two servers look for the group again when no server has it any more.
        let restarts = [1, 2].map(|server| (Duration::from_millis(3 * pause + 100), server)).to_vec();
        let report = run(SimSetup { restarts, ..without_data_dirs(seed, &away) });
        assert!(report.is_ok(), "{report}");
    });
}

#[test]
fn empty_folders_that_know_only_the_id_of_their_cluster_begin_no_second_group() {
    subprocess::each(&[1, 2], |seed| {
        let report = run(no_data_dirs(SimSetup::of(seed)));
        assert!(report.faults == 3 && report.is_ok(), "{report}");
    });
}

#[test]
fn copies_of_a_folder_are_refused_before_and_after_its_server_has_moved() {
    subprocess::each(&[1, 2], |seed| {
        let seen = LogCoverage::listen();
        let report = run(moved_server(SimSetup::of(seed)));
        assert!(report.is_ok(), "{report}");
        assert!(seen.has("a copy of a folder is refused"));
        assert!(seen.has("the folder that a moved server has left behind is refused"));
    });
}

#[test]
fn servers_that_crash_during_their_first_start_begin_one_cluster() {
    let seeds: Vec<u64> = (1..=seeds::count(4, 30)).collect();
    let crashes = subprocess::results(&seeds, |seed| {
        let report = run(crashed_founders(SimSetup::of(*seed)));
        assert!(report.is_ok(), "{report}");
        report.faults.to_string()
    });
    assert!(crashes.iter().any(|count| count != "0"));
}

#[test]
fn processes_of_every_role_come_back_with_their_ids_or_get_new_ones() {
    subprocess::each(&[(1, SimFaultKind::Folder), (2, SimFaultKind::Sync), (3, SimFaultKind::Stop)], |(seed, kind)| {
        let roles = SimSetup { separate: true, bare: true, requests: 15, ..crashed_founders(SimSetup::of(seed)) };
        let report = run(SimSetup { faults: Some(Duration::from_millis(400)), only: Some(kind), ..roles });
        assert!(report.faults > 0 && report.is_ok(), "{report}");
    });
}

#[test]
fn an_old_folder_that_is_back_in_time_keeps_its_vote() {
    let setups: Vec<(u64, u64)> = (1..=2).flat_map(|seed| (1..=6).map(move |time| (seed, time * 500))).collect();
    subprocess::each(&setups, |(seed, time)| {
        let report = run(without_data_dirs(seed, &[(1, 300, 300 + time), (2, 300 + time, 300 + 2 * time)]));
        assert!(report.is_ok(), "{report}");
    });
}

/// All work in progress is finished or handed over: every revision belongs to a transaction, or a server counts it as skipped.
#[test]
fn servers_that_are_stopped_one_after_the_other_lose_nothing_and_leave_no_hole() {
    subprocess::each(&[1, 2, 3, 4], |seed| {
        let report = run(restarts(SimSetup::of(seed)));
        assert!(report.faults > 0 && report.is_ok(), "{report}");
    });
}

/// Placement has its majority, and so have some of the regions.
#[test]
fn two_of_five_servers_that_are_away_hold_up_only_who_needs_them() {
    let seeds: Vec<u64> = (1..=6).collect();
    subprocess::each(&seeds, |seed| {
        let report = run(long_outage(SimSetup { clients: 4, ..SimSetup::of(seed) }));
        assert!(report.is_ok(), "{report}");
    });
}

#[test]
fn partial_failure_blocks_no_request() {
    let seeds = 1..=seeds::count(1, 5);
    let setups: Vec<_> = seeds.flat_map(|seed| PartialFailure::ALL.map(|handicap| (seed, handicap))).collect();
    subprocess::each(&setups, |(seed, handicap)| {
        let seen = LogCoverage::listen();
        let report = run(SimSetup { orders: None, ..with_partial_failure(handicap, SimSetup::of(seed)) });
        assert!(report.is_ok(), "{report}");
        let reaction = match handicap {
            PartialFailure::BrokenLink => "relaying requests through a placement member",
            PartialFailure::HangingDisk => "this store cannot finish requests; transferring leadership where possible",
            PartialFailure::StuckRows | PartialFailure::NoPlacement | PartialFailure::NoNewConnections => {
                "transferred by a leader that cannot finish requests"
            }
            PartialFailure::NoStores | PartialFailure::Frozen => {
                "store is unresponsive; routing requests to other stores"
            }
        };
        assert!(seen.has(reaction), "{handicap:?} with seed {seed} never came to: {reaction}");
    });
}

#[test]
fn cluster_recovers_from_every_fault_scenario() {
    let seeds = 1..=seeds::count(1, 6);
    let setups: Vec<_> = seeds.flat_map(|seed| FaultScenario::ALL.map(|scenario| (seed, scenario))).collect();
    subprocess::each(&setups, |(seed, scenario)| {
        let seen = LogCoverage::listen();
        let report = run(with_fault_scenario(scenario, SimSetup::of(seed)));
        assert!((report.faults == 0) == (scenario == FaultScenario::Handover) && report.is_ok(), "{report}");
        let situation = match scenario {
            FaultScenario::LateWrite => "a put has failed at a broken link",
            FaultScenario::LateRevocation => "a lease was revoked and granted again while a request was on its way",
            FaultScenario::FailingStore => "`health` has answered after half a minute of failing calls",
            _ => return,
        };
        assert!(seen.has(situation), "{scenario:?} with seed {seed} never came to: {situation}");
    });
}

#[test]
fn a_move_that_takes_minutes_copies_once_although_the_placement_leader_changes() {
    let seeds: Vec<u64> = (1..=seeds::count(1, 6)).collect();
    subprocess::each(&seeds, |seed| {
        let seen = LogCoverage::listen();
        let report = run(slow_move(SimSetup::of(seed)));
        assert!(report.is_ok(), "{report}");
        assert!(seen.has("operator ended"));
    });
}

#[test]
fn follower_catches_up_within_seconds_after_a_partition() {
    let seeds: Vec<u64> = (0..seeds::count(1, 6)).collect();
    subprocess::each(&seeds, |seed| {
        let report = run(partitioned_follower(SimSetup::of(seeds::first() + seed)));
        assert!(report.faults > 0 && report.is_ok(), "{report}");
    });
}

#[test]
fn scale_in_never_depends_on_a_removed_server() {
    let seeds: Vec<u64> = (0..seeds::count(2, 12)).collect();
    subprocess::each(&seeds, |seed| {
        let report = run(scale_in(SimSetup::of(seeds::first() + seed)));
        assert!(report.faults > 0 && report.is_ok(), "{report}");
    });
}

pub fn is_found_without_its_rule(scenario: FaultScenario) {
    let (rule, symptom) = match scenario {
        FaultScenario::FailedNode => ("P1", "out of reach"),
        FaultScenario::ReusedAddress => ("P2", "out of reach"),
        FaultScenario::SlowDns | FaultScenario::DeadDns => ("P3", "out of reach"),
        FaultScenario::LateWrite => ("P4", "late write"),
        FaultScenario::LateRevocation => ("L5", "living lease"),
        FaultScenario::FailingStore => ("V4", "missed outage"),
        FaultScenario::Handover => ("K3", "false advice"),
        _ => unreachable!("it is not among those that test a rule"),
    };
    // As for every broken rule, leaders must not gather: a breach then shows only by chance.
    let setup = |seed| SimSetup { cpu: None, ..with_fault_scenario(scenario, SimSetup::of(seed)) };
    // A breach of K3 shows only if a question falls between two reports, and every change of the servers shifts those.
    let seeds = if rule == "K3" { 1..=6 } else { 1..=1 };
    let mut reports = seeds.map(|seed| run(SimSetup { broken: Some(rule), ..setup(seed) }));
    let report = reports.find(|report| report.findings().contains(symptom));
    let report = report.unwrap_or_else(|| panic!("{scenario:?} without {rule} shows no {symptom:?}"));
    assert_eq!(report.faults == 0, scenario == FaultScenario::Handover);
    let control = run(setup(report.setup.seed));
    assert!(control.is_ok(), "{scenario:?} with {rule}: {control}");
}

#[test]
fn wrong_health_reports_are_detected() {
    subprocess::each(&[FaultScenario::FailingStore, FaultScenario::Handover], is_found_without_its_rule);
}

#[test]
fn machines_vanish_and_ids_are_used_again_at_any_moment() {
    let seeds = 1..=seeds::count(1, 5);
    let setups: Vec<_> = seeds.flat_map(|seed| [moving_pods, reused_ids].map(|situation| (seed, situation))).collect();
    subprocess::each(&setups, |(seed, situation)| {
        let report = run(SimSetup { pods: true, ..situation(SimSetup::of(seed)) });
        assert!(report.faults > 0 && report.is_ok(), "{report}");
    });
}

#[test]
fn deletes_and_revocations_that_take_seconds_end_and_confuse_nobody() {
    let seeds: Vec<u64> = (1..=seeds::count(3, 8)).collect();
    let logged = subprocess::results(&seeds, |seed| {
        let seen = LogCoverage::listen();
        let report = run(long_work(SimSetup::of(*seed)));
        assert!(report.is_ok(), "{report}");
        seen.texts().into_keys().collect()
    });
    for text in ["a delete has taken seconds", "a revocation has taken seconds"] {
        assert!(logged.concat().contains(text), "no seed came to: {text}");
    }
}

#[test]
fn disks_of_different_sizes_fill_up_and_there_is_a_way_out() {
    let seeds: Vec<u64> = (1..=seeds::count(3, 12)).collect();
    subprocess::each(&seeds, |seed| {
        let report = run(small_disks(SimSetup::of(seed)));
        assert!(report.is_ok(), "{report}");
    });
}

#[test]
fn a_drain_names_the_store_that_was_full_and_ends_when_that_has_room() {
    subprocess::each(&[1], |seed| {
        let seen = LogCoverage::listen();
        let disks = [13, 12, 14, 14].map(|eighths| FREE_BYTES_MIN / 8 * eighths).to_vec();
        let report = run(SimSetup { servers: 4, disks, faults: None, ..small_disks(SimSetup::of(seed)) });
        assert!(report.is_ok(), "{report}");
        assert!(seen.has("a drain waits for a store that was full"));
    });
}

#[test]
fn leaders_gather_while_there_is_cpu_to_spare_and_spread_when_there_is_none() {
    let seeds: Vec<u64> = (1..=seeds::count(2, 8)).collect();
    let logged = subprocess::results(&seeds, |seed| {
        let seen = LogCoverage::listen();
        let report = run(saturated(SimSetup::of(*seed)));
        assert!(report.is_ok(), "{report}");
        seen.texts().into_keys().collect()
    });
    for text in [
        "all leaders have gathered on one store",
        "leaders that had gathered are balanced again",
        "the load of a strained store is spread",
    ] {
        assert!(logged.concat().contains(text), "no seed came to: {text}");
    }
}

#[test]
fn equal_seeds_have_equal_traces() {
    let traces = subprocess::results(&[6, 11, 6, 11], |seed| {
        let report = run(SimSetup::of(*seed));
        format!("{} {:?}", report.trace, report.lasted)
    });
    assert_eq!(traces[..2], traces[2..]);
    assert_ne!(traces[0], traces[1]);
}
