//! What the model leaves open: which users are taken in doubt, backups of 0.1.0, and what commands do about a missing one.

use braid_control::pb::user_change::Change;
use braid_control::pb::{RestoredLease, UserChange};
use braid_proto::etcd::etcdserverpb::AuthEnableRequest;

use super::*;

/// Puts a key twice with lease 7, and makes a backup that sees this TTL. Returns the revision of the first put.
async fn hour(trial: &Trial, is_enabled: bool, ttl: i64) -> i64 {
    sleep(Duration::from_secs(3_600)).await;
    for _ in 0..2 {
        trial.model.write("k1".to_owned(), Some("value".to_owned()), Some(7));
    }
    let users = Vec::from_iter(is_enabled.then_some(UserChange { change: Some(Change::Enable(AuthEnableRequest {})) }));
    let leases = vec![RestoredLease { id: 7, ttl, ..RestoredLease::default() }];
    trial.world.cluster.set_others(RestorePart { users, leases, ..RestorePart::default() });
    trial.create(false).await.expect("nothing fails");
    trial.world.cluster.newest() - 1
}

/// Follows with `every` seconds, and stops as soon as `meanwhile` has ended.
async fn follow_during(
    trial: &Trial,
    destination: Destination,
    every: u64,
    meanwhile: impl Future<Output = ()>,
) -> Result<()> {
    let ((wish, stop), behind) = (StopSignal::manual(), LagMetrics::begin());
    let context = trial.world.holding_context(destination);
    let stopping = async {
        meanwhile.await;
        wish.send_replace(true);
    };
    tokio::join!(Box::pin(follow::run_on(&context, "backups", Duration::from_secs(every), &behind, &stop)), stopping).0
}

#[test]
fn in_doubt_authentication_is_on_and_the_restore_says_so() {
    simulated(1, |rng: SharedRng| async move {
        let (trial, mut revisions) = (Trial::new(rng), Vec::new());
        for is_enabled in [false, false, true, true, false] {
            revisions.push(hour(&trial, is_enabled, 600).await);
        }
        for version in ["this", "earlier"] {
            // Whether authentication is on, and whether there is a warning.
            let expected = [(false, true), (false, false), (true, true), (true, false), (true, true)];
            for (revision, expected) in revisions.iter().zip(expected) {
                let restored = trial.restore(RestorePoint::Revision(*revision)).await.expect("it is there");
                let found = (!restored.users.users.is_empty(), !restored.warnings.is_empty());
                assert_eq!(found, expected, "{version}: {restored:?}");
            }
            let second = trial.place().find().await.expect("it can be listed").finished()[1];
            let open = trial.restore(RestorePoint::Time(second.time + 1_800)).await.expect("it is there");
            assert!(open.warnings.contains("with authentication off"), "{version}: {open:?}");
            let newest = trial.restore(RestorePoint::Newest).await.expect("it is there");
            assert!(newest.users.users.is_empty() && newest.warnings.is_empty(), "{version}: {newest:?}");
            trial.make_old().await.expect("there is room");
        }
    });
}

#[test]
fn one_second_in_an_old_backup_is_no_ttl() {
    simulated(1, |rng: SharedRng| async move {
        let trial = Trial::new(rng);
        hour(&trial, false, 600).await;
        let (known, unknown) = (hour(&trial, false, 1).await, hour(&trial, false, 1).await);
        trial.make_old().await.expect("there is room");
        for (revision, ttl) in [(known, 600), (unknown, UNKNOWN_TTL)] {
            let restored = trial.restore(RestorePoint::Revision(revision)).await.expect("it is there");
            assert_eq!((restored.leases[&7], restored.warnings.is_empty()), (ttl, ttl == 600), "{restored:?}");
        }
    });
}

#[test]
fn a_time_after_a_missing_backup_is_refused() {
    simulated(1, |rng: SharedRng| async move {
        let trial = Trial::new(rng);
        for _ in 0..3 {
            hour(&trial, false, 600).await;
        }
        let found = trial.place().find().await.expect("it can be listed");
        let second = found.finished()[1];
        trial.place().delete_all(second, found.files(second)).await.expect("it is there");
        for target in [RestorePoint::Time(second.time + 60), RestorePoint::Newest] {
            let why = trial.restore(target).await.expect_err("an hour is missing").to_string();
            assert!(why.contains(&format!("use --revision {} ", second.after)), "{why}");
        }
    });
}

