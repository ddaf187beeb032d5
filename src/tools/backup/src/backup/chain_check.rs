//! Checks that the backups on which `braid backup follow` builds still exist, without delaying its saves.
//!
//! The recent backups, which it still replaces, are checked between two saves. All earlier ones are checked by a separate task, which
//! takes minutes if there are hundreds of thousands. Neither sees everything, so what they miss is confirmed with one listing of all.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use braid_archive::chain::BackupChain;
use braid_archive::manifest::Manifest;
use braid_archive::name::BackupName;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::complete_chain::{ManifestCache, Selection};
use super::destination::Destination;
use super::injected_bugs::sabotage;
use super::metadata::StoredMetadata;
use super::say;

/// Minimum time between two checks.
pub const CHECK_EVERY: Duration = Duration::from_secs(60);
/// Pause after a check of the earlier backups, as a multiple of the time that it took.
const PAUSE: u32 = 20;

pub struct ChainCheck {
    destination: Destination,
    /// The newest backup that this run will not replace.
    settled: watch::Sender<BackupName>,
    recent: ManifestCache,
    all: Arc<Mutex<ManifestCache>>,
    /// Ends when no chain seems to lead to `settled`.
    earlier: JoinSet<()>,
}

impl ChainCheck {
    /// `checked` has just been used to find the chain to `settled`.
    pub fn start(destination: Destination, settled: BackupName, checked: ManifestCache) -> Self {
        let (settled, all) = (watch::Sender::new(settled), Arc::new(Mutex::new(checked)));
        let mut check = Self { destination, settled, recent: ManifestCache::default(), all, earlier: JoinSet::new() };
        check.restart_earlier();
        check
    }

    pub fn settle(&self, backup: BackupName) {
        self.settled.send_replace(backup);
    }

    /// Whether the newest backup of `stored` can be restored, as far as the last check of the earlier ones knows. Also looks up which users
    /// that would bring back, because other runs write here too.
    pub async fn check_recent(&mut self, stored: &mut StoredMetadata) -> Result<bool> {
        let settled = *self.settled.borrow();
        let choose = |names: &[BackupName]| {
            // Stands for the chain that leads there.
            let base = BackupName { after: 0, ..settled };
            let links = BackupChain::to_newest(&[names, &[base]].concat()).map_or_else(Vec::new, |chain| chain.links);
            let real =
                |link: BackupName| if link == base { names.contains(&settled).then_some(settled) } else { Some(link) };
            links.into_iter().filter_map(real).collect()
        };
        let Selection { mut whole, newest, .. } = self.recent.pick_recent(&self.destination, settled, choose).await?;
        let has_earlier = self.earlier.try_join_next().is_none() && !self.earlier.is_empty();
        Ok(has_earlier && self.reaches(stored, whole.pop(), newest).await? || self.check_all(stored).await?)
    }

    /// The same, but lists everything now.
    pub async fn check_all(&mut self, stored: &mut StoredMetadata) -> Result<bool> {
        self.earlier.shutdown().await;
        let cluster = stored.newest.cluster;
        let choice = self.all.lock().await.chain(&self.destination, cluster, BackupChain::to_newest).await?;
        self.restart_earlier();
        let is_reached =
            self.reaches(stored, choice.chain.and_then(|mut chain| chain.links.pop()), choice.newest).await?;
        sabotage!(BaseOverlooked, return Ok(true));
        Ok(is_reached)
    }

    /// Whether a chain that ends with `last` has the revision of `stored`.
    async fn reaches(
        &self,
        stored: &mut StoredMetadata,
        last: Option<(BackupName, Manifest)>,
        newest: Option<BackupName>,
    ) -> Result<bool> {
        let own = stored.newest.revision;
        let Some((last, manifest)) = last.filter(|(last, _)| last.revision >= own) else { return Ok(false) };
        if last.revision == self.settled.borrow().revision {
            // The settled backup may have been lost or replaced.
            self.settle(last);
        }
        if last.revision == own
            && let Some(found) = StoredMetadata::of(&self.destination, last, &manifest, newest).await?
        {
            *stored = found;
        }
        Ok(true)
    }

    fn restart_earlier(&mut self) {
        self.earlier.spawn(until_unlinked(self.destination.clone(), self.settled.subscribe(), Arc::clone(&self.all)));
    }
}

async fn until_unlinked(
    destination: Destination,
    settled: watch::Receiver<BackupName>,
    all: Arc<Mutex<ManifestCache>>,
) {
    let mut pause = CHECK_EVERY;
    loop {
        sleep(pause).await;
        let (begun, BackupName { cluster, revision, .. }) = (Instant::now(), *settled.borrow());
        // Later ones come and go during a long listing.
        let choose = move |names: &[BackupName]| {
            let earlier: Vec<BackupName> = names.iter().copied().filter(|name| name.after < revision).collect();
            BackupChain::to_newest(&earlier).map_or_else(Vec::new, |chain| chain.links)
        };
        match all.lock().await.pick(&destination, cluster, choose).await {
            Ok(picked) if picked.whole.last().is_none_or(|(last, _)| last.revision < revision) => return,
            Ok(_) => pause = CHECK_EVERY.max(begun.elapsed() * PAUSE),
            Err(error) => say(format_args!("{error:#}; checking the earlier backups again later")),
        }
    }
}
