//! The leases, users and settings that a standby stores with its keys. They come from the backup that has led to its revision.

use anyhow::{Result, bail};
use braid_archive::manifest::Manifest;
use braid_archive::name::BackupName;
use braid_control::pb::{RestoreCheckpoint, StandbyMetadata};
use bytes::Bytes;
use prost::Message as _;
use ring::digest::{SHA256, digest};

use super::{Round, Shortfall, progress_of};
use crate::backup::metadata;
use crate::backup::point_in_time::RestoredMetadata;
use crate::restore::load::source_root;

/// The stored ones, if they were read at the standby's revision. Otherwise it has stopped within a backup, and they are from near there.
pub fn exact(checkpoint: &RestoreCheckpoint) -> Option<&StandbyMetadata> {
    let revision = progress_of(checkpoint).revision;
    checkpoint.metadata.as_ref().filter(|stored| stored.revision == revision && stored.time > 0)
}

fn has_auth(others: &RestoredMetadata) -> bool {
    source_root(&others.users.users, 0).user.is_some()
}

impl Round<'_> {
    /// Whether the standby has those of the backup `name`, or later ones.
    pub(super) fn has_metadata_of(&self, name: BackupName) -> bool {
        self.checkpoint.metadata.as_ref().is_some_and(|stored| (stored.revision, stored.time) >= name.end().order())
    }

    /// Reads the standby's secret from the newest backup, unless this command has it. Without the secret, calls need root's login.
    pub(super) async fn find_secret(&mut self) -> Result<()> {
        if self.checkpoint.secret_digest.is_empty() || self.target.has_secret() {
            return Ok(());
        }
        let newest = self.newest()?;
        if let Some(manifest) = self.manifest(newest).await? {
            self.read_metadata(newest, &manifest, newest.revision).await?;
            // Only now does the cluster show the key at which an interrupted load continues.
            let shown = self.target.last_restore().await?.checkpoint.and_then(|checkpoint| checkpoint.progress);
            if let Some((known, shown)) = self.checkpoint.progress.as_mut().zip(shown)
                && (known.revision, known.recoveries) == (shown.revision, shown.recoveries)
            {
                known.next_key = shown.next_key;
            }
        }
        Ok(())
    }

    /// Makes sure that the standby gets its source's authentication before it loads the backup `name`, which has `others`. That backup may
    /// be older than the secret, or than the authentication, so the newest intact backup decides.
    ///
    /// # Errors
    /// The source has authentication, but its backups lack the secret.
    pub(super) async fn protect(&mut self, name: BackupName, others: &RestoredMetadata) -> Result<()> {
        let is_loaded = self.progress().revision > 0;
        // The promotion of a loaded standby enables authentication at once, and must not wait for a source that may be lost.
        if self.target.has_secret() || is_loaded && (self.source.is_promotion || !has_auth(others)) {
            return Ok(());
        }
        let later = self.newest_metadata_after(name).await?;
        let (name, latest) = later.as_ref().map_or((name, others), |(name, latest)| (*name, latest));
        if self.target.has_secret() || !has_auth(latest) {
            return Ok(());
        }
        let without_source = match is_loaded {
            true => "promote the standby, which loads these backups",
            false => "restore the backups into empty data directories, without --follow",
        };
        bail!(Shortfall(format!(
            "{} has users but no secret for a standby, so the standby would hold its keys without authentication: upgrade the \
             source and its backup jobs to 0.7.0 or later, finalize the upgrade, and make a new backup; if the source is lost, \
             {without_source}",
            self.shown(name)
        )))
    }

    /// Those of the newest intact backup, if that is later than the backup `name`.
    async fn newest_metadata_after(&mut self, name: BackupName) -> Result<Option<(BackupName, RestoredMetadata)>> {
        let mut later = self.finished();
        later.retain(|other| other.end().order() > name.end().order());
        later.sort_by_key(|other| other.end().order());
        while let Some(newest) = later.pop() {
            if let Some(manifest) = self.manifest(newest).await?
                && let Some(others) = self.read_metadata(newest, &manifest, newest.revision).await?
            {
                return Ok(Some((newest, others)));
            }
        }
        Ok(None)
    }

    /// Those that the backup `name` has for `revision`; `None` if it is broken.
    pub(super) async fn read_metadata(
        &mut self,
        name: BackupName,
        manifest: &Manifest,
        revision: i64,
    ) -> Result<Option<RestoredMetadata>> {
        match metadata::of(&self.source.destination, name, manifest).await? {
            None => bail!(self.replaced(name)),
            Some(Ok(file)) => {
                self.target.use_secret(&file.standby_secret);
                // A backup without the secret is older than the source's authentication, or than its upgrade.
                if !file.standby_secret.is_empty() {
                    self.target.root.replace(Some(source_root(&file.users, name.time)));
                }
                RestoredMetadata::within((name, manifest.clone(), file), revision).map(Some)
            }
            Some(Err(why)) => {
                self.broken.insert(name, format!("its file of leases and users cannot be read: {why}"));
                Ok(None)
            }
        }
    }

    /// What to send for `others`, which the backup `name` has for `revision`. The content is left out if the standby has it.
    pub(super) fn to_store(&self, others: &RestoredMetadata, name: BackupName, revision: i64) -> StandbyMetadata {
        let content = others.content();
        let digest = Bytes::copy_from_slice(digest(&SHA256, &content.encode_to_vec()).as_ref());
        let is_stored = self.checkpoint.metadata.as_ref().is_some_and(|stored| stored.digest == digest);
        let time = if revision == name.revision { name.time } else { 0 };
        StandbyMetadata { revision, time, digest, content: (!is_stored).then_some(content) }
    }
}
