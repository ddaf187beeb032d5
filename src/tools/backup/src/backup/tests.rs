//! Runs `create`, `follow`, `prune`, `verify` and restores at the same time in one place, up to four of them. Every call to the place is a
//! step, and a seed determines the order of all steps. Some commands are killed. Whatever a command had promised when it ended must be
//! restorable afterwards, and so must every backup that `list` shows, whoever was killed.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use braid_archive::chain::BackupChain;
use braid_archive::manifest::{MANIFEST, Manifest};
use braid_archive::name::BackupName;
use braid_command::client::CommandClient;
use braid_command::security::SecurityArgs;
use braid_command::stop::StopSignal;
use braid_control::backup_status::announced;
use braid_judges::seeds;
use braid_world::world::{self, SimulatedEnv};
use futures::future::try_join_all;
use object_store::memory::InMemory;
use tokio::net::{TcpListener, TcpSocket};
use tokio::time::{Instant, sleep, timeout};

use super::create::{self, CreateOutcome};
use super::destination::{BackupCompleteness, Destination};
use super::destination_hold::DEFAULT_TTL;
use super::full::FullBackupContext;
use super::read::{ChainReader, RestorePoint};
use super::{complete_chain, follow, prune, report, verify};
use crate::args::backup::{ConnectionArgs, VerifyLevel};
use crate::lag_metrics::LagMetrics;

mod cluster;
mod destination_faults;
mod holds;
mod model;
mod point_in_time;
mod shared_rng;
mod standby_inputs;
mod stepped_store;

use cluster::{Cluster, Keys};
use shared_rng::SharedRng;
use stepped_store::SteppedStore;

/// Simulated time limit for everything, including waits for runs that have died.
const RUN_TIMEOUT: Duration = Duration::from_secs(3_600);
/// Simulated time at the start, in seconds since 1970.
const BEGIN: u64 = 1_700_000_000;
/// A command is killed or stopped after at most this many milliseconds.
const LIFE_MS_MAX: u64 = 30_000;
/// Maximum pause between two changes of keys.
const PAUSE_MS_MAX: u64 = 700;
/// Number of keys.
const KEYS: u64 = 6;

/// Clock and random numbers of one seed.
struct Machine {
    begun: Instant,
    dice: SharedRng,
}

impl SimulatedEnv for Machine {
    fn clock(&self) -> u64 {
        BEGIN * 1_000_000_000 + self.begun.elapsed().as_nanos() as u64
    }

    fn random_u64(&self) -> u64 {
        self.dice.draw()
    }
}

/// Whether a `follow` that was stopped claims to have everything. It does not during its first backup, or if it reports a compaction.
fn has_promised(followed: Result<()>, behind: &LagMetrics) -> Result<bool> {
    match followed {
        Err(error) if error.to_string().starts_with(follow::OVERTAKEN) => Ok(false),
        followed => followed.map(|()| behind.revision() > 0),
    }
}

/// A cluster, its backups, and what commands have promised.
struct World {
    cluster: Cluster,
    store: Arc<InMemory>,
    /// Revisions up to which everything is backed up, according to commands that have ended.
    promises: RefCell<Vec<i64>>,
    prunes: Cell<Prunes>,
}

/// Prunes may delete files that are being read.
#[derive(Clone, Copy, Default)]
struct Prunes {
    begun: u64,
    running: u64,
    /// Whether any was killed, and may have deleted only some of what is no longer needed.
    was_killed: bool,
}

impl World {
    fn new() -> Self {
        let (cluster, store) = (Cluster::new(7), Arc::new(InMemory::new()));
        cluster.change("k0", Some("first".into()));
        Self { cluster, store, promises: RefCell::default(), prunes: Cell::default() }
    }

    fn place(&self, rng: &SharedRng) -> Destination {
        Destination::within(Arc::new(SteppedStore::new(&self.store, rng.fork())))
    }

