//! What a standby must do once the faults have ended: catch up, unless its source has another history, and tell the truth in `health`.

use std::time::Duration;

use braid_control::pb::HealthRequest;
use tokio::time::{Instant, sleep};

use super::commands::{Exit, Terminal, number_after};
use super::session::SiteClient;
use super::{Disaster, Outcome, within};

/// A standby has all backups by then. It waits ten seconds before it bridges a gap, and up to eight after a failure.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(40);
/// `health` has noticed a change by then.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(15);
/// Both sites warn by then that `backup follow` has stopped.
const LATE_TIMEOUT: Duration = Duration::from_secs(120);
const HEALTH_INTERVAL: Duration = Duration::from_secs(1);

impl Disaster {
    pub(super) async fn check_standby(&self) -> Outcome {
        self.heal();
        let revision = self.back_up_everything().await?;
        let has_caught_up = || self.filling.borrow().loaded >= revision;
        let (has_other_history, has_lost_files) =
            (self.filling.borrow().has_other_history, self.filling.borrow().bucket_has_lost_files);
        if !within(CATCH_UP_TIMEOUT, has_caught_up).await && has_lost_files {
            self.run_job("create --full", false).await?;
            within(CATCH_UP_TIMEOUT, has_caught_up).await;
        }
        let (target, loaded) = (&self.target.client, self.filling.borrow().loaded);
        // After a rollback, the standby may be ahead of its source.
        if !has_caught_up() || self.has_what_source_lost() {
            if !has_other_history {
                let output = self.commands.latest(Terminal::RestoreFollow).map(|it| it.output()).unwrap_or_default();
                let last = output.lines().last().unwrap_or_default();
                let text = format!("the standby stays at revision {loaded} of {revision}, and has last said {last:?}");
                self.violated("standby stalls", text);
            }
            if !becomes(target, "standby", true, HEALTH_TIMEOUT).await? {
                self.violated("untrue health", format!("a standby that stays at revision {loaded} is healthy"));
            }
            if self.one_in(2) {
                self.accept_loss(revision).await;
            }
        } else if !has_other_history {
            if !becomes(target, "standby", false, HEALTH_TIMEOUT).await? {
                let found = findings(target, "standby").await?;
                self.violated("untrue health", format!("a standby that has caught up reports {found:?}"));
            } else if self.plan.follows && self.one_in(8) {
                self.check_stopped_backups().await?;
            }
        }
        Ok(())
    }

    /// Whether the standby has loaded changes that a recovery or a rollback has undone since.
    pub(super) fn has_what_source_lost(&self) -> bool {
        let (filling, histories) = (self.filling.borrow(), self.histories.borrow());
        filling.followed.is_some_and(|followed| {
            let history = &histories.0[followed];
            let kept =
                history.lost_after.filter(|kept| followed < histories.position() && *kept < filling.loaded_of_followed);
            kept.is_some_and(|kept| history.keys_at(kept) != history.keys_at(filling.loaded_of_followed))
        })
    }

    /// Lets the standby cross over to the source's new history, if its command offers that. It may still refuse.
    async fn accept_loss(&self, revision: i64) {
        let output = self.commands.latest(Terminal::RestoreFollow).map(|it| it.output()).unwrap_or_default();
        if let Some(own) = number_after(&output, "--accept-loss ") {
            self.filling.borrow_mut().follow_flags = format!("--accept-loss {own}");
            self.commands.kill(Terminal::RestoreFollow);
            within(CATCH_UP_TIMEOUT, || self.filling.borrow().loaded >= revision).await;
        }
    }

    /// Stops `backup follow` for good, while clients go on writing.
    async fn check_stopped_backups(&self) -> Outcome {
        let follower = self.commands.latest(Terminal::BackupFollow).filter(|process| process.exit().is_none());
        let Some(follower) = follower else { return Ok(()) };
        self.filling.borrow_mut().wants_backup_follow = false;
        follower.terminate();
        if follower.wait().await? != Exit::Success {
            return Ok(());
        }
        let (source, target) = futures::try_join!(
            becomes(&self.source.client, "backup_late", true, LATE_TIMEOUT),
            becomes(&self.target.client, "standby", true, LATE_TIMEOUT)
        )?;
        for (site, _) in [("source", source), ("standby", target)].into_iter().filter(|(_, warns)| !warns) {
            self.violated(
                "untrue health",
                format!("the {site} is healthy {LATE_TIMEOUT:?} after backups have stopped"),
            );
        }
        Ok(())
    }
}

/// Waits for at most `limit` until `health` has a finding whose kind begins with `kind`, or until it has none. Returns whether it has come
/// to that.
async fn becomes(client: &SiteClient, kind: &str, has_finding: bool, limit: Duration) -> Outcome<bool> {
    let begun = Instant::now();
    while findings(client, kind).await?.is_empty() == has_finding {
        if begun.elapsed() > limit {
            return Ok(false);
        }
        sleep(HEALTH_INTERVAL).await;
    }
    Ok(true)
}

async fn findings(client: &SiteClient, kind: &str) -> Outcome<Vec<String>> {
    let health =
        client.call("ask for health", async |it| it.admin().health(it.request(HealthRequest {})).await).await?;
    Ok(health.into_inner().findings.into_iter().filter(|it| it.kind.starts_with(kind)).map(|it| it.text).collect())
}
