//! Leases that fill the memory of a store.

use braid_proto::id::StoreId;

use super::scheduling::{World, paused};

const MIB: u64 = 1 << 20;

#[tokio::test(start_paused = true)]
async fn grants_end_when_a_small_follower_could_not_load_the_leases() {
    let mut world = World::start(1, 4, paused).await;
    world.until_ready().await;
    let beats = || world.ids.iter().map(|id| world.group.stores.full_beat(*id));
    let has_leases =
        |report: &braid_proto::pb::RegionReport| report.region.as_ref().is_some_and(|it| it.start.is_empty());
    let leader = beats().find(|beat| beat.leaders.iter().any(has_leases)).expect("a leader").store_id;
    let small = world.ids.iter().position(|id| *id != leader).expect("a follower");
    // The fourth store has the least memory, but no replica.
    let limit = |at| {
        if at == 3 {
            MIB
        } else if at == small {
            100 * MIB
        } else {
            1_000 * MIB
        }
    };
    let report = async |lease_mib: Option<u64>| {
        let mut are_full = false;
        for (at, mut beat) in beats().enumerate().chain(beats().enumerate()) {
            beat.stats.as_mut().expect("stats").lease_bytes_max = limit(at);
            for report in beat.leaders.iter_mut().filter(|report| has_leases(report)) {
                report.lease_bytes = lease_mib.map(|mib| mib * MIB);
            }
            are_full = world.group.beat(beat).await.are_leases_full;
        }
        let health = world.health().await;
        (are_full, health.lines().find(|line| line.contains("lease grants")).unwrap_or_default().to_owned())
    };
    assert_eq!(report(Some(79)).await, (false, String::new()));
    let name = StoreId(world.ids[small]).with_name(&format!("n{}", small + 1));
    for (lease_mib, are_full, begins) in [
        (Some(80), false, "warning: lease grants will soon be rejected, because leases take 80 %"),
        (Some(100), true, "error: lease grants are rejected, because leases take 100 %"),
        // A new leader that has not loaded them yet.
        (None, true, "error: lease grants are rejected"),
        (Some(99), false, "warning: "),
    ] {
        let (found, line) = report(lease_mib).await;
        assert!(
            found == are_full && line.starts_with(begins) && line.contains(&name),
            "{lease_mib:?}: {found}, {line}"
        );
    }
    world.group.stop_all().await;
}