    /// The newest promised revision; 0 if there is none.
    fn promised(&self) -> i64 {
        self.promises.borrow().iter().copied().max().unwrap_or(0)
    }

    /// Changes keys for ever, and compacts often, rarely or never.
    async fn live(&self, rng: SharedRng) {
        let compacts = [12, 60, u64::MAX][rng.below(3) as usize];
        loop {
            let key = format!("k{}", rng.below(KEYS));
            let value = (!rng.one_in(4)).then(|| rng.draw().to_string().into());
            self.cluster.change(key, value);
            if rng.one_in(compacts) {
                self.cluster.compact();
            }
            sleep(Duration::from_millis(rng.below(PAUSE_MS_MAX))).await;
        }
    }

    /// Runs some commands in sequence.
    async fn administrate(&self, rng: SharedRng) -> Result<()> {
        for _ in 0..1 + rng.below(3) {
            sleep(Duration::from_millis(rng.below(LIFE_MS_MAX / 10))).await;
            let life = Duration::from_millis(rng.below(LIFE_MS_MAX));
            let is_killed = rng.one_in(4);
            let command = self.command(&rng, life);
            if is_killed {
                _ = timeout(life, command).await;
            } else {
                command.await?;
            }
            let prunes = self.prunes.get();
            let restored = self.restore_listed(&rng, 1).await;
            if !self.was_pruned_since(prunes) {
                restored?;
            }
        }
        Ok(())
    }

    async fn command(&self, rng: &SharedRng, life: Duration) -> Result<()> {
        let destination = self.place(rng);
        match rng.below(8) {
            0..3 => self.create(destination, rng.one_in(4)).await.context("create"),
            3 | 4 => self.follow(destination, life).await.context("follow"),
            5 => {
                let mut pruning = Pruning::begin(&self.prunes);
                let pruned = prune::prune(&destination, 1 + rng.below(2) as usize, None, false).await;
                pruning.is_done = true;
                pruned.context("prune")
            }
            6 if self.promised() > 0 => {
                verify::verify(&destination, VerifyLevel::Checksums, None).await.context("verify")
            }
            _ => {
                let (promised, prunes) = (self.promised(), self.prunes.get());
                let restored = self.restore(destination, RestorePoint::Newest, promised).await;
                if promised == 0 || self.was_pruned_since(prunes) { Ok(()) } else { restored }
            }
        }
    }

    /// Whether a prune was running when `prunes` was read, or has started since.
    fn was_pruned_since(&self, prunes: Prunes) -> bool {
        prunes.running > 0 || self.prunes.get().begun > prunes.begun
    }

    fn context(&self, destination: Destination) -> Arc<FullBackupContext> {
        FullBackupContext::new(Arc::new(CommandClient::through(self.cluster.dial())), destination, None, None)
    }

    /// For `follow`, and for `create --next-within`.
    fn holding_context(&self, destination: Destination) -> Arc<FullBackupContext> {
        let client = Arc::new(CommandClient::through(self.cluster.dial()));
        FullBackupContext::new(client, destination, None, Some(DEFAULT_TTL))
    }

    async fn create(&self, destination: Destination, full: bool) -> Result<()> {
        let newest = self.cluster.newest();
        let CreateOutcome { last, .. } = create::make(&self.context(destination), full, false).await?;
        assert!(last.revision >= newest, "create was called at @{newest} and has ended at @{}", last.revision);
        self.promises.borrow_mut().push(last.revision);
        Ok(())
    }

    /// Follows for a while. Once stopped, everything up to then must be backed up.
    async fn follow(&self, destination: Destination, life: Duration) -> Result<()> {
        let (wish, stop) = StopSignal::manual();
        let stopping = async {
            sleep(life).await;
            let newest = self.cluster.newest();
            wish.send_replace(true);
            newest
        };
        let (context, behind) = (self.holding_context(destination), LagMetrics::begin());
        let following = follow::run_on(&context, "backups", Duration::from_secs(1), &behind, &stop);
        let (followed, newest) = tokio::join!(following, stopping);
        if has_promised(followed, &behind)? {
            self.promises.borrow_mut().push(newest);
        }
        Ok(())
    }

