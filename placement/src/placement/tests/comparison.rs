//! Replicas are compared on request, and a difference is believed only if nothing else explains it.

use braid_control::pb::checked_region::Verdict;
use braid_control::pb::comparison_server::Comparison as _;
use braid_control::pb::{CompareReplicasRequest, RegionCheckResponse};
use braid_proto::id::RegionId;
use braid_proto::pb::change_members_request::Change;
use braid_proto::pb::refusal::Reason;
use braid_proto::pb::{Audit, HashResponse, HashedPiece, Refusal, TimedOut, region_response};

use super::scheduling::{World, paused};
use super::*;

impl World {
    /// Has replicas compared within `timeout`, while the stores keep reporting.
    async fn compare(&self, region_id: u64, timeout: Duration) -> RegionCheckResponse {
        let answer = self.group.ask(async |leader| {
            let request = CompareReplicasRequest { region_id, patience_ms: timeout.as_millis() as u64 };
            let service = ComparisonService { context: Arc::clone(&leader.context) };
            let answer = service.compare_replicas(Request::new(request)).await.expect("answered").into_inner();
            (answer.header, answer.check)
        });
        let reports = async {
            loop {
                tokio::time::sleep(Duration::from_millis(100)).await;
                self.beat_all().await;
            }
        };
        tokio::select! {
            biased;
            check = answer => check.expect("the leader has compared"),
            never = reports => never,
        }
    }

    /// The verdict on one region, the stores that differ, and why the last store has no hash.
    async fn verdict(&self, region_id: u64, timeout: Duration) -> (Verdict, Vec<u64>, String) {
        let check = self.compare(region_id, timeout).await;
        let [region] = &check.regions[..] else { panic!("one region: {check:?}") };
        (region.verdict(), region.differing_stores.clone(), region.replicas[2].failed.clone())
    }
}

/// A cluster of three stores, and the id of its last region.
async fn start() -> (World, u64) {
    let world = World::start(1, 3, paused).await;
    world.until_ready().await;
    let all = world.compare(0, LIMIT).await.regions;
    assert_eq!(all.len(), 12);
    assert!(all.iter().all(|region| region.verdict() == Verdict::Same && region.replicas.len() == 3), "{all:?}");
    let last = all[11].region.as_ref().expect("a region").id;
    (world, last)
}

fn other_hashes(count: usize) -> Vec<region_response::Result> {
    let hash = Some(HashResponse { crc: 1, ..HashResponse::default() });
    vec![region_response::Result::HashedPiece(HashedPiece { hash, ..HashedPiece::default() }); count]
}

#[tokio::test(start_paused = true)]
async fn a_difference_counts_the_second_time_and_never_during_a_restore() {
    let (mut world, region) = start().await;
    let odd = world.ids[2];
    world.group.stores.answer_next_hashes(odd, other_hashes(1));
    assert_eq!(world.verdict(region, LIMIT).await, (Verdict::Same, vec![], String::new()));
    world.group.stores.answer_next_hashes(odd, other_hashes(100));
    assert_eq!(world.verdict(region, LIMIT).await, (Verdict::Different, vec![odd], String::new()));
    let (verdict, _, why) = world.verdict(region, Duration::from_millis(400)).await;
    assert!(verdict == Verdict::Incomplete && why.contains("--command-timeout"), "no time for a second check: {why}");

    world.change_alarm(Change::SetRestoring(true)).await;
    let filled = "a restore or migration is filling it".to_owned();
    assert_eq!(world.verdict(region, LIMIT).await, (Verdict::Incomplete, vec![], filled));
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_replica_without_a_hash_is_asked_again_and_then_named_with_the_reason() {
    let (mut world, region) = start().await;
    let reason = Some(Reason::TimedOut(TimedOut { what: "it lags".to_owned() }));
    let late = region_response::Result::Refusal(Refusal { reason });
    world.group.stores.answer_next_hashes(world.ids[2], vec![late.clone()]);
    assert_eq!(world.verdict(region, LIMIT).await.0, Verdict::Same);
    world.group.stores.answer_next_hashes(world.ids[2], vec![late; 100]);
    assert_eq!(world.verdict(region, LIMIT).await, (Verdict::Incomplete, vec![], "it lags".to_owned()));
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn both_halves_of_a_region_that_is_split_meanwhile_are_compared() {
    let (mut world, region) = start().await;
    assert_eq!(world.compare(9_000, LIMIT).await.failed, "there is no such region");
    world.group.stores.split_unheard(RegionId(region), b" z", 9_000);
    let all = world.compare(0, LIMIT).await.regions;
    assert_eq!(all.len(), 13);
    assert!(all.iter().all(|region| region.verdict() == Verdict::Same), "{all:?}");
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn the_pieces_of_a_region_are_added_up_with_their_flaws() {
    let (mut world, region) = start().await;
    let piece = |next_key: &'static str, flaw: &str| {
        region_response::Result::HashedPiece(HashedPiece {
            hash: Some(HashResponse { crc: 7, bytes: 9, keys: 1, versions: 2 }),
            next_key: next_key.into(),
            audit: Some(Box::new(Audit { flaw: flaw.to_owned(), ..Audit::default() })),
            read_bytes: 0,
        })
    };
    for (store, flaw) in world.ids.iter().zip(["", "", "wrong counts"]) {
        let held = region_response::Result::Versions(Default::default());
        let answers = [piece("m", flaw), held, piece("", "")];
        world.group.stores.answer_next_hashes(*store, [answers.clone(), answers].concat());
    }
    let checked = world.compare(region, LIMIT).await.regions.remove(0);
    assert_eq!(checked.differing_stores, [world.ids[2]]);
    assert!(checked.replicas.iter().all(|replica| replica.hash.is_some_and(|hash| hash.versions == 4)), "{checked:?}");
    world.group.stop_all().await;
}
