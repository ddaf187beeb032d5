//! Reads and writes what has no revisions: leases, users, roles and settings. They are read as soon as a revision is chosen, before any
//! file is written, so that both belong to the same moment.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use braid_archive::ArchiveReadError;
use braid_archive::block::ArchiveWriter;
use braid_archive::manifest::{Manifest, Moment, Part};
use braid_archive::merge::ArchiveMerger;
use braid_archive::name::BackupName;
use braid_archive::timeline;
use braid_control::pb::archival_client::ArchivalClient;
use braid_control::pb::{ReadOthersRequest, RestorePart, UsersAndSettings};
use prost::Message as _;

use super::destination::Destination;
use super::destination_hold::{self, SourceHistory};
use super::full::{self, FullBackupContext, OTHERS};
use super::history_hold::must_be;
use super::{https, now};

/// What a cluster had besides keys.
pub struct MetadataReading {
    pub moment: Moment,
    /// Leases, users, roles and settings.
    pub metadata: RestorePart,
    /// Read after everything up to the moment's revision.
    pub history: SourceHistory,
}

/// The leases, users, roles and settings that a restore of the newest moment would bring back.
pub struct StoredMetadata {
    pub newest: BackupName,
    /// `None` if that cannot be restored.
    pub users: Option<UsersAndSettings>,
    /// The TTL of each lease.
    leases: BTreeMap<i64, i64>,
}

/// Reads them from `cluster`, whose newest revision was `revision` a moment ago.
pub async fn read(context: &FullBackupContext, cluster: u64, revision: i64) -> Result<MetadataReading> {
    let read = context.client.call_with_retry(async |session| {
        let mut archival = ArchivalClient::new(session.channel.clone()).max_decoding_message_size(usize::MAX);
        // Names no leases, because the cluster would make up a TTL for those that have ended.
        let others = archival.read_others(session.request(ReadOthersRequest::default())).await?.into_inner();
        Ok((others, destination_hold::mark(&session, revision).await?, must_be(cluster, &session).await?))
    });
    let (others, history, newest) = read.await?;
    let moment = Moment { time: now(), revision, read_by: Some(newest) };
    context.note_read(others.encoded_len()).await;
    Ok(MetadataReading { moment, metadata: others, history })
}

/// Writes them as a file of `backup`.
pub async fn put(context: &FullBackupContext, backup: BackupName, run: &str, others: RestorePart) -> Result<Part> {
    let mut writer = ArchiveWriter::begin(Vec::new())?;
    writer.add_metadata(others)?;
    let (bytes, seal) = writer.finish()?;
    let name = format!("{OTHERS}-{run}");
    context.destination.put(backup, &name, bytes).await?;
    Ok(Part { name, bytes: seal.bytes, check: seal.check, ..Part::default() })
}

/// What `backup` has besides keys; `None` if it was deleted. The inner error is about this file alone.
pub async fn of(
    destination: &Destination,
    backup: BackupName,
    manifest: &Manifest,
) -> Result<Option<Result<RestorePart, ArchiveReadError>>> {
    let Some(part) = manifest.files.iter().find(|part| !full::has_keys(part)) else {
        return Ok(Some(Ok(RestorePart::default())));
    };
    let file = match destination.get_if_exists(backup, &part.name).await {
        Err(error) if https::is_refused(&error) => {
            return Ok(Some(Err(ArchiveReadError::Io(std::io::Error::other(format!("{error:#}"))))));
        }
        file => file?,
    };
    Ok(file.map(|file| ArchiveMerger::of([(&file[..], part.seal())]).map(ArchiveMerger::into_metadata)))
}

impl StoredMetadata {
    /// `others` is what `newest` has besides keys; `None` if that is unknown, or cannot be restored.
    pub fn new(newest: BackupName, others: Option<&RestorePart>) -> Self {
        let leases = others.map(|others| timeline::leases_at(others, usize::MAX)).unwrap_or_default();
        Self { newest, users: others.map(timeline::users), leases }
    }

    /// Those of a chain that ends with `last`; `None` if that was deleted. `newest` is the newest finished backup, complete or not.
    pub async fn of(
        destination: &Destination,
        last: BackupName,
        manifest: &Manifest,
        newest: Option<BackupName>,
    ) -> Result<Option<Self>> {
        if let Some(newest) = newest.filter(|newest| newest.revision == last.revision && newest.time > last.time) {
            return Ok(Some(Self::new(newest, None)));
        }
        let others = of(destination, last, manifest).await?.transpose().with_context(|| {
            format!(
                "{} cannot be restored; braid backup create --full backs up everything again",
                destination.shown(last)
            )
        })?;
        Ok(others.map(|others| Self::new(last, Some(&others))))
    }

    /// Makes a backup without keys if `reading`, which is later, has the same revision but other users, roles or settings. Leases count
    /// only `with_leases`, for the last backup of a run: those without keys may come and go all the time.
    pub async fn update(
        &mut self,
        context: &FullBackupContext,
        reading: &MetadataReading,
        with_leases: bool,
    ) -> Result<Option<(BackupName, Manifest)>> {
        let (revision, read) = (self.newest.revision, Self::new(self.newest, Some(&reading.metadata)));
        if reading.moment.revision != revision
            || self.users == read.users && (!with_leases || self.leases == read.leases)
        {
            return Ok(None);
        }
        let moment = reading.moment.after(self.newest);
        let name = BackupName { after: revision, time: moment.time, ..self.newest };
        let files = vec![put(context, name, &full::new_run_id(), reading.metadata.clone()).await?];
        let (moments, SourceHistory { id: history_id, marks }) = (vec![moment], reading.history.clone());
        let manifest = Manifest { revision, after: revision, history_id, marks, moments, files, ..Manifest::default() };
        let manifest = manifest.made_at(name.time);
        context.destination.finish(name, &manifest).await?;
        *self = Self { newest: name, ..read };
        Ok(Some((name, manifest)))
    }
}