    /// Restores exactly the moments of backups that `braid backup list` shows as complete: all, or `count` of them.
    async fn restore_listed(&self, rng: &SharedRng, count: usize) -> Result<()> {
        let destination = self.place(rng);
        let found = destination.find().await?;
        let states = complete_chain::states(&destination, &found, found.names()).await?;
        let whole = states.into_iter().filter(|(_, state)| matches!(state, BackupCompleteness::Complete(_)));
        let mut whole: Vec<BackupName> = whole.map(|(name, _)| name).collect();
        if self.prunes.get().begun > 0 {
            // A prune may have left some without the backups that they depend on, and `list` says so.
            let is_linked = |name: &BackupName| {
                let chain = BackupChain::to(&whole, name.revision);
                chain.is_some_and(|chain| chain.links[0].revision <= name.revision)
            };
            whole = whole.iter().copied().filter(is_linked).collect();
        }
        let (length, first) = (whole.len(), rng.below(whole.len().max(1) as u64) as usize);
        for name in whole.into_iter().cycle().skip(first).take(count.min(length)) {
            self.restore(destination.clone(), RestorePoint::Revision(name.revision), name.revision).await?;
        }
        Ok(())
    }

    /// Restores every promised moment, except those older than what prunes have left.
    async fn restore_promises(&self, rng: &SharedRng) -> Result<()> {
        let left = self.place(rng).find().await?.finished();
        let oldest = left.iter().filter(|name| name.is_full()).map(|name| name.revision).min();
        let promises = self.promises.borrow().clone();
        for revision in promises.into_iter().filter(|revision| Some(*revision) >= oldest) {
            self.restore(self.place(rng), RestorePoint::Revision(revision), revision).await?;
        }
        Ok(())
    }

    /// Checks that a restore returns what the cluster had.
    async fn restore(&self, destination: Destination, target: RestorePoint, at_least: i64) -> Result<()> {
        let past = ChainReader::find(destination, None, target).await.context("restore")?;
        let revision = past.revision;
        assert!(revision >= at_least, "restored @{revision}, and everything up to @{at_least} was backed up");
        let keys = tokio::task::spawn_blocking(move || read(&past)).await?.context("restore")?;
        assert_eq!(keys, self.cluster.keys_at(revision), "restored @{revision}");
        Ok(())
    }
}

/// A prune in progress.
struct Pruning<'w> {
    all: &'w Cell<Prunes>,
    is_done: bool,
}

impl<'w> Pruning<'w> {
    fn begin(all: &'w Cell<Prunes>) -> Self {
        let Prunes { begun, running, was_killed } = all.get();
        all.set(Prunes { begun: begun + 1, running: running + 1, was_killed });
        Self { all, is_done: false }
    }
}

impl Drop for Pruning<'_> {
    fn drop(&mut self) {
        let Prunes { begun, running, was_killed } = self.all.get();
        self.all.set(Prunes { begun, running: running - 1, was_killed: was_killed || !self.is_done });
    }
}

/// The live keys at a moment.
fn read(past: &ChainReader) -> Result<Keys> {
    let mut keys = BTreeMap::new();
    past.read(&mut |revision, change| {
        let kv = change.kv.unwrap_or_default();
        match change.deleted {
            true => _ = keys.remove(&kv.key),
            false => _ = keys.insert(kv.key, (kv.value, revision)),
        }
    })?;
    Ok(keys)
}

