//! Floods against a server in memory: every request gets exactly one outcome, and the right one.

use std::io::Read;
use std::net::TcpListener;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use crate::memory_server::{LeaseFault, MemoryServer, PutFault};
use braid_loadtest::client::EndpointAddress;
use braid_loadtest::keys::KeySpace;
use braid_loadtest::loader::Loader;
use braid_loadtest::overload::lease::RenewedLease;
use braid_loadtest::runner::flood::{FloodPace, FloodPlan, FloodRequest, FloodStats};
use clap::ValueEnum;
use indicatif::ProgressBar;

/// A hundred requests, of which fifty are due in the window.
fn flood(request: FloodRequest, address: &EndpointAddress) -> FloodPlan {
    FloodPlan {
        endpoints: vec![address.clone()],
        connections: 2,
        request,
        keys: KeySpace { prefix: "bench/".into(), count: 120, value_bytes: 64 },
        seed: 1,
        pace: FloodPace::Rate(800.0),
        deadline: Duration::from_secs(60),
        warmup: Duration::from_micros(62_500),
        duration: Duration::from_micros(62_500),
    }
}

async fn run(flood: FloodPlan) -> FloodStats {
    tokio::task::spawn_blocking(move || flood.run(&AtomicBool::new(false))).await.unwrap().unwrap()
}

/// Served, rejected, timed out, failed.
fn outcomes(tally: &FloodStats) -> [u64; 4] {
    let counts = tally.whole.counts;
    [counts.served, counts.refused, counts.timed_out, counts.failed]
}

#[tokio::test(flavor = "multi_thread")]
async fn every_type_of_request_is_served_and_reads_must_find_their_keys() {
    let server = MemoryServer::start(|_| PutFault::None).await;
    let gets = flood(FloodRequest::Get, &server.address);
    assert_eq!(outcomes(&run(gets.clone()).await), [0, 0, 0, 100]);
    gets.keys.fill_in_bulk(&Loader::spread(&gets.endpoints, 1), 1, &ProgressBar::hidden()).await.unwrap();
    for &request in FloodRequest::value_variants() {
        let tally = run(flood(request, &server.address)).await;
        assert_eq!(
            (outcomes(&tally), tally.window.counts.due),
            ([100, 0, 0, 0], 50),
            "{request:?}: {:?}",
            tally.errors
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn refusals_timeouts_and_other_errors_are_counted_apart() {
    let server = MemoryServer::start(|put| match put % 10 {
        0..4 => PutFault::None,
        4..7 => PutFault::Refused,
        7..9 => PutFault::AnswerLost,
        _ => PutFault::Busy,
    })
    .await;
    let tally = run(flood(FloodRequest::Put, &server.address)).await;
    assert_eq!(outcomes(&tally), [40, 30, 20, 10]);
    assert_eq!(tally.errors, [("Unavailable: etcdserver: no leader".to_owned(), 10)].into());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_open_loop_does_not_wait_for_answers_and_a_closed_one_does() {
    let server = MemoryServer::start(|_| PutFault::Hangs).await;
    let open = FloodPlan { deadline: Duration::from_millis(200), ..flood(FloodRequest::Put, &server.address) };
    assert_eq!(outcomes(&run(open.clone()).await), [0, 0, 100, 0]);
    let second = Duration::from_secs(1);
    let closed =
        FloodPlan { pace: FloodPace::Clients(7), warmup: Duration::ZERO, duration: second, deadline: second, ..open };
    assert_eq!(outcomes(&run(closed).await), [0, 0, 7, 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_that_breaks_is_opened_again() {
    let (server, listener) = (MemoryServer::start(|_| PutFault::None).await, TcpListener::bind("127.0.0.1:0").unwrap());
    let address = listener.local_addr().unwrap().to_string().parse().unwrap();
    let running = tokio::spawn(run(FloodPlan { connections: 1, ..flood(FloodRequest::Put, &address) }));
    // The first connection is closed without a word, and the second is passed on to the server.
    let second = tokio::task::spawn_blocking(move || {
        listener.accept().unwrap().0.read_exact(&mut [0]).unwrap();
        listener.accept().unwrap().0
    });
    let second = second.await.unwrap();
    second.set_nonblocking(true).unwrap();
    let mut near = tokio::net::TcpStream::from_std(second).unwrap();
    let mut far = tokio::net::TcpStream::connect(server.address.open_host().unwrap()).await.unwrap();
    tokio::spawn(async move { tokio::io::copy_bidirectional(&mut near, &mut far).await });
    let tally = running.await.unwrap();
    assert_eq!((outcomes(&tally), tally.errors.len()), ([100, 0, 0, 0], 1), "{:?}", tally.errors);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_has_lived_only_if_it_can_be_renewed_afterwards() {
    for (fault, want) in [(LeaseFault::None, true), (LeaseFault::Forgotten, false)] {
        let server = MemoryServer::start_with(|_| PutFault::None, fault).await;
        let (done, lived) = RenewedLease::grant(&server.address).await.unwrap().during(async { 7 }).await;
        assert_eq!((done, lived.unwrap()), (7, want));
    }
}
