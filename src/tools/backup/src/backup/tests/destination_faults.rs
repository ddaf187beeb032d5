//! Destinations that refuse some reads or all deletes, and backups that do not tell what a time means.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use braid_archive::manifest::{MANIFEST, Manifest, Moment};
use braid_archive::name::BackupName;
use object_store::path::Path;
use tokio::time::sleep;

use super::shared_rng::SharedRng;
use super::stepped_store::SteppedStore;
use super::{World, simulated};
use crate::backup::destination::{Destination, WriteOnly};
use crate::backup::read::{ChainReader, RestorePoint};
use crate::backup::{create, point_in_time, prune};

const HOUR: i64 = 3_600;

#[test]
fn unreadable_backups_block_no_newer_one_and_are_not_pruned() {
    for file in [MANIFEST, "others-"] {
        simulated(1, |rng: SharedRng| async move {
            let world = World::new();
            let steps = SteppedStore::new(&world.store, rng.fork());
            let destination = Destination::within(Arc::new(steps.clone()));
            for _ in 0..12 {
                world.cluster.change("k1", Some("old".into()));
                world.create(destination.clone(), true).await.expect("nothing fails");
            }
            let found = destination.find().await.expect("it can be listed");
            for name in found.names() {
                let files = found.files(name).keys().filter(|it| it.starts_with(file));
                steps.faults().unreadable.lock().extend(files.map(|it| Path::from(format!("{name}/{it}"))));
            }
            world.cluster.change("k1", Some("new".into()));
            world.create(destination.clone(), false).await.expect("nothing fails");
            world
                .restore(destination.clone(), RestorePoint::Newest, world.cluster.newest())
                .await
                .expect("it is whole");
            let newest = ChainReader::find(destination.clone(), None, RestorePoint::Newest).await.expect("a backup");
            newest.metadata().await.expect("the newest backup has users of its own");
            if file == MANIFEST {
                prune::prune(&destination, 1, None, false).await.expect("nothing fails");
                assert_eq!(destination.find().await.expect("it can be listed").finished().len(), 13);
            }
        });
    }
}

#[test]
fn directory_of_another_user_blocks_no_newer_backup_and_is_not_pruned() {
    simulated(1, |rng: SharedRng| async move {
        let world = World::new();
        let steps = SteppedStore::new(&world.store, rng.fork());
        let destination = Destination::within(Arc::new(steps.clone()));
        let old = create::make(&world.context(destination.clone()), false, false).await.expect("nothing fails").last;
        *steps.faults().closed_dir.lock() = Some(Path::from(old.to_string()));
        world.cluster.change("k1", Some("new".into()));
        world.create(destination.clone(), false).await.expect("nothing fails");
        prune::prune(&destination, 1, None, false).await.expect("nothing fails");
        assert_eq!(destination.find().await.expect("it can be listed").finished().len(), 2);
        world.restore(destination, RestorePoint::Newest, world.cluster.newest()).await.expect("it is whole");
    });
}

#[test]
fn run_that_cannot_read_its_own_backup_fails_instead_of_repeating_it() {
    simulated(1, |rng: SharedRng| async move {
        let world = World::new();
        let steps = SteppedStore::new(&world.store, rng.fork());
        let forbidding = async {
            sleep(Duration::from_secs(30)).await;
            steps.faults().forbids_reads.store(true, Ordering::Relaxed);
        };
        let (followed, ()) = tokio::join!(super::follow_changes(&world.cluster, &rng, &steps), forbidding);
        assert!(followed.expect_err("nothing can be read").is::<WriteOnly>());
        let created = world.create(Destination::within(Arc::new(steps)), false).await;
        assert!(created.expect_err("nothing can be read").is::<WriteOnly>());
    });
}

#[test]
fn backup_succeeds_without_the_permission_to_delete() {
    simulated(1, |rng: SharedRng| async move {
        let world = World::new();
        let steps = SteppedStore::new(&world.store, rng.fork());
        steps.faults().forbids_deletes.store(true, Ordering::Relaxed);
        super::follow_changes(&world.cluster, &rng, &steps).await.expect("nothing fails");
        world.restore(world.place(&rng), RestorePoint::Newest, world.cluster.newest()).await.expect("it is whole");
    });
}

/// Makes three backups, an hour and three revisions apart.
async fn hourly(world: &World, rng: &SharedRng, compacts: bool) -> [BackupName; 3] {
    let mut names = Vec::new();
    for _ in 0..3 {
        (0..3).for_each(|_| world.cluster.change("k1", Some("value".into())));
        if compacts {
            world.cluster.compact_physically();
        }
        names.push(create::make(&world.context(world.place(rng)), false, false).await.expect("nothing fails").last);
        sleep(Duration::from_secs(HOUR as u64)).await;
    }
    names.try_into().expect("there are three")
}

#[test]
fn time_between_two_backups_is_restored_with_a_warning() {
    for (compacts, advice) in [(false, "--revision restores those in between"), (true, "cannot be restored")] {
        simulated(1, |rng: SharedRng| async move {
            let world = World::new();
            let ([first, ..], destination) = (hourly(&world, &rng, compacts).await, world.place(&rng));
            let at = async |time| point_in_time::at(&destination, first.cluster, time).await.expect("it is covered");
            assert_eq!(at(first.time).await.1, None);
            let (moment, warning) = at(first.time + 60).await;
            assert_eq!(moment.revision, first.revision);
            assert!(warning.as_ref().is_some_and(|warning| warning.ends_with(advice)), "{warning:?}");
        });
    }
}

#[test]
fn time_that_a_wrong_clock_makes_ambiguous_is_rejected() {
    simulated(1, |rng: SharedRng| async move {
        let world = World::new();
        let ([_, second, third], destination) = (hourly(&world, &rng, false).await, world.place(&rng));
        let misdated = BackupName { time: third.time - 5 * HOUR, ..third };
        let found = destination.find().await.expect("it can be listed");
        for file in found.files(third).keys() {
            let mut bytes = destination.get_if_exists(third, file).await.expect("readable").expect("listed").to_vec();
            if file == MANIFEST {
                let manifest = Manifest::decode(&bytes).expect("it is whole");
                let moments = vec![Moment { time: misdated.time, ..manifest.moments[0] }];
                bytes = Manifest { moments, ..manifest }.encode();
            }
            destination.put(misdated, file, bytes).await.expect("there is room");
        }
        destination.delete_all(third, found.files(third)).await.expect("it is there");
        for time in [second.time - 60, second.time + 60] {
            let why = point_in_time::at(&destination, third.cluster, time).await.expect_err("it may be too late");
            assert!(why.to_string().contains("the clock of a backup run was wrong"), "{why}");
        }
        world.restore(destination, RestorePoint::Newest, third.revision).await.expect("it is whole");
    });
}