async fn run(rng: SharedRng) -> Result<()> {
    let world = World::new();
    let all = try_join_all((0..2 + rng.below(3)).map(|_| world.administrate(rng.fork())));
    tokio::select! {
        ended = timeout(RUN_TIMEOUT, all) => {
            ended.context("they wait for each other")??;
        }
        () = world.live(rng.fork()) => {}
    }
    // Whatever was killed, the next command completes it.
    if world.prunes.get().was_killed {
        prune::prune(&world.place(&rng), 1, None, false).await?;
    }
    world.restore_listed(&rng, usize::MAX).await?;
    let promised = world.promised();
    if promised > 0 {
        world.restore(world.place(&rng), RestorePoint::Newest, promised).await?;
        world.restore_promises(&rng).await?;
        verify::verify(&world.place(&rng), VerifyLevel::Checksums, None).await?;
    }
    // If there is nothing else to back up, this is backed up alone.
    world.cluster.add_user("ann");
    world.create(world.place(&rng), false).await?;
    prune::prune(&world.place(&rng), 1, None, false).await?;
    assert_eq!(users(&world, &rng, RestorePoint::Newest).await, 1);
    world.restore(world.place(&rng), RestorePoint::Newest, world.promised()).await
}

/// Runs `test` with the clock and random numbers of a seed.
fn simulated<F: Future>(seed: u64, test: impl FnOnce(SharedRng) -> F) -> F::Output {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build();
    runtime.expect("a runtime").block_on(async {
        let rng = SharedRng::new(seed);
        world::simulate(Some(Rc::new(Machine { begun: Instant::now(), dice: rng.fork() })));
        let ended = test(rng).await;
        world::simulate(None);
        ended
    })
}

fn try_seed(seed: u64) {
    if let Err(error) = simulated(seed, run) {
        panic!("seed {seed}: {error:#}");
    }
}

/// Prints the seed if the test fails in any way.
struct SeedReporter(u64);

impl Drop for SeedReporter {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("that was seed {}", self.0);
        }
    }
}

#[test]
fn what_a_command_has_promised_can_be_restored_whatever_ran_beside_it() {
    let first = seeds::first();
    for seed in first..first + seeds::count(15, 400) {
        let _named = SeedReporter(seed);
        try_seed(seed);
    }
}

/// Changes of a key while somebody follows, one a second, and the bytes of each.
const CHANGES: u64 = 300;
const BYTES: usize = 1_000;

/// Follows a cluster with `steps`, until everything is backed up.
async fn follow_changes(cluster: &Cluster, rng: &SharedRng, steps: &SteppedStore) -> Result<()> {
    let (client, destination) =
        (Arc::new(CommandClient::through(cluster.dial())), Destination::within(Arc::new(steps.clone())));
    let context = FullBackupContext::new(client, destination, None, Some(DEFAULT_TTL));
    let ((wish, stop), behind) = (StopSignal::manual(), LagMetrics::begin());
    let living = async {
        for _ in 0..CHANGES {
            // No compressor makes it smaller.
            let noise: Vec<u8> = (0..BYTES).map(|_| rng.draw() as u8).collect();
            cluster.change("k1", Some(noise.into()));
            sleep(Duration::from_secs(1)).await;
        }
        wish.send_replace(true);
    };
    let following = follow::run_on(&context, "backups", Duration::from_secs(5), &behind, &stop);
    let (followed, ()) = tokio::join!(following, living);
    assert!(followed.is_err() || behind.revision() >= cluster.newest());
    followed
}

#[test]
fn somebody_who_follows_writes_each_change_only_a_few_times() {
    let written = simulated(1, |rng: SharedRng| async move {
        let world = World::new();
        let steps = SteppedStore::new(&world.store, rng.fork());
        follow_changes(&world.cluster, &rng, &steps).await.expect("nothing fails");
        steps.written()
    });
    assert!(written < 6 * CHANGES * BYTES as u64, "{written}");
}

#[test]
fn changes_are_backed_up_where_there_is_no_room_to_join_them() {
    let restored = simulated(1, |rng: SharedRng| async move {
        let world = World::new();
        let steps = SteppedStore::new(&world.store, rng.fork());
        steps.set_room(30 * BYTES as u64);
        follow_changes(&world.cluster, &rng, &steps).await?;
        world.restore(world.place(&rng), RestorePoint::Newest, world.cluster.newest()).await?;
        world.restore_listed(&rng, usize::MAX).await
    });
    restored.expect("everything is there");
}

