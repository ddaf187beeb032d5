//! Faults after which the source has another history: a recovery as in the manual, and a rollback of all its data directories.

use std::time::Duration;

use braid_control::pb::{RecoverRequest, StoreListRequest};
use tokio::time::sleep;
use tonic::Status;

use super::commands::Exit;
use super::site::SiteShape;
use super::state::all_keys;
use super::{Disaster, Outcome, within};
use crate::net::ComputerId;
use crate::server::number;

/// A standby that works has loaded a backup by then.
const LOAD_TIMEOUT: Duration = Duration::from_secs(6);
/// Every store has heard from placement by then.
const HEARTBEATS: Duration = Duration::from_secs(2);

impl Disaster {
    /// Loses two of three replicas, and continues with one that lacks the last writes. A lone server only recovers its placement.
    pub(super) async fn recover_source(&self) -> Outcome {
        let (_turn, source) = (self.writer.turn.lock().await, &self.source);
        let (lost, survivor) = match source.alive()[..] {
            [.., one, other, survivor] => (vec![one, other], survivor),
            [only] => (Vec::new(), only),
            // One store is left, and its placement has not lost anything.
            _ => return Ok(()),
        };
        let kept = self.record_history().await?;
        if lost.is_empty() {
            // The flag is ignored unless a start without it lies between.
            source.kill(&[survivor]).await;
            source.start(&[survivor]).await;
            self.record_history().await?;
            source.kill(&[survivor]).await;
        } else {
            self.wait_for_replicas().await?;
            source.kill(&[survivor]).await;
            self.write_what_will_be_lost(kept).await?;
            source.lose(&lost).await;
        }
        let (cache, highest) = (self.cache(), self.highest.get());
        match self.plan.source {
            SiteShape::SEPARATE_STORES => source.start(&[survivor]).await,
            _ => source.force_new_cluster(survivor).await?,
        }
        if !lost.is_empty() {
            self.recover_regions(&lost).await?;
        }
        self.begin_other_history().await?;
        self.check_leases_have_ended().await?;
        let marker = self.record_history().await?;
        // A placement that has lost nothing just continues, even if it was rolled back before.
        let used = if self.plan.source == SiteShape::SEPARATE_STORES { cache.revision } else { highest };
        if marker <= used {
            self.violated("reused revision", format!("after a recovery, a put has got revision {marker} again"));
        }
        self.resume_watch(&source.client, cache, marker, "a recovery").await
    }

    /// Checks that no lease from before a recovery can be renewed (rule L7). The caller has the writer's turn.
    async fn check_leases_have_ended(&self) -> Outcome {
        sleep(HEARTBEATS).await;
        for id in self.source.client.metadata().await?.leases {
            if self.source.client.renew(id).await? {
                self.violated("renewed after a loss", format!("the recovered source has renewed the lease {id}"));
            }
        }
        Ok(())
    }

    /// Copies the data directories, and returns to the copies after some writes. Their revisions are then used again.
    pub(super) async fn roll_back_source(&self) -> Outcome {
        let _turn = self.writer.turn.lock().await;
        let kept = self.record_history().await?;
        let copies = self.source.copy_dirs().await;
        let writes = self.write_what_will_be_lost(kept).await?;
        self.source.replace_dirs(copies).await;
        self.begin_other_history().await?;
        for _ in 0..self.below(2 * writes) {
            self.put_next().await?;
        }
        if self.run_job("create", false).await? != Exit::Success {
            self.start_destination_anew().await?;
        }
        for _ in 0..self.below(3 * writes) {
            self.put_next().await?;
        }
        Ok(())
    }

    /// Moves all backups aside, so that the commands can keep their destination, and makes a full backup.
    pub(super) async fn start_destination_anew(&self) -> Outcome<Exit> {
        self.bucket.settle();
        self.bucket.files().iter().for_each(|path| self.bucket.lose(path));
        self.filling.borrow_mut().has_pruned = true;
        self.run_job("create --full", false).await
    }

    async fn begin_other_history(&self) -> Outcome {
        self.filling.borrow_mut().has_other_history = true;
        self.begin_history().await
    }

    /// Makes some changes after the revision `kept`, which usually reach the backups and the standby. Returns their number.
    async fn write_what_will_be_lost(&self, kept: i64) -> Outcome<u64> {
        let writes = 2 + self.below(10);
        for _ in 1..writes {
            self.change().await?;
        }
        let last = self.record_history().await?;
        self.histories.borrow_mut().current().lost_after = Some(kept);
        if !self.one_in(4) {
            self.run_job("create", false).await?;
            within(LOAD_TIMEOUT, || self.filling.borrow().loaded >= last).await;
        }
        Ok(writes)
    }

    /// Waits until every store has a replica of every region, so that any of them can be the survivor.
    async fn wait_for_replicas(&self) -> Outcome {
        let replicated = self.source.client.call("replicate all regions", async |session| {
            let stores = session.admin().store_list(session.request(StoreListRequest {})).await?.into_inner().stores;
            let is_whole = stores.len() == 3
                && stores.iter().all(|it| it.replicas > 0 && it.replicas == stores[0].replicas && it.receiving == 0);
            if is_whole { Ok(()) } else { Err(Status::unavailable("some replicas are missing")) }
        });
        replicated.await
    }

    /// Does what `braid admin recover` does, until all keys can be read.
    async fn recover_regions(&self, lost: &[ComputerId]) -> Outcome {
        let recovered = self.source.client.call("recover the regions", async |session| {
            let stores = session.admin().store_list(session.request(StoreListRequest {})).await?.into_inner().stores;
            let stores = stores.into_iter().filter(|store| number(&store.name).is_some_and(|it| lost.contains(&it)));
            let lost = stores.filter_map(|store| store.store).map(|store| store.id).collect();
            let request = RecoverRequest { lost, go: true, exactly: true, ..Default::default() };
            let response = session.admin().recover(session.request(request)).await?.into_inner();
            let is_done = response.decided > 0 && response.back == response.decided && response.regions.is_empty();
            if !is_done {
                return Err(Status::unavailable(format!("{response:?}")));
            }
            session.kv().range(session.request(all_keys())).await
        });
        recovered.await.map(drop)
    }
}
