use super::table::markdown;
use super::*;
use crate::cluster::System;
use crate::histogram::LatencySummary;
use crate::report::WatchResults;
use crate::watch::{WatchLoadShape, WatchScenario};

fn report(operations_per_second: f64, p50_us: f64) -> RunReport {
    RunReport {
        workload: "put".into(),
        clients: 64,
        connections: 8,
        keys: 10,
        value_bytes: 1,
        seconds: 1.0,
        operations: operations_per_second as u64,
        operations_per_second,
        latency: LatencySummary { p50_us, p99_us: 2.0 * p50_us, ..LatencySummary::default() },
        client_cpu_us_per_operation: 10.0,
        server_cpu_us_per_operation: Some(100.0),
        ..RunReport::default()
    }
}

fn outcome(rounds: Vec<[RunReport; 2]>) -> CompareReport {
    let footprint = ClusterFootprint { resident_bytes: 3 << 20, disk_bytes: 9 << 20, written_bytes: 6 << 20 };
    let side = |name: &str| ComparedSystem {
        name: name.into(),
        version: "1".into(),
        load_puts_per_second: 1.0,
        loaded: footprint,
        end: footprint,
        restarted: None,
    };
    let rows = if rounds.is_empty() { Vec::new() } else { vec![summarize("put:64".parse().unwrap(), rounds)] };
    CompareReport {
        cpus: 2,
        members: 3,
        keys: 10,
        value_bytes: 1,
        sides: [side("braid"), side("etcd")],
        same: false,
        braid_stores: None,
        bursts: false,
        rows,
    }
}

fn options(rows: &[&str]) -> CompareOptions {
    let binary = |system| Binary { system, path: "/bin/true".into() };
    CompareOptions {
        names: ["braid".into(), "etcd".into()],
        binaries: [binary(System::Braid), binary(System::Etcd)],
        setups: [ClusterSetup::default(), ClusterSetup::default()],
        rows: rows.iter().map(|row| row.parse().unwrap()).collect(),
        bursts: false,
        rounds: 2,
        duration: None,
        warmup: Duration::ZERO,
        settle: None,
        keys: KeySpace { prefix: "bench/".into(), count: 1_000, value_bytes: 64 },
        connections: 8,
        threads: None,
        seed: 1,
        shape: ShapeChange::default(),
    }
}

#[test]
fn a_row_with_few_connections_is_measured_equally_often_at_each_member() {
    let options = options(&["get:1", "put:2", "put:3", "restart:3"]);
    let rounds: Vec<_> = options.rows.iter().map(|&row| options.rounds(row)).collect();
    assert_eq!(rounds, [3, 3, 2, 2]);
    let one = CompareOptions { connections: 1, rounds: 4, ..options };
    assert_eq!(one.rounds(one.rows[2]), 6);
}

#[test]
fn writes_are_measured_for_longer_unless_there_is_a_duration() {
    let options = options(&["get:64", "put:64"]);
    assert_eq!([0, 1].map(|row| options.duration(options.rows[row])), [READING, WRITING]);
    let short = CompareOptions { duration: Some(Duration::from_secs(1)), ..options };
    assert_eq!([0, 1].map(|row| short.duration(short.rows[row])), [Duration::from_secs(1); 2]);
}

#[test]
fn both_sides_have_the_same_client() {
    let mut options = options(&["put:64", "range-10:64", "put-idle-watchers:64"]);
    let light = |options: &CompareOptions| options.rows.iter().map(|&row| options.is_light(row)).collect::<Vec<_>>();
    assert_eq!(light(&options), [true, false, true]);
    options.setups[0].secure = true;
    assert_eq!(light(&options), [false; 3]);
}

#[test]
fn medians_are_in_the_middle() {
    assert_eq!(median(vec![3.0, 1.0, 2.0]), 2.0);
    assert_eq!(median(vec![4.0, 1.0, 2.0, 3.0]), 2.5);
    assert!(median(Vec::new()).is_nan());
}