/// The number of users that a restore of `target` brings back.
async fn users(world: &World, rng: &SharedRng, target: RestorePoint) -> usize {
    let past = ChainReader::find(world.place(rng), None, target).await.expect("a backup");
    past.metadata().await.expect("readable").users.users.len()
}

#[test]
fn users_are_backed_up_though_no_key_has_changed() {
    simulated(1, |rng: SharedRng| async move {
        let world = World::new();
        world.cluster.set_leases_steady(true);
        let create = async || {
            let made = create::make(&world.context(world.place(&rng)), false, false).await;
            made.expect("nothing fails")
        };
        let first = create().await;
        assert!(first.is_new && !create().await.is_new);
        world.cluster.add_user("one");
        let second = create().await;
        assert!(second.is_new && second.last.is_without_keys(), "{}", second.last);
        assert!(!create().await.is_new);
        assert_eq!(users(&world, &rng, RestorePoint::Newest).await, 1);
        assert_eq!(users(&world, &rng, RestorePoint::Time(first.last.time)).await, 0);

        let ((wish, stop), behind) = (StopSignal::manual(), LagMetrics::begin());
        let context = world.holding_context(world.place(&rng));
        let following = follow::run_on(&context, "backups", Duration::from_secs(5), &behind, &stop);
        let living = async {
            sleep(Duration::from_secs(60)).await;
            world.cluster.add_user("another");
            sleep(Duration::from_secs(1_200)).await;
            wish.send_replace(true);
        };
        let (followed, ()) = tokio::join!(following, living);
        followed.expect("nothing fails");
        assert_eq!(users(&world, &rng, RestorePoint::Newest).await, 2);

        // If this were continued, the users above would still count as the latest ones.
        let interrupted = BackupName { time: first.last.time - 60, ..first.last };
        let begun = br#"{"cuts":[]}"#.to_vec();
        world.place(&rng).put(interrupted, "begun-0", begun).await.expect("there is room");
        world.cluster.add_user("third");
        create::make(&world.context(world.place(&rng)), true, false).await.expect("nothing fails");
        assert_eq!(users(&world, &rng, RestorePoint::Newest).await, 3);
    });
}

/// A cluster is lost while it is backed up, and a new one answers before the command has given up.
#[test]
fn a_new_cluster_is_not_backed_up_in_place_of_the_lost_one() {
    let mut lost = 0;
    for moment in 0..60 {
        let (made, left) = simulated(moment, |rng: SharedRng| async move {
            let world = World::new();
            let losing = async {
                // The command has asked which cluster it is.
                sleep(Duration::from_millis(10 + 100 * moment)).await;
                world.cluster.be_replaced_by(8);
            };
            let (made, ()) = tokio::join!(world.create(world.place(&rng), false), losing);
            (made, world.place(&rng).find().await.expect("it can be listed").finished())
        });
        let Err(why) = made else {
            assert!(left.iter().all(|name| name.cluster == 7), "{left:?}");
            continue;
        };
        let why = why.to_string();
        assert!(why.contains("cluster 0000000000000008 now serves the endpoints of 0000000000000007"), "{why}");
        assert!(left.is_empty(), "{left:?}");
        lost += 1;
    }
    assert!(lost > 10, "{lost}");
}

#[test]
fn a_cluster_that_has_gone_back_is_not_taken_for_backed_up() {
    simulated(1, |rng: SharedRng| async move {
        let world = World::new();
        let copied = world.cluster.newest();
        ["second", "third"].into_iter().for_each(|value| world.cluster.change("k0", Some(value.into())));
        world.create(world.place(&rng), false).await.expect("it is there");
        world.cluster.go_back_to(copied);
        world.cluster.change("k0", Some("other".into()));
        for full in [false, true] {
            let why = world.create(world.place(&rng), full).await.expect_err("the last change is in no backup");
            assert!(why.to_string().contains("restored from an older copy"), "{why}");
        }
    });
}

