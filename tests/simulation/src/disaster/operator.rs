//! The operator, who runs the commands as the manual says, repeats those that fail, and follows the advice in their errors.

use std::rc::Rc;
use std::time::Duration;

use tokio::time::sleep;

use super::bucket::{BucketOutage, ORIGIN, REPLICA};
use super::commands::{Exit, Process, Terminal, number_after};
use super::state::{PROBE_KEY, Snapshot};
use super::{Disaster, Outcome, within};
use crate::computers;

/// How often a command is run before the operator gives up.
const ATTEMPTS: u32 = 5;
/// A supervisor starts a command again after this time.
const RESTART_PAUSE: Duration = Duration::from_millis(500);
/// A restore has reached its last step by then.
const LOAD_TIMEOUT: Duration = Duration::from_secs(10);

/// Without its bucket, a promotion fails within the first time, and succeeds with `--offline` within the second.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(60);
const OFFLINE_TIMEOUT: Duration = Duration::from_secs(10);

/// What is known about one filling of the target, from its empty directories until it opens.
#[derive(Default)]
pub struct Filling {
    /// Which of the two commands the supervisor keeps running.
    pub wants_backup_follow: bool,
    pub wants_restore_follow: bool,
    /// `--accept-loss` for `restore --follow`, or nothing.
    pub follow_flags: String,
    /// When the target was first seen closed, and whether all its servers must have learned of that.
    pub closed_since: Option<Duration>,
    pub is_closed_everywhere: bool,
    /// The highest revision of the target's checkpoint.
    pub loaded: i64,
    /// The position of the source's history when the target had first loaded a backup.
    pub followed: Option<usize>,
    /// The highest revision that the target had loaded while that history was the current one.
    pub loaded_of_followed: i64,
    /// Reasons why a command may fail. They outlast a filling, as the backups do.
    pub has_other_history: bool,
    pub bucket_has_lost_files: bool,
    pub has_pruned: bool,
    /// Whether the target may have met a backup that it was not allowed to read.
    pub bucket_has_denied_reads: bool,
    /// The commands that were to open the target, and when the first of them began.
    pub attempts: Vec<Rc<Process>>,
    pub first_attempt: Duration,
    /// The last backup that had reached the target's bucket before the last of them began.
    pub saved: Option<SavedState>,
}

/// What a successful `backup create` has saved at least.
#[derive(Clone, Copy)]
pub struct SavedState {
    pub history: usize,
    pub revision: i64,
    /// The position among that history's versions of the metadata.
    pub metadata: usize,
}

impl Disaster {
    pub(super) async fn operate(&self) -> Outcome {
        for is_first in [true, false].into_iter().take(if self.one_in(3) { 2 } else { 1 }) {
            let Filling { has_other_history, bucket_has_lost_files, has_pruned, .. } = self.filling.take();
            let (wants_backup_follow, wants_restore_follow) = (self.plan.follows, !self.one_in(4));
            self.filling.replace(Filling {
                wants_backup_follow,
                wants_restore_follow,
                has_other_history,
                bucket_has_lost_files,
                has_pruned,
                ..Filling::default()
            });
            if !is_first {
                self.target.empty().await;
            }
            tokio::select! {
                biased;
                ended = Box::pin(self.fill(wants_restore_follow)) => ended?,
                ended = Box::pin(self.keep_probing()) => ended?,
                ended = Box::pin(self.supervise()) => ended?,
            }
            self.commands.kill(Terminal::RestoreFollow);
        }
        Ok(())
    }

    async fn fill(&self, is_standby: bool) -> Outcome {
        self.bucket.set_lag(self.plan.replica_lag_ms.unwrap_or(0));
        for _ in 0..2 + self.below(7) {
            if !self.plan.follows || self.one_in(4) {
                self.run_job("create", false).await?;
            }
            self.wait_up_to(3_000).await;
            self.deal_fault().await?;
        }
        if is_standby && !self.one_in(4) {
            self.check_standby().await?;
        }
        if !is_standby && self.one_in(4) {
            return self.import().await;
        }
        // In a planned switch, the source's clients are blocked first.
        let turn = if self.one_in(2) { Some(self.writer.turn.lock().await) } else { None };
        if self.one_in(2) {
            self.filling.borrow_mut().wants_restore_follow = false;
            self.commands.kill(Terminal::RestoreFollow);
        }
        if !self.one_in(3) || self.bucket.files().is_empty() {
            self.heal();
            self.save(turn.is_some()).await?;
        }
        let highest = self.highest.get();
        match self.open_target(is_standby, turn.is_some()).await? {
            true => Box::pin(self.check_opened(highest, turn)).await,
            false => Ok(()),
        }
    }

