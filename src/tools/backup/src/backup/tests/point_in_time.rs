//! A restore brings back the keys, leases, users and settings that the [`Model`] had at one moment, or it says what it cannot know.
//!
//! In each round, `follow`, `create` and `prune` run at the same time, some are killed, and files may be removed. Then random times and
//! revisions are restored. At the end the cluster loses writes during a full backup, and `create --full` is run as the manual says.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use braid_archive::manifest::{MANIFEST, Manifest};
use braid_archive::name::BackupName;
use braid_command::stop::StopSignal;
use braid_common::backup_blocks::KeyCursor;
use braid_control::pb::RestoreProgress;
use braid_control::pb::{RestorePart, UsersAndSettings};
use braid_judges::seeds;
use braid_proto::pb::BackupKeys;
use tokio::time::{sleep, timeout};

use super::cluster::Keys;
use super::model::{Model, State, ttl_of};
use super::shared_rng::SharedRng;
use super::{SeedReporter, World, has_promised, simulated};
use crate::backup::destination::Destination;
use crate::backup::injected_bugs::{InjectedBug, PLANTED};
use crate::backup::point_in_time::UNKNOWN_TTL;
use crate::backup::read::{ChainReader, RestorePoint};
use crate::backup::{follow, now, prune};
use crate::lag_metrics::LagMetrics;
use crate::restore::increments;
use crate::restore::scan::scan;
use crate::restore::source::BackupSource;

mod cases;

/// Seconds by which the time of a moment may be late: it is rounded up, and raised to make a name unique.
const SLACK: i64 = 3;
/// Rounds of a seed, and the times and revisions that are restored after each.
const ROUNDS: usize = 2;
const TARGETS: usize = 8;

/// One seed.
struct Trial {
    world: World,
    model: Model,
    dice: SharedRng,
    /// Times at which a command has reported a revision as backed up.
    reported: RefCell<Vec<(i64, i64)>>,
    /// Whether any file was removed. From then on, commands may fail.
    is_damaged: Cell<bool>,
}

/// What a restore sends to the new cluster, and what it says.
#[derive(Debug, Default)]
struct Restored {
    revision: i64,
    time: Option<i64>,
    keys: Keys,
    leases: BTreeMap<i64, i64>,
    users: UsersAndSettings,
    warnings: String,
}

impl Restored {
    fn add(&mut self, part: RestorePart) {
        for txn in part.txns {
            for change in txn.changes {
                let kv = change.kv.unwrap_or_default();
                match change.deleted {
                    true => _ = self.keys.remove(&kv.key),
                    false => _ = self.keys.insert(kv.key, (kv.value, txn.revision)),
                }
            }
        }
    }
}

impl Trial {
    fn new(rng: SharedRng) -> Self {
        let world = World::new();
        Self {
            model: Model::of(&world.cluster),
            world,
            dice: rng,
            reported: RefCell::default(),
            is_damaged: Cell::default(),
        }
    }

    async fn run(self) -> Result<()> {
        self.create(false).await?;
        for _ in 0..ROUNDS {
            Box::pin(self.round()).await?;
            if self.dice.one_in(4) {
                self.remove().await?;
            }
            self.check(RestorePoint::Newest).await?;
            let first = self.model.states.borrow()[0].clone();
            for _ in 0..TARGETS {
                let draw = |from: i64, to: i64| from + self.dice.below((to - from + 1) as u64) as i64;
                self.check(RestorePoint::Time(draw(first.time, now()))).await?;
                self.check(RestorePoint::Revision(draw(first.revision, self.world.cluster.newest()))).await?;
            }
        }
        // Whatever has happened, the next run makes up for it.
        self.create(false).await?;
        self.must_have(&self.model.last()).await.context("after create")?;
        self.lose_writes().await.context("after create --full")
    }

    /// The place without delays.
    fn place(&self) -> Destination {
        Destination::within(self.world.store.clone())
    }

    fn up_to(&self, time: Duration) -> Duration {
        Duration::from_millis(self.dice.below(time.as_millis() as u64))
    }

