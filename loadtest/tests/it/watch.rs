//! Measures watches on a server in memory: a correct server gets results, and each bug makes the run fail.

use std::time::Duration;

use crate::memory_server::{LeaseFault, MemoryServer, PutFault, PutFaults, WatchFault};
use crate::window::{is_incomplete, long_enough};
use braid_loadtest::keys::{Distribution, KeySpace};
use braid_loadtest::measure::Benchmark;
use braid_loadtest::report::RunReport;
use braid_loadtest::runner;
use braid_loadtest::watch::idle::IdleWatches;
use braid_loadtest::watch::stream::WatchedKeys;
use braid_loadtest::watch::{self, ShapeChange, WatchLoadShape, WatchPlan, WatchScenario};
use braid_loadtest::workload::Workload;
use indicatif::ProgressBar;

async fn run(
    measure: Benchmark,
    rate: Option<f64>,
    faults: PutFaults,
    duration: Duration,
) -> anyhow::Result<RunReport> {
    let server = MemoryServer::start(faults).await;
    let plan = runner::RunPlan {
        workload: Workload::Put,
        endpoints: vec![server.address.clone()],
        clients: 12,
        connections: 2,
        threads: 2,
        warmup: Duration::from_millis(20),
        duration,
        rate,
        keys: KeySpace { prefix: "bench/".into(), count: 320, value_bytes: 64 },
        distribution: Distribution::Uniform,
        seed: 1,
        servers: Vec::new(),
        light: false,
    };
    let change = ShapeChange { streams: Some(4), writers: Some(5), ahead: Some(7), ..ShapeChange::default() };
    tokio::task::spawn_blocking(move || measure.run(&plan, change, &ProgressBar::hidden())).await?
}

