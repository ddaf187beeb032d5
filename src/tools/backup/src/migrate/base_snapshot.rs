//! The old side's snapshot, from which the new side starts.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;

use anyhow::{Context as _, Result};
use braid_command::client::CommandClient;
use braid_command::progress;
use braid_control::pb::UserChange;
use braid_proto::etcd::etcdserverpb::SnapshotRequest;
use braid_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use braid_proto::pb::RestoredTxn;
use braid_snapshot::reader::{EtcdSnapshot, EtcdSnapshotSummary};
use braid_world::durable::BulkWriter;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::clusters::OLD;

/// Parts that are read ahead of sending.
const PARTS_READY: usize = 2;

/// Saves a snapshot at `place`. The file appears only if it is complete and its hash is correct.
pub async fn take(client: &CommandClient, place: &Path) -> Result<EtcdSnapshot> {
    let part = place.with_extension("part");
    let taken = progress::bytes("downloading the snapshot", None);
    let saved = client.call_with_retry(async |session| {
        taken.reset();
        let mut maintenance = MaintenanceClient::new(session.channel.clone()).max_decoding_message_size(usize::MAX);
        let mut pieces = maintenance.snapshot(session.request(SnapshotRequest {})).await?.into_inner();
        let mut out = match File::create(&part) {
            Ok(file) => BulkWriter::new(file),
            Err(error) => return Ok(Err(error)),
        };
        while let Some(piece) = pieces.message().await? {
            taken.inc(piece.blob.len() as u64);
            taken.set_length(taken.position() + piece.remaining_bytes);
            if let Err(error) = out.write_all(&piece.blob) {
                return Ok(Err(error));
            }
        }
        Ok(out.file.sync_all())
    });
    let saved = saved.await.context(OLD)?;
    taken.finish_and_clear();
    saved.with_context(|| format!("cannot write {}", part.display()))?;
    let _hashing = progress::waiting("verifying the hash of the snapshot");
    let whole = part.clone();
    let saved = tokio::task::spawn_blocking(move || EtcdSnapshot::open(&whole, false)).await?;
    let saved = saved.with_context(|| format!("the snapshot of {OLD} cannot be used"))?;
    fs::rename(&part, place)?;
    Ok(saved)
}

/// The changes that create the snapshot's users and roles. Also returns the snapshot.
pub async fn users(saved: EtcdSnapshot) -> Result<(EtcdSnapshot, Vec<UserChange>)> {
    let read = tokio::task::spawn_blocking(move || saved.users().map(|users| (saved, users)));
    read.await?.with_context(|| format!("users of {OLD}"))
}

/// Reads the whole snapshot once, before anything is done with it. The result's compacted revision is the one for the new side.
/// It can be one above the snapshot's revision, where the new side opens at the earliest.
pub async fn check(saved: EtcdSnapshot) -> Result<EtcdSnapshotSummary> {
    let bar = progress::items("verifying the snapshot's changes", None);
    let read = tokio::task::spawn_blocking(move || {
        let mut last_change = 0;
        let summary = saved.read(&mut |part| {
            bar.inc(count_changes(&part.txns));
            last_change = part.txns.last().map_or(last_change, |txn| txn.revision);
            true
        });
        summary.map(|summary| (summary, last_change))
    });
    let (mut summary, last_change) = read.await?.with_context(|| format!("the snapshot of {OLD} cannot be used"))?;
    // Older releases of etcd drop a delete at the compacted revision.
    summary.has_delete_at_compacted |= last_change < summary.compacted;
    Ok(EtcdSnapshotSummary { compacted: summary.compacted_when_restored(), ..summary })
}

/// The snapshot's transactions in parts, and the outcome of reading them.
pub struct SnapshotParts {
    /// In order. Ends after the last part, or after an error.
    pub ready: mpsc::Receiver<Vec<RestoredTxn>>,
    /// The outcome.
    pub reading: JoinHandle<Result<()>>,
}

/// Reads what follows `revision`. `changes` is the total in the snapshot, if known.
pub fn read(place: &Path, revision: i64, changes: Option<u64>) -> SnapshotParts {
    let bar = progress::items("copying the snapshot's changes", changes);
    let (parts, ready) = mpsc::channel(PARTS_READY);
    let place = place.to_owned();
    let reading = tokio::task::spawn_blocking(move || {
        // The hash was checked when the snapshot was saved.
        let saved = EtcdSnapshot::open(&place, true)?;
        saved.read(&mut |part| {
            let (newer, copied): (Vec<_>, Vec<_>) = part.txns.into_iter().partition(|txn| txn.revision > revision);
            bar.dec_length(count_changes(&copied));
            bar.inc(count_changes(&newer));
            newer.is_empty() || parts.blocking_send(newer).is_ok()
        })?;
        Ok(())
    });
    SnapshotParts { ready, reading }
}

fn count_changes(txns: &[RestoredTxn]) -> u64 {
    txns.iter().map(|txn| txn.changes.len() as u64).sum()
}
