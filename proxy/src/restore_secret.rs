//! The secret with which a command fills a cluster whose source has users. Placement stores the secret's hash.
//!
//! Only the secret lets a caller read what is loaded, or open the cluster with other users. It also replaces the command's login, because
//! the cluster has only administrators until it opens, and their passwords change with the source's.

use braid_control::admin::RESTORE_SECRET;
use braid_control::pb::{CheckpointRestoreRequest, RestoreCheckpoint};
use braid_store_client::deadline::Timeouts;
use braid_store_client::read_revision::placement_unavailable;
use bytes::Bytes;
use ring::digest::{SHA256, digest};
use tonic::Status;
use tonic::metadata::MetadataMap;

use crate::context::ProxyContext;
use crate::control_calls::ControlCalls as _;

/// The hash is fast and not hidden, so the secret must be too long to guess.
const SECRET_BYTES_MIN: usize = 16;

/// The hash of a request's secret. Empty if it has none.
pub struct SecretDigest(pub Bytes);

impl SecretDigest {
    pub fn of(metadata: &MetadataMap) -> Result<Self, Status> {
        match metadata.get(RESTORE_SECRET).map(|secret| secret.as_bytes()) {
            None => Ok(Self(Bytes::new())),
            Some(secret) if secret.len() < SECRET_BYTES_MIN => Err(Status::invalid_argument(format!(
                "braid: the secret of a restore must have at least {SECRET_BYTES_MIN} bytes"
            ))),
            Some(secret) => Ok(Self(Bytes::copy_from_slice(digest(&SHA256, secret).as_ref()))),
        }
    }

    /// Fails if the restore of `checkpoint` has another secret.
    pub fn must_match(&self, checkpoint: &RestoreCheckpoint) -> Result<(), Status> {
        if checkpoint.secret_digest.is_empty() || checkpoint.secret_digest == self.0 {
            return Ok(());
        }
        // Its commands would take PERMISSION_DENIED for a sign of the promotion.
        if checkpoint.standby.is_some() {
            return Err(Status::failed_precondition(
                "braid: the backup lacks the secret of this standby's source: upgrade its backup jobs and braid restore to 0.7.0 or \
                 later, or promote the standby with --offline",
            ));
        }
        Err(Status::permission_denied(
            "braid: another command fills this cluster: continue it with the same backup or state directory, or start again with empty data \
             directories",
        ))
    }

    /// The same, but anything other than a migration fails too.
    pub fn must_protect(&self, checkpoint: &RestoreCheckpoint) -> Result<(), Status> {
        if !checkpoint.is_migration {
            return Err(Status::permission_denied("braid: only a migration can read what it has loaded"));
        }
        self.must_match(checkpoint)
    }
}

/// The checkpoint of the restore that fills the cluster, if that restore has a secret.
pub async fn protected_restore(
    context: &ProxyContext,
    timeouts: Timeouts,
) -> Result<Option<RestoreCheckpoint>, Status> {
    let asked = context.placement.checkpoint_restore(CheckpointRestoreRequest::default(), timeouts.deadline).await;
    let stored = asked.map_err(|error| placement_unavailable(error, timeouts))?;
    Ok(stored.checkpoint.filter(|checkpoint| stored.is_unfinished && !checkpoint.secret_digest.is_empty()))
}

/// Whether a request has the secret of the migration that fills the cluster. That command also uses alarms and the member list.
pub async fn is_from_migration(context: &ProxyContext, metadata: &MetadataMap) -> Result<bool, Status> {
    Ok(restore_of_caller(context, metadata).await?.is_some_and(|checkpoint| checkpoint.is_migration))
}

/// The checkpoint of the restore that fills the cluster, if a request has that restore's secret.
pub async fn restore_of_caller(
    context: &ProxyContext,
    metadata: &MetadataMap,
) -> Result<Option<RestoreCheckpoint>, Status> {
    let secret = SecretDigest::of(metadata)?;
    if secret.0.is_empty() {
        return Ok(None);
    }
    let restore = Box::pin(protected_restore(context, context.timeouts(metadata))).await?;
    Ok(restore.filter(|checkpoint| checkpoint.secret_digest == secret.0))
}
