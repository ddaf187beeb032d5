//! Compacts the new side where the old one is compacted, so that it needs no more space than that.

use braid_command::client::EndpointSession;
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::RangeRequest;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use tonic::Status;

use super::fence::UNUSED_KEY;
use super::import::Import;
use super::interruption::Interruption;
use super::state_dir::MigrationDir;

/// Compacts the new side if the old one is compacted beyond `compacted`. Returns the new side's compacted revision.
pub async fn follow(
    old: &EndpointSession,
    new: &EndpointSession,
    state_dir: &mut MigrationDir,
    compacted: i64,
) -> Result<i64, Interruption> {
    let revision = state_dir.state()?.revision;
    let found = first_readable(compacted.max(1), revision, async |at| is_compacted(old, at).await).await;
    let found = found.map_err(Interruption::Old)?;
    if found <= compacted.max(1) {
        return Ok(compacted);
    }
    // A later run must not send changes again whose history is gone, because regions could not tell that they have them.
    state_dir.write()?;
    Import::of(state_dir.state()?)?.compact(new, revision, found).await.map_err(Interruption::New)?;
    Ok(found)
}

/// The first revision from `low` on that is not compacted, but at most `high`. etcd reports it only to calls that read all keys or history.
async fn first_readable(
    mut low: i64,
    mut high: i64,
    is_compacted: impl AsyncFn(i64) -> Result<bool, Status>,
) -> Result<i64, Status> {
    // Usually nothing has been compacted since the last time.
    let mut probe = low;
    while low < high {
        match is_compacted(probe).await? {
            true => low = probe + 1,
            false => high = probe,
        }
        probe = low + (high - low) / 2;
    }
    Ok(high)
}

async fn is_compacted(side: &EndpointSession, revision: i64) -> Result<bool, Status> {
    let request = RangeRequest { key: UNUSED_KEY.into(), revision, count_only: true, ..RangeRequest::default() };
    match KvClient::new(side.channel.clone()).range(side.request(request)).await {
        Err(status) if status.message() == error::COMPACTED.message => Ok(true),
        read => read.map(|_| false),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn compacted_revision_is_found_but_never_beyond_what_was_copied() {
        for compacted in 0..30 {
            let found = first_readable(5, 20, async |at| Ok(at < compacted)).await.expect("nothing fails");
            assert_eq!(found, compacted.clamp(5, 20));
        }
    }
}
