//! What backups have for a standby: the last leases, the auth revision, and the schedule from which it learns its recovery point.

use std::time::Duration;

use braid_command::stop::StopSignal;
use braid_control::pb::{RestorePart, RestoredLease};
use tokio::time::sleep;

use super::shared_rng::SharedRng;
use super::{World, simulated};
use crate::backup::point_in_time::RestoredMetadata;
use crate::backup::read::{ChainReader, RestorePoint};
use crate::backup::schedule::{self, ScheduledCommand, Schedules};
use crate::backup::{follow, now};
use crate::lag_metrics::LagMetrics;

const EVERY: Duration = Duration::from_secs(5);

fn grant(world: &World, id: i64) {
    let leases = vec![RestoredLease { id, ttl: 600, ..RestoredLease::default() }];
    world.cluster.set_others(RestorePart { leases, auth_revision: 40, ..RestorePart::default() });
}

async fn newest(world: &World, rng: &SharedRng) -> RestoredMetadata {
    let chain = ChainReader::find(world.place(rng), None, RestorePoint::Newest).await.expect("a backup");
    chain.metadata().await.expect("it can be read")
}

async fn follow_during(world: &World, rng: &SharedRng, meanwhile: impl Future<Output = ()>) {
    let ((wish, stop), behind) = (StopSignal::manual(), LagMetrics::begin());
    let context = world.holding_context(world.place(rng));
    let stopping = async {
        meanwhile.await;
        wish.send_replace(true);
    };
    let following = Box::pin(follow::run_on(&context, "backups", EVERY, &behind, &stop));
    tokio::join!(following, stopping).0.expect("nothing fails");
}

#[test]
fn lease_without_keys_is_saved_by_create_and_when_follow_stops() {
    simulated(1, |rng: SharedRng| async move {
        let world = World::new();
        for lease in [1, 2] {
            grant(&world, lease);
            world.create(world.place(&rng), false).await.expect("nothing fails");
        }
        let saved = newest(&world, &rng).await;
        assert!(saved.has_lease(2) && !saved.has_lease(1), "{saved:?}");
        assert_eq!(saved.auth_revision, 40);

        let granting = async {
            for lease in 3..=9 {
                grant(&world, lease);
                sleep(2 * EVERY).await;
            }
        };
        follow_during(&world, &rng, granting).await;
        assert!(newest(&world, &rng).await.has_lease(9));
        let backups = world.place(&rng).find().await.expect("it can be listed").names();
        assert_eq!(backups.len(), 4, "follow saves leases alone only when it starts and stops: {backups:?}");
    });
}

#[test]
fn schedule_of_an_idle_cluster_advances_and_outlasts_follow() {
    simulated(1, |rng: SharedRng| async move {
        let world = World::new();
        follow_during(&world, &rng, sleep(Duration::from_secs(600))).await;
        let destination = world.place(&rng);
        let schedules = schedule::read(&destination, 7).await.expect("it can be read");
        let [(ScheduledCommand::Follow, written)] = schedules.announced[..] else { panic!("{schedules:?}") };
        assert_eq!((written.revision, written.next_within_seconds), (world.cluster.newest(), EVERY.as_secs()));
        assert!(now() - written.complete_until < 60, "{written:?}");
        assert_eq!(schedules.unknown, [ScheduledCommand::Create]);
        schedule::end(&destination, 7).await.expect("it can be written");
        assert_eq!(schedule::read(&destination, 7).await.expect("it can be read"), Schedules::default());
    });
}
