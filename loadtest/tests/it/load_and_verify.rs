//! Loads a data set and reads it back, with a server in memory.

use std::time::Duration;

use crate::memory_server::{MemoryServer, PutFault};
use braid_loadtest::dataset::Dataset;
use braid_loadtest::loader::{Loader, LoaderReport};
use braid_loadtest::session::{SessionPool, SessionRetryPolicy};
use braid_loadtest::verify::{ExpectedKeys, VerifyReport, verify};
use indicatif::ProgressBar;

const KEYS: u64 = 1_000;

async fn load(server: &MemoryServer, policy: SessionRetryPolicy) -> anyhow::Result<LoaderReport> {
    let dataset = Dataset::new(1);
    let endpoints = vec![server.address.clone()];
    let loader = Loader { endpoints, clients: 16, connections: 2, policy };
    let entry = move |index| (dataset.key_of(index), dataset.value_of(index, 1));
    loader.load(KEYS, entry, &ProgressBar::hidden()).await
}

async fn read_back(server: &MemoryServer) -> VerifyReport {
    let expected = ExpectedKeys::new(Dataset::new(1), KEYS, 1);
    let pool = SessionPool::new(std::slice::from_ref(&server.address), 1, SessionRetryPolicy::default());
    verify(&mut pool.session(0), &expected, 300, &ProgressBar::hidden()).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn what_was_loaded_is_read_back() {
    let server = MemoryServer::start(|_| PutFault::None).await;
    let loaded = load(&server, SessionRetryPolicy::default()).await.unwrap();
    assert_eq!((loaded.puts, loaded.retries, loaded.revision), (KEYS, 0, 1 + KEYS as i64));
    assert_eq!(loaded.latency.count, KEYS);
    let verified = read_back(&server).await;
    assert_eq!((verified.problems, verified.keys, verified.pages), (0, KEYS, 4), "{:#?}", verified.first_problems);
    assert_eq!(verified.bytes, loaded.bytes);
}

#[tokio::test(flavor = "multi_thread")]
async fn transient_failures_are_overcome() {
    let server = MemoryServer::start(|put| match put % 50 {
        7 => PutFault::Busy,
        9 => PutFault::AnswerLost,
        _ => PutFault::None,
    })
    .await;
    let loaded = load(&server, SessionRetryPolicy::default()).await.unwrap();
    assert!(loaded.retries >= KEYS / 25, "{}", loaded.retries);
    assert_eq!(read_back(&server).await.problems, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failure_that_lasts_is_an_error_that_names_the_key() {
    let server = MemoryServer::start(|_| PutFault::Busy).await;
    let policy = SessionRetryPolicy { total: Duration::from_millis(200), ..SessionRetryPolicy::default() };
    let error = load(&server, policy).await.unwrap_err().to_string();
    assert!(error.contains("put of /registry/") && error.contains("no leader"), "{error}");
    let server = MemoryServer::start(|_| PutFault::Hangs).await;
    let policy = SessionRetryPolicy { attempt: Duration::from_millis(50), total: Duration::from_millis(200) };
    let error = load(&server, policy).await.unwrap_err().to_string();
    assert!(error.contains("no answer within"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_write_and_a_changed_byte_are_found() {
    let server = MemoryServer::start(|put| if put == 234 { PutFault::Forgotten } else { PutFault::None }).await;
    load(&server, SessionRetryPolicy::default()).await.unwrap();
    let verified = read_back(&server).await;
    assert_eq!(verified.problems, 2, "{:#?}", verified.first_problems);
    assert!(verified.first_problems[0].contains("is missing"), "{:#?}", verified.first_problems);

    let server = MemoryServer::start(|put| if put == 700 { PutFault::Corrupted } else { PutFault::None }).await;
    load(&server, SessionRetryPolicy::default()).await.unwrap();
    let verified = read_back(&server).await;
    assert_eq!(verified.problems, 1);
    assert!(verified.first_problems[0].contains("is wrong"), "{:#?}", verified.first_problems);
}