#[test]
fn follow_replaces_a_full_backup_that_is_gone() {
    simulated(1, |rng: SharedRng| async move {
        let trial = Trial::new(rng);
        let removing = async {
            sleep(Duration::from_secs(30)).await;
            let found = trial.place().find().await.expect("it can be listed");
            let full = found.finished()[0];
            trial.place().delete_all(full, found.files(full)).await.expect("it is there");
            _ = timeout(Duration::from_secs(60), trial.model.live(trial.dice.fork(), true)).await;
        };
        follow_during(&trial, trial.place(), 5, removing).await.expect("nothing fails");
        trial.must_have(&trial.model.last()).await.expect("everything is there");
    });
}

#[test]
fn follow_replaces_a_backup_of_users_that_is_gone_just_before_it_stops() {
    simulated(1, |rng: SharedRng| async move {
        let trial = Trial::new(rng);
        let users = vec![UserChange { change: Some(Change::Enable(AuthEnableRequest {})) }];
        let removing = async {
            sleep(Duration::from_secs(20)).await;
            trial.world.cluster.set_others(RestorePart { users: users.clone(), ..RestorePart::default() });
            sleep(Duration::from_secs(20)).await;
            let found = trial.place().find().await.expect("it can be listed");
            let name = found.finished().into_iter().find(|name| name.is_without_keys()).expect("users have changed");
            trial.place().delete_all(name, found.files(name)).await.expect("it is there");
        };
        follow_during(&trial, trial.place(), 5, removing).await.expect("nothing fails");
        assert_eq!(trial.restore(RestorePoint::Newest).await.expect("it is there").users.users, users);
    });
}

#[test]
fn follow_keeps_the_changes_of_its_first_interval_when_it_stops() {
    simulated(1, |rng: SharedRng| async move {
        let trial = Trial::new(rng);
        let writing = async {
            sleep(Duration::from_secs(60)).await;
            trial.model.write("k1".to_owned(), Some("late".to_owned()), None);
        };
        follow_during(&trial, trial.world.place(&trial.dice), 600, writing).await.expect("nothing fails");
        trial.must_have(&trial.model.last()).await.expect("everything is there");
    });
}

#[test]
fn follow_fails_if_it_finds_a_gap_when_it_stops() {
    simulated(1, |rng: SharedRng| async move {
        let trial = Trial::new(rng);
        let cluster = &trial.world.cluster;
        let going_back = async {
            let copied = cluster.newest();
            sleep(Duration::from_secs(60)).await;
            cluster.change("k1", Some("lost".into()));
            sleep(Duration::from_secs(60)).await;
            cluster.go_back_to(copied);
            cluster.change("k2", Some("other".into()));
        };
        let why = follow_during(&trial, trial.world.place(&trial.dice), 5, going_back)
            .await
            .expect_err("the last change is missing");
        assert_eq!(why.to_string(), "the cluster differs from the last backup: run braid backup create");
    });
}

#[test]
fn follow_gives_up_on_backups_of_users_that_keep_being_deleted() {
    simulated(1, |rng: SharedRng| async move {
        let trial = Trial::new(rng);
        let adding = async {
            sleep(Duration::from_secs(30)).await;
            let users = vec![UserChange { change: Some(Change::Enable(AuthEnableRequest {})) }];
            trial.world.cluster.set_others(RestorePart { users, ..RestorePart::default() });
        };
        let removing = async {
            for _ in 0..120_000 {
                let found = trial.place().find().await.expect("it can be listed");
                for name in found.finished().into_iter().filter(|name| name.is_without_keys()) {
                    trial.place().delete_all(name, found.files(name)).await.expect("it is there");
                }
                sleep(Duration::from_millis(1)).await;
            }
        };
        let why = tokio::select! {
            biased;
            () = removing => panic!("follow does not stop"),
            followed = follow_during(&trial, trial.world.place(&trial.dice), 5, adding) => followed.expect_err("the change is missing"),
        };
        assert!(why.to_string().contains("keeps being deleted"), "{why:#}");
    });
}

#[test]
fn a_time_inside_an_old_backup_is_restored_with_a_warning() {
    simulated(1, |rng: SharedRng| async move {
        let trial = Trial::new(rng);
        let living = async {
            for _ in 0..6 {
                sleep(Duration::from_secs(5)).await;
                trial.model.write("k1".to_owned(), Some("value".to_owned()), None);
            }
        };
        follow_during(&trial, trial.place(), 5, living).await.expect("nothing fails");
        trial.make_old().await.expect("there is room");
        let restored = trial.restore(RestorePoint::Time(now() - 10)).await.expect("it is there");
        assert!(restored.warnings.starts_with("no backup has the users"), "{restored:?}");
    });
}