/// No run has seen the cluster below the revision of its last backup.
#[test]
fn a_cluster_that_has_gone_back_and_caught_up_is_backed_up_anew() {
    simulated(1, |rng: SharedRng| async move {
        let world = World::new();
        let copied = world.cluster.newest();
        world.create(world.place(&rng), false).await.expect("it is there");
        world.cluster.change("k1", Some("lost".into()));
        world.create(world.place(&rng), false).await.expect("it is there");
        world.cluster.add_user("ann");
        world.create(world.place(&rng), false).await.expect("it is there");
        world.cluster.go_back_to(copied);
        ["k2", "k3"].into_iter().for_each(|key| world.cluster.change(key, Some("other".into())));
        world.create(world.place(&rng), false).await.expect("it is there");
        world.restore(world.place(&rng), RestorePoint::Newest, world.cluster.newest()).await.expect("it is whole");

        // From here on, changes are enough again.
        for key in ["k4", "k5"] {
            world.cluster.change(key, Some("more".into()));
            let made = create::make(&world.context(world.place(&rng)), false, false).await.expect("it is there");
            assert!(!made.last.is_full(), "{}", made.last);
        }
    });
}

#[test]
fn another_history_up_to_the_same_revision_is_not_taken_for_backed_up() {
    simulated(1, |rng: SharedRng| async move {
        let world = World::new();
        let copied = world.cluster.newest();
        world.create(world.place(&rng), false).await.expect("it is there");
        world.cluster.change("k1", Some("lost".into()));
        world.create(world.place(&rng), false).await.expect("it is there");
        world.cluster.go_back_to(copied);
        world.cluster.change("k2", Some("other".into()));
        world.create(world.place(&rng), false).await.expect("it is there");
        world.restore(world.place(&rng), RestorePoint::Newest, world.cluster.newest()).await.expect("it is whole");
    });
}

/// Manifests before 0.5.0 have no tail.
#[test]
fn rollback_is_detected_after_a_full_backup_with_or_without_a_tail() {
    for (has_tail, is_rolled_back) in [(true, true), (false, true), (false, false)] {
        simulated(1, |rng: SharedRng| async move {
            let world = World::new();
            let (copied, destination) = (world.cluster.newest(), world.place(&rng));
            world.cluster.change("k1", Some("first".into()));
            world.create(destination.clone(), false).await.expect("it is there");
            let (name, manifest) = ChainReader::find(destination.clone(), None, RestorePoint::Newest)
                .await
                .expect("a backup")
                .links
                .remove(0);
            let manifest = Manifest { tail: manifest.tail.filter(|_| has_tail), ..manifest };
            destination.put(name, MANIFEST, manifest.encode()).await.expect("there is room");
            if is_rolled_back {
                world.cluster.go_back_to(copied);
            }
            ["other", "later"].into_iter().for_each(|value| world.cluster.change("k1", Some(value.into())));
            let made = create::make(&world.context(destination), false, false).await.expect("it is there");
            assert_eq!(made.last.is_full(), is_rolled_back, "{has_tail}");
        });
    }
}

/// All later changes are available, but nothing shows that they continue the backup's history.
#[test]
fn compacted_last_change_forces_a_full_backup() {
    for is_compacted in [false, true] {
        simulated(1, |rng: SharedRng| async move {
            let world = World::new();
            if is_compacted {
                world.cluster.skip_revision();
            }
            world.create(world.place(&rng), false).await.expect("it is there");
            world.cluster.compact_physically();
            world.cluster.change("k1", Some("later".into()));
            let made = create::make(&world.context(world.place(&rng)), false, false).await.expect("it is there");
            assert_eq!(made.last.is_full(), is_compacted, "{}", made.last);
        });
    }
}