#[test]
fn the_ratio_is_that_of_the_rounds_not_of_the_medians() {
    let rounds = [(10.0, 5.0), (30.0, 10.0), (20.0, 20.0)].map(|(a, b)| [report(a, 1.0), report(b, 2.0)]);
    let row = summarize("put:64".parse().unwrap(), rounds.to_vec());
    assert_eq!(row.ratio, Ratio { median: 2.0, min: 1.0, max: 3.0 });
    assert_eq!(row.times_less_server_cpu, Ratio { median: 1.0, min: 1.0, max: 1.0 });
    assert_eq!(row.medians[0].operations_per_second, 20.0);
    assert_eq!(row.medians[1].p99_us, 4.0);
}

#[test]
fn the_table_shows_both_sides_and_hides_no_failure() {
    let mut bad = report(5_000.0, 2_000.0);
    bad.errors.insert("Unavailable: gone".into(), 3);
    bad.unfinished = 2;
    let outcome = outcome(vec![[report(10_000.0, 1_000.0), bad]]);
    assert_eq!(outcome.failed(), 5);
    let text = markdown(&outcome);
    for want in [
        "| put:64 | 1.00 (1.00..1.00) | 100.0 / 100.0 | 10000 / 5000 | 2.00 (2.00..2.00) | 1.00 / 2.00 | 2.00 / 4.00 | 10.0 / 10.0 |",
        "| disk at the end | 2 MiB | 2 MiB | 1.00 | – |",
        "put:64 on etcd: 3 operations failed: Unavailable: gone",
        "put:64 on etcd: 2 clients never got an answer",
    ] {
        assert!(text.contains(want), "{want:?} is missing in\n{text}");
    }
}

#[test]
fn the_table_has_ranges_of_throughput_latency_and_cpu() {
    let rounds = [(10.0, 3e3), (30.0, 1e3), (20.0, 2e3)].map(|(rate, p50)| [report(1.0, 1.0), report(rate, p50)]);
    let text = markdown(&outcome(rounds.to_vec()));
    let want = "| put:64 | etcd | 20 (10..30) | 2.00 (1.00..3.00) | 4.00 (2.00..6.00) | 100.0 (100.0..100.0) | – |";
    assert!(text.contains(want), "{text}");
}

#[test]
fn the_table_has_the_latency_of_each_operation_in_a_mix() {
    let mix = |p50_us: f64| {
        let latency = report(1.0, p50_us).latency;
        RunReport { kinds: ["create", "stat", "unlink"].map(|kind| (kind, latency)).into(), ..report(1.0, p50_us) }
    };
    let text = markdown(&outcome(vec![[mix(1e3), mix(3e3)]]));
    assert!(text.contains("| unlink | 1.00 / 3.00 | 2.00 / 6.00 |"), "{text}");
}

#[test]
fn rows_at_a_rate_are_compared_by_latency() {
    let row = summarize("watch-latency:300".parse().unwrap(), vec![[report(300.0, 1_000.0), report(300.0, 3_000.0)]]);
    assert_eq!((row.yardstick, row.ratio.median), (RatioMetric::Latency, 3.0));
    let text = markdown(&CompareReport { rows: vec![row], ..outcome(Vec::new()) });
    assert!(text.contains("| 3.00 (3.00..3.00) p50 |"), "{text}");
}

#[test]
fn a_footprint_is_the_first_sides_over_the_seconds() {
    let mut outcome = outcome(Vec::new());
    outcome.sides[0].end.written_bytes /= 3;
    let text = markdown(&outcome);
    for want in ["| memory at the end | 1 MiB | 1 MiB | 1.00 | – |", "| disk at the end | 1 MiB | 2 MiB | 0.33 | – |"]
    {
        assert!(text.contains(want), "{want:?} is missing in\n{text}");
    }
}

#[test]
fn two_equal_sides_show_the_noise() {
    let round = |speed, cpu| {
        let busy = RunReport { server_cpu_us_per_operation: Some(cpu), ..report(1_000.0, 1.0) };
        [report(speed, 1.0), busy]
    };
    let mut outcome = outcome(vec![round(1_000.0, 102.0), round(900.0, 100.0), round(800.0, 110.0)]);
    assert!(!markdown(&outcome).contains("NOISE"));
    outcome.same = true;
    let text = markdown(&outcome);
    for want in ["up to 2.0 % (single rounds: 10.0 %) in server CPU", "up to 11.1 % (single rounds: 25.0 %) in speed"] {
        assert!(text.contains(want), "{want:?} is missing in\n{text}");
    }
}