    /// Restores or promotes. Returns false if that fails, for a reason that the faults explain or as a violation.
    async fn open_target(&self, is_standby: bool, has_turn: bool) -> Outcome<bool> {
        self.filling.borrow_mut().first_attempt = computers::elapsed();
        while self.one_in(2) {
            self.interrupt_restore().await?;
            if self.has_opened().await? {
                return Ok(true);
            }
            if self.one_in(2) {
                self.heal();
                self.save(has_turn).await?;
            }
        }
        let can_be_offline = is_standby && self.filling.borrow().loaded > 0;
        if can_be_offline && self.one_in(3) {
            self.promote_without_bucket().await?;
            if self.has_opened().await? {
                return Ok(true);
            }
        }
        let (mut flags, mut errors) = (String::new(), Vec::new());
        for _ in 0..ATTEMPTS {
            let exit = self.start_restore(&flags).wait().await?;
            if self.has_opened().await? {
                return Ok(true);
            }
            let Exit::Failure(error) = exit else {
                self.violated("false success", "a restore has succeeded, but the cluster is closed".to_owned());
                return Ok(false);
            };
            flags = self.advice(&error);
            self.heal();
            errors.push(error);
            self.wait_up_to(2_000).await;
        }
        let filling = self.filling.borrow();
        let has_backup = filling.saved.is_some() || filling.loaded > 0;
        if has_backup && !(filling.has_other_history || filling.bucket_has_lost_files || filling.has_pruned) {
            self.violated("cannot open", format!("no restore succeeds: {errors:#?}"));
        }
        Ok(false)
    }

    /// The bucket is lost with the source. The promotion fails soon, and names the flag with which it is quick.
    async fn promote_without_bucket(&self) -> Outcome {
        self.faults.set(self.faults.get() + 1);
        self.bucket.set_outage(Some(if self.one_in(4) { BucketOutage::Silent } else { BucketOutage::Total }));
        for (flags, limit) in [("", FAILURE_TIMEOUT), ("--offline", OFFLINE_TIMEOUT)] {
            let process = self.start_restore(flags);
            if !within(limit, || process.exit().is_some()).await {
                self.violated("needs its bucket", format!("`restore {flags}` takes over {limit:?} without the bucket"));
            }
            let Exit::Failure(error) = process.wait().await? else { break };
            // A standby that was in the middle of a backup needs the rest of it.
            let is_expected = match flags {
                "" => error.contains("--offline"),
                // So does one that has seen a backup of which a file was lost, late or refused, unless the operator names its revision.
                _ if error.contains("a later backup that it could not load") => {
                    let filling = self.filling.borrow();
                    let has_gap = filling.bucket_has_lost_files || filling.has_pruned || filling.has_other_history;
                    has_gap || filling.bucket_has_denied_reads || self.plan.replica_lag_ms.is_some()
                }
                _ => error.contains("has only some of the changes") || self.filling.borrow().has_other_history,
            };
            if !is_expected {
                self.violated("needs its bucket", format!("`restore {flags}` fails without the bucket: {error}"));
            }
        }
        self.heal();
        Ok(())
    }

    /// Kills a restore or promotion at any moment, or in its last step, or restarts servers under it.
    async fn interrupt_restore(&self) -> Outcome {
        self.faults.set(self.faults.get() + 1);
        let process = self.start_restore("");
        if self.one_in(3) {
            self.wait_up_to(3_000).await;
        } else {
            let is_loaded = || process.output().contains("promoting") || process.output().contains("restoring");
            within(LOAD_TIMEOUT, || is_loaded() || process.exit().is_some()).await;
            self.wait_up_to([50, 200, 600][self.below(3) as usize]).await;
        }
        if self.one_in(4) {
            self.restart(&self.target).await;
        }
        process.kill();
        // Long enough for short leases to expire.
        self.wait_up_to(10_000).await;
        Ok(())
    }

    async fn has_opened(&self) -> Outcome<bool> {
        Ok(!self.is_target_closed().await? && self.filling.borrow().loaded > 0)
    }

    /// One of the flags that `error` names, or none.
    fn advice(&self, error: &str) -> String {
        let with_revision = |flag: &str| Some(format!("{flag}{}", number_after(error, flag)?));
        let offline = error.contains("--offline").then(|| "--offline".to_owned());
        let mut flags: Vec<String> =
            [with_revision("--revision "), with_revision("--accept-loss "), offline].into_iter().flatten().collect();
        if flags.is_empty() { String::new() } else { flags.swap_remove(self.below(flags.len() as u64) as usize) }
    }

