//! Tests of the fault injection, against a server in memory that has nothing to break. Faults that cannot be injected are reported, and the
//! server's own bugs are found.

use std::time::Duration;

use braid_loadtest::client::EndpointAddress;
use braid_loadtest::faults::all_keys_watch::AllKeysWatch;
use braid_loadtest::faults::targets::{FaultTargets, RunningMember};
use braid_loadtest::faults::{self, FaultCheck, FaultPlan, FaultType, FaultsVerdict};
use braid_proto::etcd::etcdserverpb::{DeleteRangeRequest, PutRequest};

use crate::memory_server::{self, MemoryServer, PutFaults};
use crate::window::long_enough;

fn plan(address: &EndpointAddress) -> FaultPlan {
    FaultPlan {
        endpoints: vec![address.clone()],
        checks: vec![FaultCheck::Durability],
        faults: vec![FaultType::Split, FaultType::Pause],
        duration: Duration::from_secs(2),
        every: Duration::from_millis(200),
        clients: 8,
        watchers: 4,
        prefixes: vec!["a/".into(), "b/".into()],
        seed: 1,
    }
}

async fn durability(faults: PutFaults, is_too_short: fn(&FaultsVerdict) -> bool) -> FaultsVerdict {
    let run = async |duration| {
        let server = MemoryServer::start(faults).await;
        let (mut told, mut nothing) = (Vec::new(), FaultTargets::Running(Vec::new()));
        let plan = FaultPlan { duration, ..plan(&server.address) };
        Ok((faults::run(&plan, &mut nothing, |step| told.push(step.to_owned())).await?, told))
    };
    let (verdict, told) =
        long_enough(1_000, run, |(verdict, _)| verdict.refused.len() < 2 || is_too_short(verdict)).await.unwrap();
    assert!(told.iter().any(|step| step.starts_with("split: not done")), "{told:?}");
    verdict
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_keeps_its_promises_is_not_blamed_and_what_was_not_dealt_is_said() {
    let verdict = durability(|_| memory_server::PutFault::None, |_| false).await;
    assert_eq!(verdict.violations, Vec::<String>::new());
    assert_eq!(verdict.never_injected(&[FaultType::Split, FaultType::Pause]), [FaultType::Split, FaultType::Pause]);
    assert!(verdict.refused[&FaultType::Split].contains("does not support"), "{:?}", verdict.refused);
    assert!(verdict.refused[&FaultType::Pause].contains("--pids"), "{:?}", verdict.refused);
    assert!(verdict.seen[0].starts_with("durability: "), "{:?}", verdict.seen);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forgotten_put_is_a_violation() {
    let faults = |put| if put % 20 == 19 { memory_server::PutFault::Forgotten } else { memory_server::PutFault::None };
    let verdict = durability(faults, |verdict| verdict.violations.is_empty()).await;
    assert!(verdict.violations.iter().any(|text| text.starts_with("durability: ")), "{:?}", verdict.violations);
}

#[tokio::test(flavor = "multi_thread")]
async fn what_clients_of_other_servers_feel_of_a_blow_is_told() {
    let mut sleeper = std::process::Command::new("sleep").arg("600").spawn().unwrap();
    let run = async |duration| {
        let server = MemoryServer::start(|_| memory_server::PutFault::None).await;
        let member = RunningMember::new(server.address.clone(), sleeper.id(), None)?;
        let endpoints = vec![server.address.clone(); 2];
        let plan = FaultPlan { endpoints, faults: vec![FaultType::Pause], duration, ..plan(&server.address) };
        let (mut told, mut targets) = (Vec::new(), FaultTargets::Running(vec![member]));
        Ok((faults::run(&plan, &mut targets, |step| told.push(step.to_owned())).await?, told))
    };
    let outcome = long_enough(2_000, run, |(verdict, _)| verdict.waited.is_empty()).await;
    sleeper.kill().unwrap();
    sleeper.wait().unwrap();
    let (verdict, told) = outcome.unwrap();
    assert!(verdict.dealt[&FaultType::Pause] > 0 && verdict.waited[&FaultType::Pause] > 0.0, "{verdict:?}");
    assert!(told.iter().any(|step| step.starts_with("pause: ") && step.contains("clients waited up to")), "{told:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schedule_without_room_for_a_blow_is_refused() {
    let server = MemoryServer::start(|_| memory_server::PutFault::None).await;
    let short = FaultPlan { duration: Duration::from_millis(100), ..plan(&server.address) };
    let mut nothing = FaultTargets::Running(Vec::new());
    let error = faults::run(&short, &mut nothing, |_| ()).await.unwrap_err().to_string();
    assert!(error.contains("more than --every"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_follower_sees_everything_up_to_the_end() {
    let server = MemoryServer::start(|_| memory_server::PutFault::None).await;
    let follower = AllKeysWatch::start(std::slice::from_ref(&server.address)).await.unwrap();
    let mut kv = server.address.connect().await.unwrap();
    for key in ["a", "b", "a"] {
        kv.put(PutRequest { key: key.into(), value: key.into(), ..PutRequest::default() }).await.unwrap();
    }
    let deleted =
        kv.delete_range(DeleteRangeRequest { key: "b".into(), ..DeleteRangeRequest::default() }).await.unwrap();
    let revision = deleted.into_inner().header.unwrap().revision;
    let events = follower.finish(revision).await.unwrap();
    let shown: Vec<_> = events.seen.iter().map(|seen| (&seen.key[..], seen.value.is_some())).collect();
    assert_eq!(shown, [(&b"a"[..], true), (b"b", true), (b"a", true), (b"b", false)]);
    assert!(events.streams >= 1 && events.seen.windows(2).all(|pair| pair[0].revision < pair[1].revision));
}