    async fn round(&self) -> Result<()> {
        let life = Duration::from_secs(20 + self.dice.below(60));
        let removing = async {
            sleep(self.up_to(life)).await;
            if self.dice.one_in(4) { self.remove().await } else { Ok(()) }
        };
        let (followed, scheduled, removed) = tokio::select! {
            biased;
            all = async { tokio::join!(Box::pin(self.follow(life)), self.cron(life), removing) } => all,
            () = self.model.live(self.dice.fork(), !self.dice.one_in(5)) => unreachable!("it never ends"),
        };
        removed?;
        if let Ok(Some(promised)) = &followed {
            self.must_have(promised).await.context("after follow")?;
        }
        if self.is_damaged.get() { Ok(()) } else { followed.and(scheduled) }
    }

    /// Follows until it is stopped or killed. Returns the state that it has promised.
    async fn follow(&self, life: Duration) -> Result<Option<State>> {
        let ((wish, stop), behind) = (StopSignal::manual(), LagMetrics::begin());
        let context = self.world.holding_context(self.world.place(&self.dice));
        let stopping = async {
            for _ in 0..life.as_secs() {
                sleep(Duration::from_secs(1)).await;
                self.reported.borrow_mut().push((now(), behind.revision()));
            }
            wish.send_replace(true);
            self.model.last()
        };
        let killed = if self.dice.one_in(4) { self.up_to(life) } else { super::RUN_TIMEOUT };
        let following = timeout(killed, follow::run_on(&context, "backups", Duration::from_secs(1), &behind, &stop));
        match tokio::join!(following, stopping) {
            (Ok(followed), state) => Ok(has_promised(followed, &behind)?.then_some(state)),
            (Err(_), _) => Ok(None),
        }
    }

    /// Runs `create` and `prune` a few times.
    async fn cron(&self, life: Duration) -> Result<()> {
        let killed = || if self.dice.one_in(4) { self.up_to(Duration::from_secs(8)) } else { super::RUN_TIMEOUT };
        for _ in 0..self.dice.below(3) {
            sleep(self.up_to(life / 2)).await;
            timeout(killed(), self.create(self.dice.one_in(4))).await.unwrap_or(Ok(()))?;
            if self.dice.one_in(3) {
                let destination = self.world.place(&self.dice);
                timeout(killed(), prune::prune(&destination, 1, None, false)).await.unwrap_or(Ok(()))?;
                // What a killed one has left is half of a chain.
                prune::prune(&destination, 1, None, false).await?;
            }
        }
        Ok(())
    }

    async fn create(&self, full: bool) -> Result<()> {
        let revision = self.world.cluster.newest();
        Box::pin(self.world.create(self.world.place(&self.dice), full)).await?;
        self.reported.borrow_mut().push((now(), revision));
        Ok(())
    }

    /// Removes a backup, its manifest, or any one of its files.
    async fn remove(&self) -> Result<()> {
        let (destination, any) = (self.place(), |count: usize| self.dice.below(count.max(1) as u64) as usize);
        let found = destination.find().await?;
        let names = found.finished();
        let Some(&name) = names.get(any(names.len())) else { return Ok(()) };
        self.is_damaged.set(true);
        let files = found.files(name);
        match self.dice.below(3) {
            0 => destination.delete_all(name, files).await,
            1 => destination.delete(name, &[MANIFEST.to_owned()]).await,
            _ => destination.delete(name, files.keys().nth(any(files.len()))).await,
        }
    }

    /// The cluster loses a write that an interrupted full backup has.
    async fn lose_writes(&self) -> Result<()> {
        let copied = self.world.cluster.newest();
        self.model.write("k0".to_owned(), Some("lost".to_owned()), None);
        _ = timeout(Duration::from_secs(4) + self.up_to(Duration::from_secs(3)), self.create(true)).await;
        self.model.go_back_to(copied);
        for _ in 0..=self.dice.below(2) {
            self.model.write("k5".to_owned(), Some("other".to_owned()), None);
        }
        self.create(true).await?;
        self.must_have(&self.model.last()).await
    }

