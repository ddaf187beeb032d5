//! The secret with which a command begins a restore. The cluster has no users while it is filled, so only the secret keeps others from
//! reading it, or from opening it without its users. Placement stores the secret's hash.

use braid_proto::admin::RESTORE_SECRET;
use braid_proto::pb::RestoreCheckpoint;
use bytes::Bytes;
use ring::digest::{SHA256, digest};
use tonic::Status;
use tonic::metadata::MetadataMap;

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
