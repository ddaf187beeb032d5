//! `follow` leaves its backlog in the cluster, under a hold, and saves it in backups of bounded size.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use braid_command::stop::StopSignal;
use tokio::time::{sleep, timeout};

use super::shared_rng::SharedRng;
use super::stepped_store::SteppedStore;
use super::{World, simulated};
use crate::backup::catch_up::STALL_TIMEOUT;
use crate::backup::destination::{BackupListing, Destination};
use crate::backup::follow;
use crate::backup::incremental::INCREMENT_BYTES;
use crate::backup::read::RestorePoint;
use crate::lag_metrics::LagMetrics;

struct Follower {
    world: World,
    steps: SteppedStore,
    behind: LagMetrics,
    dice: SharedRng,
}

impl Follower {
    fn new(rng: SharedRng) -> Self {
        let world = World::new();
        Self { steps: SteppedStore::new(&world.store, rng.fork()), world, behind: LagMetrics::begin(), dice: rng }
    }

    async fn run_during(&self, meanwhile: impl Future<Output = ()>) -> Result<()> {
        let ((wish, stop), work) =
            (StopSignal::manual(), self.world.work(Destination::within(Arc::new(self.steps.clone()))));
        let stopping = async {
            timeout(2 * STALL_TIMEOUT, meanwhile).await.expect("the awaited conditions occur");
            wish.send_replace(true);
        };
        let following = follow::run_on(&work, "backups", Duration::from_secs(60), &self.behind, &stop);
        tokio::join!(Box::pin(following), stopping).0
    }

    /// Writes `count` times [`INCREMENT_BYTES`] that cannot be compressed.
    fn write(&self, count: u64) {
        for _ in 0..count * INCREMENT_BYTES / 4_096 {
            self.world.cluster.change("k1", Some((0..512).flat_map(|_| self.dice.draw().to_le_bytes()).collect()));
        }
    }

    async fn list(&self) -> BackupListing {
        Destination::within(self.world.store.clone()).find().await.expect("it can be listed")
    }

    async fn caught_up(&self) {
        let cluster = &self.world.cluster;
        until(async || self.behind.revision() == cluster.newest() && cluster.oldest_hold().is_none()).await;
    }

    async fn must_be_complete(&self, full_backups: usize) {
        let (world, found) = (&self.world, self.list().await);
        assert_eq!(found.finished().iter().filter(|name| name.is_full()).count(), full_backups);
        for name in found.finished().into_iter().filter(|name| !name.is_full()) {
            // The limit is checked after whole blocks and responses.
            assert!(found.files(name).values().sum::<u64>() < 4 * INCREMENT_BYTES, "{name} is too large");
        }
        world
            .restore(world.place(&self.dice), RestorePoint::Newest, world.cluster.newest())
            .await
            .expect("it is whole");
    }
}

/// Polls in simulated time.
async fn until(condition: impl AsyncFn() -> bool) {
    while !condition().await {
        sleep(Duration::from_millis(200)).await;
    }
}

#[test]
fn follow_catches_up_in_bounded_backups_after_a_compaction_during_its_full_backup() {
    simulated(1, |rng: SharedRng| async move {
        let follower = Follower::new(rng);
        let followed = follower.run_during(async {
            until(async || !follower.list().await.unfinished().is_empty()).await;
            follower.write(7);
            follower.world.cluster.compact();
            follower.caught_up().await;
        });
        followed.await.expect("nothing fails");
        follower.must_be_complete(1).await;
    });
}

#[test]
fn follow_holds_history_for_a_limited_time_while_its_destination_fails() {
    for outlasts_hold in [false, true] {
        simulated(1, |rng: SharedRng| async move {
            let follower = Follower::new(rng);
            let cluster = &follower.world.cluster;
            let followed = follower.run_during(async {
                follower.caught_up().await;
                follower.steps.set_room(0);
                follower.write(7);
                until(async || cluster.oldest_hold().is_some_and(|held| held < cluster.newest())).await;
                if outlasts_hold {
                    until(async || cluster.oldest_hold().is_none()).await;
                }
                cluster.compact();
                follower.steps.set_room(u64::MAX);
                follower.caught_up().await;
            });
            followed.await.expect("nothing fails");
            follower.must_be_complete(1 + usize::from(outlasts_hold)).await;
        });
    }
}

#[test]
fn follow_that_is_stopped_with_a_backlog_saves_it_or_fails() {
    for (backlog, is_saved) in [(5, true), (30, false)] {
        simulated(1, |rng: SharedRng| async move {
            let follower = Follower::new(rng);
            let followed = follower.run_during(async {
                follower.caught_up().await;
                follower.write(backlog);
            });
            let followed = followed.await;
            assert_eq!(followed.is_ok(), is_saved, "{followed:?}");
            match followed {
                Ok(()) => follower.must_be_complete(1).await,
                Err(why) => {
                    assert!(why.to_string().starts_with("stopped while catching up"), "{why}");
                    assert_eq!(follower.behind.revision(), 2, "old changes do not reset the lag");
                }
            }
        });
    }
}