    /// Imports all keys into a cluster that is in use, whose clients then come from the source.
    async fn import(&self) -> Outcome {
        self.heal();
        let revision = self.back_up_everything().await?;
        self.target.client.put(PROBE_KEY, String::new(), 0).await?;
        for _ in 0..ATTEMPTS {
            if self.start_restore("--prefix '' --yes").wait().await? == Exit::Success {
                let marker = self.target.client.put(PROBE_KEY, String::new(), 0).await?;
                let cache = Snapshot { revision, keys: self.target.client.snapshot(0).await?.keys };
                return self.resume_watch(&self.target.client, cache, marker, "an import").await;
            }
        }
        Ok(())
    }

    /// Starts the followers that should run and do not. Returns only with an error.
    async fn supervise(&self) -> Outcome {
        let has_ended = |terminal| self.commands.latest(terminal).is_none_or(|process| process.exit().is_some());
        loop {
            if self.filling.borrow().wants_backup_follow && has_ended(Terminal::BackupFollow) {
                let every = [1, 5][self.below(2) as usize];
                self.commands.start(Terminal::BackupFollow, self.backup_line(&format!("follow --every {every}s")));
            }
            if self.filling.borrow().wants_restore_follow && has_ended(Terminal::RestoreFollow) {
                let flags = format!("--follow {}", self.filling.borrow().follow_flags);
                self.commands.start(Terminal::RestoreFollow, self.restore_line(&flags));
            }
            sleep(RESTART_PAUSE).await;
            let follower = self.commands.latest(Terminal::RestoreFollow);
            let is_done = follower.is_some_and(|it| it.exit() == Some(Exit::Success) && !it.was_terminated());
            if is_done && std::mem::take(&mut self.filling.borrow_mut().wants_restore_follow) {
                self.check_follower_is_done().await?;
            }
        }
    }

    async fn check_follower_is_done(&self) -> Outcome {
        if self.is_target_closed().await? {
            self.violated(
                "false success",
                "`restore --follow` has exited with 0, but the cluster is closed".to_owned(),
            );
        }
        Ok(())
    }

    /// Makes a last change and a backup of it. Returns a revision that the backup has.
    pub(super) async fn back_up_everything(&self) -> Outcome<i64> {
        self.save(false).await?;
        Ok(self.filling.borrow().saved.map_or(0, |saved| saved.revision))
    }

    /// The same. `has_turn`: the caller has the writer's turn. The bucket must work.
    async fn save(&self, has_turn: bool) -> Outcome {
        let turn = if has_turn { None } else { Some(self.writer.turn.lock().await) };
        let revision = self.record_history().await?;
        if self.one_in(3) {
            // The next backup has no keys then.
            self.run_job("create", false).await?;
            self.change_metadata().await?;
        }
        let (history, metadata) = {
            let mut histories = self.histories.borrow_mut();
            (histories.position(), histories.current().metadata.len() - 1)
        };
        drop(turn);
        let mut exit = Exit::Killed;
        for attempt in 1..=ATTEMPTS {
            let has_other_history = self.filling.borrow().has_other_history;
            exit = match attempt == ATTEMPTS && has_other_history {
                true => self.start_destination_anew().await?,
                false => self.run_job("create", false).await?,
            };
            if exit == Exit::Success {
                self.bucket.settle();
                self.filling.borrow_mut().saved = Some(SavedState { history, revision, metadata });
                return Ok(());
            }
            self.wait_up_to(2_000).await;
        }
        Err(format!("no backup succeeds: {exit:?}"))
    }

    /// Runs a `braid backup` command, to its end or until it is killed.
    pub(super) async fn run_job(&self, command: &str, is_killed: bool) -> Outcome<Exit> {
        let process = self.start_job(command);
        if is_killed {
            self.wait_up_to(800).await;
            process.kill();
        }
        process.wait().await
    }

    pub(super) fn start_job(&self, command: &str) -> Rc<Process> {
        self.commands.start(Terminal::BackupJob, self.backup_line(command))
    }

    fn start_restore(&self, flags: &str) -> Rc<Process> {
        let process = self.commands.start(Terminal::Restore, self.restore_line(flags));
        self.filling.borrow_mut().attempts.push(Rc::clone(&process));
        process
    }

    fn backup_line(&self, command: &str) -> String {
        format!("backup {command} s3://{ORIGIN}/braid {}", self.source.flags(self.plan.has_auth))
    }

    fn restore_line(&self, flags: &str) -> String {
        let bucket = if self.plan.replica_lag_ms.is_some() { REPLICA } else { ORIGIN };
        format!("restore s3://{bucket}/braid {flags} {}", self.target.flags(self.plan.has_auth))
    }
}