    async fn restore(&self, target: RestorePoint) -> Result<Restored> {
        let past = ChainReader::find(self.place(), None, target).await?;
        let mut restored = Restored { revision: past.revision, time: past.time, ..Restored::default() };
        let others = Box::new(past.metadata().await?);
        let source = BackupSource::Archive(past, others);
        let reading = tokio::task::spawn_blocking(move || {
            let scan = scan(&source, &Default::default(), true)?;
            let mut take = |part| {
                restored.add(part);
                Ok(())
            };
            let BackupSource::Archive(past, _) = &source else { unreachable!("built above") };
            for task in source.tasks(&Default::default()) {
                let mut keys =
                    BackupKeys { is_last: true, until: past.revision, keeps_history: true, ..Default::default() };
                source.read_task(&task, &mut |block| {
                    keys.blocks.push(block);
                    Ok(())
                })?;
                let txns = KeyCursor::new(&keys, b"").and_then(|mut cursor| cursor.transactions(usize::MAX));
                take(RestorePart { txns: txns.map_err(anyhow::Error::msg)?, ..RestorePart::default() })?;
            }
            let full = RestoreProgress { keys: scan.keys, ..RestoreProgress::default() };
            let mut keys = None;
            increments::read(past, full, true, &mut |window| {
                keys = window.done.and_then(|done| done.keys);
                window.parts.into_iter().try_for_each(&mut take)
            })?;
            anyhow::ensure!(keys == source.count_keys()?, "the restore expects {keys:?} keys");
            let leases = scan.leases.iter().map(|lease| (lease.id, lease.ttl)).collect();
            anyhow::Ok(Restored { leases, users: scan.users, warnings: scan.warnings.join("\n"), ..restored })
        });
        reading.await?
    }

    /// The newest moment can be restored, and its keys and users are not older than `promised`.
    async fn must_have(&self, promised: &State) -> Result<()> {
        let restored = self.restore(RestorePoint::Newest).await?;
        let age = |users: &UsersAndSettings| self.model.states.borrow().iter().position(|state| state.users == *users);
        let is_kept = restored.revision >= promised.revision && age(&restored.users) >= age(&promised.users);
        ensure!(is_kept, "{promised:?} was promised: {restored:?}");
        self.compare(&restored)
    }

    /// A restore of `target` takes the right moment, or has a reason to refuse.
    async fn check(&self, target: RestorePoint) -> Result<()> {
        let names = self.place().find().await?.finished();
        let asked = match target {
            RestorePoint::Newest => names.iter().map(|name| name.time).max().unwrap_or(0),
            RestorePoint::Time(asked) | RestorePoint::Revision(asked) => asked,
        };
        let of =
            |name: &BackupName| if matches!(target, RestorePoint::Revision(_)) { name.revision } else { name.time };
        let is_covered = !self.is_damaged.get()
            && names.iter().any(|name| name.is_full() && of(name) <= asked)
            && names.iter().any(|name| of(name) >= asked);
        let restored = match self.restore(target).await {
            Ok(restored) => restored,
            Err(why) if !is_covered || why.to_string().contains("was compacted") => return Ok(()),
            Err(why) => return Err(why.context(format!("{target:?} is refused: {names:?}"))),
        };
        let revision = restored.revision;
        if let RestorePoint::Revision(_) = target {
            ensure!(revision == asked, "{target:?} is @{revision}");
        } else {
            ensure!(restored.time.is_some_and(|time| time <= asked), "{target:?} is too late: {restored:?}");
            let overlooked = names.iter().find(|name| name.time <= asked && name.revision > revision);
            ensure!(overlooked.is_none(), "{target:?} is @{revision}, and overlooks {overlooked:?}");
            let is_later = |(time, reported): &(i64, i64)| time + SLACK <= asked && *reported > revision;
            let later = self.reported.borrow().iter().copied().find(is_later).filter(|_| is_covered);
            ensure!(later.is_none(), "{target:?} is @{revision}, too early for {later:?}: {names:?}");
        }
        self.compare(&restored).with_context(|| format!("{target:?}"))
    }

