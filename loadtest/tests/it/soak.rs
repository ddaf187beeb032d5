//! Steady writers against a server in memory: the checkers accept correct answers and find each planted bug.

use std::time::Duration;

use crate::memory_server::{MemoryServer, PutFault, PutFaults};
use crate::window::long_enough;
use braid_judges::durability::{WriterHistory, check};
use braid_loadtest::client::EndpointAddress;
use braid_loadtest::writer::{SteadyWriter, WriterPlan};

const LONG: Duration = Duration::from_secs(60);

fn plan(endpoints: Vec<EndpointAddress>) -> WriterPlan {
    WriterPlan { attempt: LONG, ..WriterPlan::new(endpoints) }
}

/// Writes until 1,000 puts are acknowledged. Returns the history and the violated properties.
async fn soak(faults: PutFaults) -> (WriterHistory, Vec<&'static str>) {
    soak_with_timeout(faults, LONG).await
}

async fn soak_with_timeout(faults: PutFaults, attempt: Duration) -> (WriterHistory, Vec<&'static str>) {
    let server = MemoryServer::start(faults).await;
    let mut writer = SteadyWriter::start(WriterPlan { attempt, ..plan(vec![server.address.clone()]) }).await.unwrap();
    writer.acked_more(1_000, LONG).await.unwrap();
    let (history, state) = writer.stop().await.unwrap();
    assert!(history.acked().count() >= 1_000 && !history.reads.is_empty());
    let mut properties: Vec<_> = check(&history, &state).iter().map(|violation| violation.property).collect();
    properties.sort_unstable();
    properties.dedup();
    (history, properties)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_without_faults_is_not_blamed() {
    let (history, properties) = soak(|_| PutFault::None).await;
    assert_eq!(properties, Vec::<&str>::new());
    assert_eq!(history.unknown(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_outcomes_are_no_violation() {
    let (history, properties) = soak(|put| match put % 40 {
        3 => PutFault::AnswerLost,
        5 => PutFault::Busy,
        _ => PutFault::None,
    })
    .await;
    assert_eq!(properties, Vec::<&str>::new());
    assert!(history.unknown() >= 20, "{}", history.unknown());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_put_without_an_answer_is_given_up() {
    let faults: PutFaults = |put| if put == 100 { PutFault::Hangs } else { PutFault::None };
    let run = async |attempt| Ok(soak_with_timeout(faults, attempt).await);
    let (history, properties) =
        long_enough(3_000, run, |(history, properties)| history.unknown() > 1 && properties.is_empty()).await.unwrap();
    assert_eq!(properties, Vec::<&str>::new());
    assert_eq!(history.unknown(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forgotten_put_is_found() {
    let (_, properties) = soak(|put| if put % 20 == 19 { PutFault::Forgotten } else { PutFault::None }).await;
    assert!(properties.contains(&"durability") && properties.contains(&"once"), "{properties:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_put_is_found() {
    let (_, properties) = soak(|put| if put == 500 { PutFault::Repeated } else { PutFault::None }).await;
    assert_eq!(properties, ["once"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_move_on_from_an_endpoint_that_is_gone() {
    let server = MemoryServer::start(|_| PutFault::None).await;
    let gone = braid_scripts::ports::closed_address();
    let endpoints = vec![gone.to_string().parse().unwrap(), server.address.clone()];
    let mut writer = SteadyWriter::start(plan(endpoints)).await.unwrap();
    writer.acked_more(200, LONG).await.unwrap();
    let (history, state) = writer.stop().await.unwrap();
    assert_eq!(check(&history, &state), []);
    // A request that a closed port rejected was not sent, so nothing is unknown.
    assert_eq!(history.unknown(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_load_that_stands_still_is_reported() {
    let server = MemoryServer::start(|put| if put >= 100 { PutFault::Hangs } else { PutFault::None }).await;
    let mut writer = SteadyWriter::start(plan(vec![server.address.clone()])).await.unwrap();
    // Counts from the start: there may not be 50 more puts by the time this thread runs.
    let begun = async {
        while writer.acked() < 50 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(LONG, begun).await.unwrap();
    let error = writer.acked_more(1_000, Duration::from_millis(200)).await.unwrap_err().to_string();
    assert!(error.contains("of 1000 puts were acknowledged"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_that_exist_are_not_written_over() {
    let server = MemoryServer::start(|_| PutFault::None).await;
    let writer = SteadyWriter::start(plan(vec![server.address.clone()])).await.unwrap();
    let mut writer = writer;
    writer.acked_more(1, LONG).await.unwrap();
    writer.stop().await.unwrap();
    let error = SteadyWriter::start(plan(vec![server.address.clone()])).await.unwrap_err().to_string();
    assert!(error.contains("choose another prefix"), "{error}");
}
