//! The leases, users and settings that a standby stores with its keys. They come from the backup that has led to its revision.

use anyhow::{Result, bail};
use braid_archive::manifest::Manifest;
use braid_archive::name::BackupName;
use braid_proto::pb::{RestoreCheckpoint, StandbyMetadata};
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

    /// Makes sure that the standby gets authentication before it loads the backup that `others` belong to. If that backup has
    /// authentication but no secret, the secret and the user root are read from the newest backup.
    ///
    /// # Errors
    /// The newest backup has no secret either, because a release before 0.7.0 has made it.
    pub(super) async fn protect(&mut self, others: &RestoredMetadata) -> Result<()> {
        let has_auth = |others: &RestoredMetadata| source_root(&others.users.users, 0).user.is_some();
        // The promotion of a loaded standby enables authentication at once, and must not wait for a source that may be lost.
        let is_about_to_open = self.source.is_promotion && self.progress().revision > 0;
        if self.target.has_secret() || !has_auth(others) || is_about_to_open {
            return Ok(());
        }
        let newest = self.newest()?;
        let latest = match self.manifest(newest).await? {
            Some(manifest) => self.read_metadata(newest, &manifest, newest.revision).await?,
            None => None,
        };
        let latest = latest.as_ref().unwrap_or(others);
        // Gate::Since0_7: a site below cluster version 0.7 has open peer ports anyway. The standby closes by itself once both have risen.
        if self.target.has_secret()
            || !has_auth(latest)
            || latest.auth_revision > 0
            || !self.target.last_restore().await?.stores_metadata
        {
            return Ok(());
        }
        let without_source = match self.progress().revision {
            0 => "restore the backups into empty data directories, without --follow",
            _ => "promote the standby, which loads these backups",
        };
        bail!(Shortfall(format!(
            "{} has users, but a release before 0.7.0 has made it, so the standby would hold its keys without authentication: \
             upgrade the source and its backup jobs, and make a new backup; if the source is lost, {without_source}",
            self.shown(newest)
        )))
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
