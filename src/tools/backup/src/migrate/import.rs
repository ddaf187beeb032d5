//! Fills the new side with the calls of a restore. That closes the cluster, like a standby, until [`Import::finish`].
//!
//! Until then the cluster has the old side's keys, and of its users only root. It accepts these calls only with the migration's secret.

use anyhow::{Context as _, Result, bail, ensure};
use braid_command::client::{CommandClient, EndpointSession};
use braid_control::admin::{RESTORE_SECRET, RESTORED_RANGES_MAX};
use braid_control::pb::restoration_client::RestorationClient;
use braid_control::pb::{
    BeginRestoreRequest, CompactRestoreRequest, FinishRestoreRequest, GetRestoreRequest, GetRestoreResponse,
    LoadRestoreRequest, ReadRestoredRequest, RestorePart, RestoreProgress, RestoredLease, ShowRestoredRequest,
    UserChange,
};
use braid_proto::etcd::etcdserverpb::{RangeRequest, RangeResponse};
use futures::stream;
use prost::Message as _;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Request, Status};

use super::state_dir::MoveState;
use crate::restore::load::source_root;

/// Approximate bytes of leases and their keys per message.
const LEASE_BYTES: usize = 4 << 20;
/// Seconds for which leased keys stay after a take-over. Only the old side knew the leases' own TTL. Most clients renew theirs several times
/// a minute, so they find out in time that the lease has ended.
pub const UNKNOWN_TTL: i64 = 60;
const START_AGAIN: &str = "Start again with empty directories for the new cluster and for this migration";

pub struct Import {
    /// Names the migration in the new side's checkpoint.
    source: String,
    secret: AsciiMetadataValue,
}

impl Import {
    pub fn new(id: u64, secret: &str) -> Result<Self> {
        let secret = secret.parse().context("the secret in the state directory is damaged")?;
        Ok(Self { source: format!("braid migrate {id:x}"), secret })
    }

    pub fn of(state: &MoveState) -> Result<Self> {
        Self::new(state.id, &state.secret)
    }

    /// Fails unless [`Self::begin`] would succeed. The new side itself checks whether it is empty, and the error says what it has.
    pub async fn must_be_possible(&self, new: &CommandClient) -> Result<()> {
        let GetRestoreResponse { checkpoint, is_unfinished, .. } = last_restore(new).await?;
        if let Some(other) = checkpoint.filter(|other| is_unfinished && other.source != self.source) {
            let what = if other.is_migration { "another migration" } else { "a restore" };
            bail!("it is being filled by {what}, {:?}. Use an empty cluster", other.source);
        }
        self.request_begin(new, true).await
    }

    /// Closes the new side. Idempotent.
    pub async fn begin(&self, new: &CommandClient) -> Result<()> {
        self.request_begin(new, false).await
    }

    async fn request_begin(&self, new: &CommandClient, dry_run: bool) -> Result<()> {
        let request = BeginRestoreRequest { source: self.source.clone(), dry_run, standby: None, is_migration: true };
        let begun = new.call_with_retry(async |session| {
            service(&session).begin_restore(self.request(&session, request.clone())).await
        });
        begun.await.map(drop)
    }

    pub fn secret(&self) -> &AsciiMetadataValue {
        &self.secret
    }

    /// Has the new side copy root from `users`, and enable authentication if they do. Idempotent.
    pub async fn copy_root(&self, new: &CommandClient, users: &[UserChange]) -> Result<()> {
        let root = Some(source_root(users, 0));
        let request = LoadRestoreRequest { source: self.source.clone(), root, ..Default::default() };
        let copied = new.call_with_retry(async |session| {
            service(&session).load_restore(self.request(&session, request.clone())).await
        });
        copied.await.map(drop)
    }

    /// The progress in the checkpoint. Fails unless the new side is still closed by this import, and has all that it has acknowledged.
    pub async fn progress(&self, new: &CommandClient) -> Result<RestoreProgress> {
        let GetRestoreResponse { checkpoint, is_unfinished, .. } = last_restore(new).await?;
        let Some(checkpoint) = checkpoint.filter(|checkpoint| checkpoint.source == self.source) else {
            bail!("it has no record of this migration. {START_AGAIN}");
        };
        ensure!(is_unfinished, "this migration has opened it already: the state directory is an outdated copy");
        let progress = checkpoint.progress.unwrap_or_default();
        ensure!(progress.recoveries == 0, "its regions were recovered, and may have lost keys. {START_AGAIN}");
        Ok(progress)
    }