/// A plan with ten watches, but no server.
fn watch_plan(scenario: WatchScenario) -> WatchPlan {
    WatchPlan {
        scenario,
        endpoints: vec!["127.0.0.1:1".parse().unwrap()],
        shape: WatchLoadShape::of(scenario, 10),
        put_connections: 1,
        threads: 1,
        warmup: Duration::ZERO,
        duration: Duration::from_millis(300),
        rate: None,
        delivery_timeout: Duration::from_secs(10),
        keys: KeySpace { prefix: "bench/".into(), count: 10, value_bytes: 8 },
        seed: 1,
        servers: Vec::new(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_watch_sees_every_put_of_a_closed_loop() {
    for scenario in [WatchScenario::Fanout, WatchScenario::Keys, WatchScenario::Latency] {
        let run = async |duration| run(Benchmark::Watch(scenario), None, |_| PutFault::None, duration).await;
        let report =
            long_enough(300, run, |report| is_incomplete(report, &["put"]) || report.latency.count == 0).await.unwrap();
        let watching = report.watching.unwrap();
        assert_eq!((report.failed(), report.unfinished), (0, 0), "{scenario:?}: {:?}", report.errors);
        assert!(report.operations > 0 && watching.puts_checked > 0, "{scenario:?}");
        assert!(report.latency.count > 0 && report.latency.p50_us > 0.0, "{scenario:?}");
        assert!(report.kinds["put"].count > 0, "{scenario:?}");
        assert_eq!((watching.shape.streams, watching.shape.connections), (4, 4));
        let text = report.to_string();
        assert!(text.contains("12 watches on 4 streams on 4 connections"), "{text}");
        assert!(text.contains("at most 7 puts ahead"), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_open_loop_times_each_event_of_each_watch() {
    let run =
        async |duration| run(Benchmark::Watch(WatchScenario::Latency), Some(500.0), |_| PutFault::None, duration).await;
    let report = long_enough(300, run, |report| is_incomplete(report, &["put"])).await.unwrap();
    // A put's latency counts from its actual start if its writer was free, so a few puts at either end of the window may or may not be in
    // it. The total number of scheduled puts does not depend on the machine.
    let scheduled = (500.0 * (report.seconds + 0.02)).round() as u64;
    let puts = report.kinds["put"].count;
    assert!((1..=scheduled).contains(&puts), "{puts}");
    assert_eq!(report.latency.count, puts * 12);
    assert!(report.lateness.is_some());
    assert_eq!(report.watching.unwrap().puts_checked, scheduled);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_that_is_lost_or_repeated_fails_the_run() {
    let verdict = async |scenario, delivery_timeout: u64, faults| {
        let server = MemoryServer::start(faults).await;
        let plan = WatchPlan {
            endpoints: vec![server.address.clone()],
            rate: Some(300.0),
            delivery_timeout: Duration::from_millis(delivery_timeout),
            ..watch_plan(scenario)
        };
        let run = move || watch::run(&plan, "watch", &ProgressBar::hidden());
        format!("{:#}", tokio::task::spawn_blocking(run).await.unwrap().unwrap_err())
    };
    for scenario in [WatchScenario::Fanout, WatchScenario::Keys] {
        let text = verdict(scenario, 300, |put| if put == 40 { PutFault::Untold } else { PutFault::None }).await;
        assert!(text.contains("LOSS") && text.contains("stream"), "{text}");
        let text = verdict(scenario, 30_000, |put| if put == 3 { PutFault::ToldTwice } else { PutFault::None }).await;
        assert!(text.contains("DISORDER"), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_put_is_counted_and_holds_nobody_up() {
    let faults: PutFaults = |put| match put % 10 {
        3 => PutFault::Busy,
        7 => PutFault::AnswerLost,
        _ => PutFault::None,
    };
    let run = async |duration| run(Benchmark::Watch(WatchScenario::Fanout), None, faults, duration).await;
    let report = long_enough(300, run, |report| report.operations == 0 || report.errors.len() < 2).await.unwrap();
    assert!(report.operations > 0);
    assert!(report.errors.keys().any(|error| error.contains("no leader")), "{:?}", report.errors);
}

#[tokio::test(flavor = "multi_thread")]
async fn events_of_failed_puts_do_not_end_the_wait_for_a_slower_watch() {
    let faults: PutFaults = |put| if put == 0 { PutFault::None } else { PutFault::AnswerLost };
    let server = MemoryServer::serve(faults, LeaseFault::None, WatchFault::Lags).await;
    let plan = watch_plan(WatchScenario::Fanout);
    let shape = WatchLoadShape { watches: 2, streams: 1, connections: 1, ..plan.shape };
    let plan = WatchPlan { endpoints: vec![server.address.clone()], shape, rate: Some(300.0), ..plan };
    let run = move || watch::run(&plan, "watch", &ProgressBar::hidden());
    let report = tokio::task::spawn_blocking(run).await.unwrap().unwrap();
    assert!(report.failed() > 0);
    assert_eq!(report.watching.unwrap().puts_checked, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_watches_stand_beside_puts() {
    let run = async |duration| run(Benchmark::PutIdleWatchers, None, |_| PutFault::None, duration).await;
    let report = long_enough(300, run, |report| is_incomplete(report, &[])).await.unwrap();
    assert_eq!(report.workload, "put-idle-watchers");
    assert!(report.operations > 0 && report.watching.is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_that_should_see_nothing_tell_when_they_do() {
    let server = MemoryServer::start(|_| PutFault::None).await;
    let (endpoints, shape) = (vec![server.address.clone()], WatchLoadShape::of(WatchScenario::Fanout, 3));
    let open = |target: fn(usize) -> WatchedKeys| {
        let endpoints = endpoints.clone();
        tokio::task::spawn_blocking(move || IdleWatches::start(&endpoints, shape, target))
    };
    let quiet = open(|_| WatchedKeys::key("other".into())).await.unwrap().unwrap();
    let told = open(|_| WatchedKeys::everything()).await.unwrap().unwrap();
    let put = braid_proto::etcd::etcdserverpb::PutRequest { key: "a".into(), ..Default::default() };
    server.address.connect().await.unwrap().put(put).await.unwrap();
    // The thread ends by itself, even if it is not stopped.
    while !told.has_ended() {
        tokio::task::yield_now().await;
    }
    let finish = |held: IdleWatches| tokio::task::spawn_blocking(move || held.finish());
    let error = finish(told).await.unwrap().unwrap_err().to_string();
    assert!(error.contains("nothing was written"), "{error}");
    finish(quiet).await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn impossible_plans_are_refused() {
    let refuse = async |change: fn(&mut WatchPlan), want: &str| {
        let mut plan = watch_plan(WatchScenario::Keys);
        change(&mut plan);
        let run = move || watch::run(&plan, "watch", &ProgressBar::hidden());
        let error = format!("{:#}", tokio::task::spawn_blocking(run).await.unwrap().unwrap_err());
        assert!(error.contains(want), "{error}");
    };
    refuse(|plan| plan.shape.watches = 11, "as many keys").await;
    refuse(|plan| plan.shape.writers = 0, "at least one writer").await;
    refuse(|plan| plan.shape.ahead = 0, "one put ahead").await;
    refuse(|plan| plan.keys.value_bytes = 7, "at least 8 bytes").await;
    refuse(|plan| plan.rate = Some(f64::NAN), "above 0").await;
    refuse(|plan| plan.duration = Duration::ZERO, "longer").await;
    refuse(|_| (), "cannot connect").await;
}
