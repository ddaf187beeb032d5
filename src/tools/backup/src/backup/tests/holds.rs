//! The cluster holds history for the next backup. `follow` leaves its backlog there, and saves it in backups of bounded size.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Result;
use braid_command::client::CommandClient;
use braid_command::stop::StopSignal;
use bytes::Bytes;
use tokio::time::{sleep, timeout};

use super::shared_rng::SharedRng;
use super::stepped_store::SteppedStore;
use super::{World, simulated};
use crate::backup::activity::STALL_TIMEOUT;
use crate::backup::destination::{BackupListing, Destination};
use crate::backup::destination_hold::DEFAULT_TTL;
use crate::backup::full::FullBackupContext;
use crate::backup::incremental::INCREMENT_BYTES;
use crate::backup::read::RestorePoint;
use crate::backup::{create, follow, point_in_time};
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
        let ((wish, stop), context) =
            (StopSignal::manual(), self.world.holding_context(Destination::within(Arc::new(self.steps.clone()))));
        let stopping = async {
            timeout(3 * DEFAULT_TTL, meanwhile).await.expect("the awaited conditions occur");
            wish.send_replace(true);
        };
        let following = follow::run_on(&context, "backups", Duration::from_secs(60), &self.behind, &stop);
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
        until(async || self.behind.revision() == cluster.newest()).await;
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
fn follow_that_lags_saves_in_every_interval_and_dates_revisions_by_the_cluster() {
    simulated(1, |rng: SharedRng| async move {
        let (follower, (wish, stop)) = (Follower::new(rng), StopSignal::manual());
        let (cluster, destination) = (&follower.world.cluster, Destination::within(follower.world.store.clone()));
        let client = Arc::new(CommandClient::through(cluster.dial()));
        // One response of the watch in a second.
        let context = FullBackupContext::new(client, destination.clone(), Some(64_000), Some(DEFAULT_TTL));
        let last_backup = async || {
            follower.list().await.finished().into_iter().max_by_key(|name| name.revision).expect("there is a backup")
        };
        let meanwhile = async {
            follower.caught_up().await;
            let (before, value) = (cluster.newest(), Bytes::from(vec![0; 1_000]));
            (0..64 * 60).for_each(|_| cluster.change("k1", Some(value.clone())));
            for _ in 0..3 {
                let saved = last_backup().await.revision;
                let next = until(async || last_backup().await.revision > saved);
                timeout(Duration::from_secs(10), next).await.expect("it saves what it has");
            }
            let lagging = last_backup().await;
            let at = async || point_in_time::at(&destination, lagging.cluster, lagging.time).await.expect("a moment");
            let (moment, doubt) = at().await;
            assert_eq!(moment.revision, lagging.revision);
            assert!(doubt.is_some_and(|doubt| doubt.contains("lagged behind")));
            until(async || cluster.destination_hold() > Some(before)).await;
            assert!(cluster.destination_hold() < Some(cluster.newest()));
            assert_eq!(follower.behind.revision(), before, "old changes do not reset the lag");
            follower.caught_up().await;
            let (moment, doubt) = at().await;
            assert_eq!((moment.revision, doubt), (cluster.newest(), None));
            wish.send_replace(true);
        };
        let following = follow::run_on(&context, "backups", Duration::from_secs(5), &follower.behind, &stop);
        let both = async { tokio::join!(Box::pin(following), Box::pin(meanwhile)).0 };
        timeout(DEFAULT_TTL, both).await.expect("the awaited conditions occur").expect("nothing fails");
        follower.must_be_complete(1).await;
    });
}

#[test]
fn follow_holds_history_while_its_destination_fails_and_after_it_stops() {
    simulated(1, |rng: SharedRng| async move {
        let follower = Follower::new(rng);
        let cluster = &follower.world.cluster;
        let followed = follower.run_during(async {
            follower.caught_up().await;
            follower.steps.set_room(0);
            let saved = cluster.newest();
            follower.write(7);
            sleep(DEFAULT_TTL + Duration::from_secs(600)).await;
            assert_eq!((cluster.destination_hold(), cluster.oldest_hold()), (Some(saved), None));
            cluster.compact();
            // The watch ends, as with a restart of its server.
            cluster.go_back_to(cluster.newest());
            follower.steps.set_room(u64::MAX);
            until(async || cluster.destination_hold() == Some(cluster.newest())).await;
        });
        followed.await.expect("nothing fails");
        follower.write(1);
        cluster.compact();
        follower.run_during(follower.caught_up()).await.expect("nothing fails");
        follower.must_be_complete(1).await;
        sleep(DEFAULT_TTL).await;
        assert_eq!(cluster.destination_hold(), None);
    });
}

