//! The faults while a target is filled: of commands, servers and the bucket. [`super::source_faults`] has those that change the source's
//! history.

use braid_proto::error;
use braid_proto::etcd::etcdserverpb::CompactionRequest;

use super::bucket::BucketOutage;
use super::commands::Terminal;
use super::session::unless;
use super::site::Site;
use super::{Disaster, Outcome};
use crate::computers;

/// A lost file is one of so many that were written last.
const RECENT_FILES: u64 = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DisasterFault {
    /// `backup follow` or `restore --follow` is killed or asked to stop. Its supervisor starts it again.
    FollowerEnds,
    KilledBackup,
    FullBackup,
    Prune,
    /// The source compacts its history.
    Compaction,
    SourceRestart,
    TargetRestart,
    BucketOutage,
    LostFile,
    Recovery,
    Rollback,
}

impl DisasterFault {
    pub const ALL: [Self; 11] = [
        Self::FollowerEnds,
        Self::KilledBackup,
        Self::FullBackup,
        Self::Prune,
        Self::Compaction,
        Self::SourceRestart,
        Self::TargetRestart,
        Self::BucketOutage,
        Self::LostFile,
        Self::Recovery,
        Self::Rollback,
    ];
}

impl Disaster {
    /// Deals one of the plan's faults, if it has any.
    pub(super) async fn deal_fault(&self) -> Outcome {
        let faults = &self.plan.faults;
        let Some(fault) = faults.get(self.below(faults.len().max(1) as u64) as usize) else { return Ok(()) };
        tracing::info!(at = ?computers::elapsed(), "fault: {fault:?}");
        self.faults.set(self.faults.get() + 1);
        match fault {
            DisasterFault::FollowerEnds => self.end_follower(),
            DisasterFault::KilledBackup => {
                self.run_job(if self.one_in(2) { "create --full" } else { "create" }, true).await?;
            }
            DisasterFault::FullBackup => _ = self.run_job("create --full", false).await?,
            DisasterFault::Prune => {
                self.filling.borrow_mut().has_pruned = true;
                self.run_job("prune", self.one_in(3)).await?;
            }
            DisasterFault::Compaction => self.compact_source().await?,
            DisasterFault::SourceRestart => self.restart(&self.source).await,
            DisasterFault::TargetRestart => self.restart(&self.target).await,
            DisasterFault::BucketOutage => self.disrupt_bucket().await?,
            DisasterFault::LostFile => self.lose_file(),
            DisasterFault::Recovery => Box::pin(self.recover_source()).await?,
            DisasterFault::Rollback => Box::pin(self.roll_back_source()).await?,
        }
        Ok(())
    }

    /// Ends the faults that last.
    pub(super) fn heal(&self) {
        self.bucket.set_outage(None);
        self.bucket.set_lag(0);
        self.bucket.settle();
    }

    /// Restarts one machine, or all. In that case, one of them runs without a quorum for a while.
    pub(super) async fn restart(&self, site: &Site) {
        let all = site.alive();
        let first = [all[self.below(all.len() as u64) as usize]];
        site.kill(if self.one_in(2) { &all } else { &first }).await;
        self.wait_up_to(2_000).await;
        site.start(&first).await;
        self.wait_up_to(5_000).await;
        site.start(&all).await;
    }

    fn end_follower(&self) {
        let terminal = if self.one_in(2) { Terminal::BackupFollow } else { Terminal::RestoreFollow };
        match self.commands.latest(terminal) {
            Some(process) if self.one_in(2) => process.terminate(),
            _ => self.commands.kill(terminal),
        }
    }

    async fn compact_source(&self) -> Outcome {
        let _turn = self.writer.turn.lock().await;
        let request = CompactionRequest { revision: self.record_history().await?, physical: false };
        let compacted = self.source.client.call("compact", async |session| {
            unless(session.kv().compact(session.request(request)).await, &error::COMPACTED)
        });
        compacted.await.map(drop)
    }

    async fn disrupt_bucket(&self) -> Outcome {
        let outages = [BucketOutage::Total, BucketOutage::Silent, BucketOutage::Partial, BucketOutage::ReadsDenied];
        if self.one_in(2) {
            // The standby has something to read then.
            self.run_job("create", false).await?;
        }
        let outage = outages[self.below(4) as usize];
        self.filling.borrow_mut().bucket_has_denied_reads |= matches!(outage, BucketOutage::ReadsDenied);
        self.bucket.set_outage(Some(outage));
        let job = self.start_job("create");
        self.wait_up_to(8_000).await;
        self.bucket.set_outage(None);
        job.wait().await.map(drop)
    }

    fn lose_file(&self) {
        if let Some(path) = self.bucket.files().get(self.below(RECENT_FILES) as usize) {
            tracing::info!("the bucket loses {path}");
            self.bucket.lose(path);
            self.filling.borrow_mut().bucket_has_lost_files = true;
        }
    }
}