    /// Records that the new side has everything up to the revision `loaded`, and then loads `part`.
    pub fn load(
        &self,
        session: &EndpointSession,
        loaded: i64,
        part: RestorePart,
    ) -> impl Future<Output = Result<(), Status>> + use<> {
        let sent = part.txns.last().map_or(loaded, |txn| txn.revision);
        let progress = Some(RestoreProgress { revision: loaded, sent, ..RestoreProgress::default() });
        let request =
            LoadRestoreRequest { source: self.source.clone(), part: Some(part), progress, ..Default::default() };
        let (mut service, request) = (service(session), self.request(session, request));
        async move { service.load_restore(request).await.map(drop) }
    }

    /// Discards the history before `revision`, which is at most `loaded`.
    pub async fn compact(&self, session: &EndpointSession, loaded: i64, revision: i64) -> Result<(), Status> {
        self.load(session, loaded, RestorePart::default()).await?;
        let request = CompactRestoreRequest { source: self.source.clone(), revision };
        service(session).compact_restore(self.request(session, request)).await.map(drop)
    }

    /// Returns a revision at which [`Self::read`] sees everything up to `loaded`.
    pub async fn make_readable(&self, new: &CommandClient, loaded: i64) -> Result<i64> {
        let shown = new.call_with_retry(async |session| {
            self.load(&session, loaded, RestorePart::default()).await?;
            let request = ShowRestoredRequest { source: self.source.clone() };
            service(&session).show_restored(self.request(&session, request)).await
        });
        Ok(shown.await?.into_inner().revision)
    }

    /// Returns one response for each range. A message of more than `bytes_max` is an error.
    pub async fn read(
        &self,
        session: &EndpointSession,
        ranges: Vec<RangeRequest>,
        bytes_max: usize,
    ) -> Result<Vec<RangeResponse>, Status> {
        let (mut service, mut responses) = (service(session).max_decoding_message_size(bytes_max), Vec::new());
        for ranges in ranges.chunks(RESTORED_RANGES_MAX) {
            let request = ReadRestoredRequest { source: self.source.clone(), ranges: ranges.to_vec() };
            responses.extend(service.read_restored(self.request(session, request)).await?.into_inner().ranges);
        }
        Ok(responses)
    }

    /// Gives the new side the leases and users of `ending`, and ends its closed state. Idempotent.
    pub async fn finish(&self, new: &CommandClient, loaded: i64, mut ending: RestorePart) -> Result<()> {
        let request =
            |part| FinishRestoreRequest { source: self.source.clone(), part: Some(part), ..Default::default() };
        let leases = std::mem::take(&mut ending.leases);
        let parts = lease_parts(&leases).map(|leases| RestorePart { leases: leases.to_vec(), ..Default::default() });
        let mut requests: Vec<_> = parts.map(request).collect();
        // With a TTL, the new side reads the leases of all keys, which takes too long for a cut-over.
        let unknown_ttl = if ending.end.is_some_and(|end| end.bump > 0) { UNKNOWN_TTL } else { 0 };
        let progress = Some(RestoreProgress { revision: loaded, sent: loaded, ..RestoreProgress::default() });
        requests.push(FinishRestoreRequest { progress, unknown_ttl, ..request(ending) });
        let finished = new.call_with_retry(async |session| {
            service(&session).finish_restore(self.request(&session, stream::iter(requests.clone()))).await
        });
        finished.await.map(drop)
    }

    fn request<T>(&self, session: &EndpointSession, message: T) -> Request<T> {
        let mut request = session.request(message);
        request.metadata_mut().insert(RESTORE_SECRET, self.secret.clone());
        request
    }
}

/// Whether any import or restore keeps the cluster closed.
pub async fn is_unfinished(new: &CommandClient) -> Result<bool> {
    Ok(last_restore(new).await?.is_unfinished)
}

async fn last_restore(new: &CommandClient) -> Result<GetRestoreResponse> {
    let asked =
        new.call_with_retry(async |session| service(&session).get_restore(session.request(GetRestoreRequest {})).await);
    Ok(asked.await?.into_inner())
}

fn service(session: &EndpointSession) -> RestorationClient<Channel> {
    RestorationClient::new(session.channel.clone())
}

/// Divides leases by their size, because a message with too many keys would be rejected.
fn lease_parts(mut leases: &[RestoredLease]) -> impl Iterator<Item = &[RestoredLease]> {
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fitting = leases.iter().take_while(|lease| {
            bytes += lease.encoded_len();
            bytes <= LEASE_BYTES
        });
        let count = fitting.count().max(1);
        leases.split_off(..count)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_parts_are_bounded_by_the_size_of_their_keys() {
        let leases =
            [1, 2, 2, 9, 0, 0].map(|mib| RestoredLease { id: 1, ttl: 1, keys: vec![vec![0; mib << 20].into()] });
        assert_eq!(lease_parts(&leases).map(<[_]>::len).collect::<Vec<_>>(), [2, 1, 1, 2]);
    }
}