#[test]
fn hourly_backups_have_every_revision_despite_compactions_only_with_a_hold() {
    for (is_held, full_backups) in [(true, 2), (false, 4)] {
        simulated(1, |rng: SharedRng| async move {
            let world = World::new();
            for hour in 0..4 {
                let destination = world.place(&rng);
                let context = if is_held { world.holding_context(destination) } else { world.context(destination) };
                create::make(&context, hour == 2, false).await.expect("nothing fails");
                drop(context);
                assert_eq!(world.cluster.destination_hold(), is_held.then(|| world.cluster.newest()));
                for key in (0..3).filter(|_| hour < 3) {
                    sleep(Duration::from_secs(1_200)).await;
                    world.cluster.change(format!("k{key}"), Some(hour.to_string().into()));
                    world.cluster.compact();
                }
            }
            let found = world.place(&rng).find().await.expect("it can be listed").finished();
            assert_eq!(found.iter().filter(|name| name.is_full()).count(), full_backups, "{found:?}");
            for revision in (2..=world.cluster.newest()).filter(|_| is_held) {
                world
                    .restore(world.place(&rng), RestorePoint::Revision(revision), revision)
                    .await
                    .expect("it is there");
            }
        });
    }
}

#[test]
fn recovery_that_keeps_the_last_change_starts_a_new_chain() {
    for is_followed in [false, true] {
        simulated(1, |rng: SharedRng| async move {
            let follower = Follower::new(rng);
            let (world, cluster) = (&follower.world, &follower.world.cluster);
            cluster.change("k1", Some("kept".into()));
            let recover = || {
                cluster.recover_without(2);
                cluster.change("k2", Some("later".into()));
            };
            if is_followed {
                let followed = follower.run_during(async {
                    follower.caught_up().await;
                    recover();
                    follower.caught_up().await;
                });
                followed.await.expect("nothing fails");
            } else {
                world.create(world.place(&follower.dice), false).await.expect("nothing fails");
                recover();
                world.create(world.place(&follower.dice), false).await.expect("nothing fails");
            }
            follower.must_be_complete(2).await;
        });
    }
}

#[test]
fn run_that_hangs_releases_its_hold_and_lets_the_next_one_take_over() {
    simulated(1, |rng: SharedRng| async move {
        let world = World::new();
        let hanging = SteppedStore::new(&world.store, rng.fork());
        hanging.faults().hangs.store(true, Ordering::Relaxed);
        let next = async {
            sleep(STALL_TIMEOUT / 2).await;
            assert!(world.cluster.oldest_hold().is_some());
            world.create(world.place(&rng), false).await.expect("nothing fails");
            until(async || world.cluster.oldest_hold().is_none()).await;
        };
        tokio::select! {
            ended = world.create(Destination::within(Arc::new(hanging)), false) => panic!("it has ended: {ended:?}"),
            next = timeout(2 * STALL_TIMEOUT, next) => next.expect("it does not wait for ever"),
        }
    });
}

#[test]
fn follow_saves_while_it_lists_many_backups() {
    simulated(1, |rng: SharedRng| async move {
        let follower = Follower::new(rng);
        let followed = follower.run_during(async {
            follower.caught_up().await;
            *follower.steps.faults().listing.lock() = Duration::from_secs(600);
            for _ in 0..20 {
                follower.world.cluster.change("k1", Some("value".into()));
                timeout(Duration::from_secs(90), follower.caught_up()).await.expect("it is saved in the next round");
            }
        });
        followed.await.expect("nothing fails");
    });
}

#[test]
fn follow_that_is_stopped_with_a_backlog_saves_it_or_fails() {
    for (backlog, is_saved) in [(5, true), (30, false)] {
        simulated(1, |rng: SharedRng| async move {
            let follower = Follower::new(rng);
            let followed = follower.run_during(async {
                follower.caught_up().await;
                // It has begun to watch.
                sleep(Duration::from_secs(10)).await;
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