    /// Compares with the model at the moment that the restore has named.
    fn compare(&self, restored: &Restored) -> Result<()> {
        ensure!(restored.keys == self.world.cluster.keys_at(restored.revision), "wrong keys: {restored:?}");
        let mut states = match restored.time {
            Some(time) => self.model.between(time - SLACK, time),
            None => {
                self.model.states.borrow().iter().filter(|state| state.revision == restored.revision).cloned().collect()
            }
        };
        let then = states.iter().find(|state| state.revision == restored.revision);
        let used: BTreeSet<i64> =
            then.with_context(|| format!("wrong time: {restored:?}"))?.leased.values().copied().collect();
        let ids: BTreeSet<i64> = restored.leases.keys().copied().collect();
        ensure!(used.is_subset(&ids), "keys lack their leases: {restored:?}");
        for (&id, &ttl) in &restored.leases {
            let is_unknown = ttl == UNKNOWN_TTL && restored.warnings.contains("leases with keys");
            ensure!(ttl == ttl_of(id) || is_unknown, "wrong TTL of lease {id}: {restored:?}");
        }
        let is_in_doubt = restored.warnings.contains("users, roles");
        states.retain(|state| state.revision >= restored.revision && state.users == restored.users);
        if restored.time.is_none() {
            ensure!(is_in_doubt || !states.is_empty(), "wrong users: {restored:?}");
            return Ok(());
        }
        ensure!(!is_in_doubt && !states.is_empty(), "wrong users: {restored:?}");
        let has_them = |state: &State| state.leases.iter().chain(&used).copied().collect::<BTreeSet<i64>>() == ids;
        ensure!(states.iter().any(has_them), "wrong leases: {restored:?}");
        Ok(())
    }

    /// Rewrites all manifests as version 0.1.0 has written them.
    async fn make_old(&self) -> Result<()> {
        let destination = self.place();
        for name in destination.find().await?.finished() {
            let mut manifest =
                Manifest::decode(&destination.get_if_exists(name, MANIFEST).await?.context("it is listed")?)?;
            manifest.moments.iter_mut().for_each(|moment| moment.read_by = None);
            destination.put(name, MANIFEST, manifest.encode()).await?;
        }
        Ok(())
    }
}

fn try_seed(seed: u64) -> Result<(), String> {
    let _named = SeedReporter(seed);
    simulated(seed, |rng| Trial::new(rng).run()).map_err(|error| format!("seed {seed}: {error:#}"))
}

#[test]
fn a_restore_equals_the_model_or_says_why_not() {
    let first = seeds::first();
    let failed: Vec<String> = (first..first + seeds::count(8, 400)).filter_map(|seed| try_seed(seed).err()).collect();
    assert!(failed.is_empty(), "{}", failed.join("\n"));
}

/// Only `make explore` runs a module of this name.
mod checkers {
    use super::*;

    #[test]
    fn the_model_finds_planted_bugs() {
        // Each search begins at a seed that is likely to end it.
        for (bug, first, finding) in [
            (InjectedBug::LaterUsers, 1, "wrong users"),
            (InjectedBug::ShortLeases, 1, "wrong TTL"),
            (InjectedBug::NextBackupOnly, 102, "too early"),
            (InjectedBug::GapOverlooked, 15, "overlooks"),
            (InjectedBug::BaseOverlooked, 42, "after follow: the newest backup cannot be restored"),
            (InjectedBug::FullContinues, 4, "after create --full: wrong keys"),
        ] {
            PLANTED.set(Some(bug));
            let seed = (first..400).find(|seed| try_seed(*seed).is_err_and(|why| why.contains(finding)));
            PLANTED.set(None);
            println!("{bug:?} is found by seed {}", seed.unwrap_or_else(|| panic!("{bug:?} is not found")));
        }
    }
}