#[test]
fn the_table_says_where_cpu_goes_if_threads_tell() {
    let mut a = report(100.0, 1.0);
    let groups = [("raft", 20.0), ("raft-helper", 5.0), ("tokio-rt-worker", 70.0)];
    a.server_cpu_us_by_threads = groups.map(|(name, time)| (name.to_owned(), time)).into();
    let mut b = report(100.0, 1.0);
    b.server_cpu_us_by_threads = BTreeMap::from([("etcd".to_owned(), 99.0)]);
    let text = markdown(&outcome(vec![[a, b]]));
    for want in ["| server CPU µs/op of braid | proxy and services | raft |", "| put:64 | 70.0 | 25.0 |"] {
        assert!(text.contains(want), "{want:?} is missing in\n{text}");
    }
    assert!(!text.contains("µs/op of etcd |"), "{text}");
}

#[test]
fn footprints_are_told_for_each_million_of_keys() {
    let mut outcome = outcome(Vec::new());
    outcome.keys = 500_000;
    outcome.sides[0].restarted = Some(outcome.sides[0].end);
    let text = markdown(&outcome);
    assert!(text.contains("| memory after loading | 1 MiB | 1 MiB | 1.00 | 2 / 2 MiB |"), "{text}");
    assert!(!text.contains("after restarts"), "only one side was restarted:\n{text}");
    outcome.keys = 1_000;
    let text = markdown(&outcome);
    assert!(text.contains("| memory after loading | 1 MiB | 1 MiB | 1.00 | – |"), "{text}");
}

#[test]
fn the_chart_has_a_bar_for_each_row() {
    let picture = chart::of(&outcome(vec![[report(10_000.0, 1.0), report(5_000.0, 1.0)]]));
    for want in ["braid over etcd", "put:64", "1.00× (1.00..1.00)", ">2.00×<"] {
        assert!(picture.contains(want), "{want:?} is missing in\n{picture}");
    }
}

#[test]
fn the_table_says_what_watches_are_and_what_idle_ones_cost() {
    let shape = WatchLoadShape::of(WatchScenario::Fanout, 100);
    let watching = Some(WatchResults { shape, puts_per_second: 50.0, puts_checked: 200 });
    let put = LatencySummary { p50_us: 1_500.0, p99_us: 2_500.0, ..LatencySummary::default() };
    let fanout = |rate| RunReport { watching, kinds: BTreeMap::from([("put", put)]), ..report(rate, 1.0) };
    let mut outcome = outcome(vec![[report(10_000.0, 1.0), report(5_000.0, 1.0)]]);
    let mut row = |row: &str, rounds| outcome.rows.push(summarize(row.parse().unwrap(), rounds));
    row("watch-fanout:100", vec![[fanout(5_000.0), fanout(5_000.0)]]);
    row("put-idle-watchers:64", vec![[report(9_000.0, 1.0), report(5_000.0, 1.0)]]);
    let text = markdown(&outcome);
    for want in [
        "watch-fanout:100: events delivered; 100 watches on 10 streams on 10 connections",
        "closed loop, at most 256 puts ahead of the slowest watch\n- braid: 50 puts/s, their p50 1.50 ms, p99 2.50 ms",
        "braid: put:64 with 10000 idle watches 0.90 (0.90..0.90) of without",
        "etcd: put:64 with 10000 idle watches 1.00 (1.00..1.00) of without",
    ] {
        assert!(text.contains(want), "{want:?} is missing in\n{text}");
    }
}

#[test]
fn rows_that_do_not_fit_the_run_are_refused() {
    let mut stores = options(&["restart:1"]);
    stores.setups[0].role_counts = Some([1, 1, 6]);
    for (options, want) in [
        (stores, "without --braid-stores"),
        (CompareOptions { bursts: true, ..options(&["watch-fanout:1"]) }, "without --bursts"),
        (options(&["range-10:1", "create:1"]), "separate runs"),
    ] {
        assert!(options.check().unwrap_err().to_string().contains(want), "{want}");
    }
}