#[test]
fn large_increment_is_split_into_several_backups() {
    simulated(1, |rng: SharedRng| async move {
        let world = World::new();
        world.create(world.place(&rng), false).await.expect("it is there");
        for _ in 0..6 * super::incremental::INCREMENT_BYTES / 4_096 {
            world.cluster.change("k1", Some((0..512).flat_map(|_| rng.draw().to_le_bytes()).collect()));
        }
        world.create(world.place(&rng), false).await.expect("it is there");
        let past = ChainReader::find(world.place(&rng), None, RestorePoint::Newest).await.expect("a backup");
        let partial: Vec<bool> = past.links.iter().map(|(_, manifest)| manifest.is_partial).collect();
        assert!(matches!(partial[..], [false, true, .., false]), "{:?}", past.links);
        world.restore_listed(&rng, usize::MAX).await.expect("each is whole");
    });
}

#[test]
fn somebody_who_follows_a_cluster_that_goes_back_begins_anew() {
    simulated(1, |rng: SharedRng| async move {
        let world = World::new();
        let ((wish, stop), behind) = (StopSignal::manual(), LagMetrics::begin());
        let context = world.holding_context(world.place(&rng));
        let following = follow::run_on(&context, "backups", Duration::from_secs(5), &behind, &stop);
        let living = async {
            let copied = world.cluster.newest();
            sleep(Duration::from_secs(60)).await;
            world.cluster.change("k1", Some("lost".into()));
            sleep(Duration::from_secs(60)).await;
            world.cluster.go_back_to(copied);
            ["k2", "k3"].into_iter().for_each(|key| world.cluster.change(key, Some("other".into())));
            sleep(Duration::from_secs(60)).await;
            wish.send_replace(true);
        };
        let (followed, ()) = tokio::join!(following, living);
        followed.expect("nothing fails");
        world.restore(world.place(&rng), RestorePoint::Newest, world.cluster.newest()).await.expect("it is whole");
    });
}

#[tokio::test]
async fn a_run_that_fails_from_the_start_is_announced_to_any_server_that_is_up() {
    let (cluster, port) = (Cluster::new(7), TcpListener::bind("127.0.0.1:0").await.expect("a free port"));
    // Nothing listens at this port, and nobody else gets it.
    let down = TcpSocket::new_v4().expect("a socket");
    down.bind(([127, 0, 0, 1], 0).into()).expect("a free port");
    let endpoints = [down.local_addr(), port.local_addr()].map(|at| format!("http://{}", at.expect("an address")));
    cluster.listen(port);
    let endpoints = endpoints.iter().map(|endpoint| endpoint.parse().expect("an endpoint")).collect();
    let args = ConnectionArgs { endpoints, security: SecurityArgs::default(), user: None, password: None };
    let file = tempfile::NamedTempFile::new().expect("room");
    let dest = file.path().join("no-folder").display().to_string();
    let within = Duration::from_secs(7_200);
    create::run(&args, &dest, false, false, Some(within), None).await.expect_err("nothing can be written there");
    assert_eq!(cluster.reports(), [announced(&report::created(&report::name_of(&dest)), within)]);

    let client = args.client().expect("endpoints");
    report::is_at(&client, "a", super::now(), within).await.expect("one server is up");
    let last = cluster.reports().pop().expect("a report");
    assert!(last.behind_ms < 60_000 && last.next_ms == 7_200_000 && !last.ended, "{last:?}");
}

#[test]
fn a_destination_has_one_name_however_it_is_written() {
    for written in ["/srv/backups/", "/srv/./backups", "/srv//backups/.", "/srv/app/../backups"] {
        assert_eq!(report::name_of(written), "/srv/backups", "{written}");
    }
    assert_eq!(report::name_of("/proc/self"), "/proc/self", "a link keeps its name");
    let here = std::env::current_dir().expect("a working directory");
    assert_eq!(report::name_of("./backups/"), here.join("backups").display().to_string());
    assert_eq!(report::name_of("s3://bucket/prefix/"), "s3://bucket/prefix");
}
