//! Defragment does nothing itself, because stores reclaim space in the background. It succeeds once no store is full, so that a script can
//! compact, defragment and then write.
//!
//! Reclaiming takes longer with more data, so the call waits as long as its client does, provided that the data keeps shrinking.

use std::time::Duration;

use braid_proto::id::StoreId;
use braid_proto::pb::FullStore;
use braid_store_client::deadline::Timeouts;
use braid_store_client::retry;
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::Status;
use tonic::metadata::MetadataMap;

use crate::heartbeat::Heartbeater;

/// If the data has not shrunk for this long, there is nothing to reclaim. Some clients have no deadline, and would wait for ever.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);
/// Stores that the error names.
const NAMED_MAX: usize = 3;

/// Waits until no store is full.
///
/// # Errors
/// One still is when the time is up.
pub async fn run(heartbeater: &Heartbeater, metadata: &MetadataMap) -> Result<(), Status> {
    let measure = |deadline| async move {
        let status =
            timeout_at(deadline, heartbeater.fresh_or_last_status()).await.unwrap_or_else(|_| heartbeater.status());
        (status.full.clone(), status.stores.used_bytes)
    };
    wait_for_disk_space(metadata, measure).await
}

/// `measure` returns the full stores and the size of all data, by the time that it is given.
async fn wait_for_disk_space<F>(metadata: &MetadataMap, measure: impl Fn(Instant) -> F) -> Result<(), Status>
where
    F: Future<Output = (Vec<FullStore>, u64)>,
{
    let mut timeouts = Timeouts::of(metadata, STALL_TIMEOUT);
    let (mut least_bytes, mut attempt) = (u64::MAX, 0);
    loop {
        let (full, bytes) = measure(timeouts.deadline).await;
        if full.is_empty() {
            return Ok(());
        }
        if bytes < least_bytes {
            (least_bytes, timeouts) = (bytes, timeouts.prolonged());
        }
        if timeouts.is_over() {
            return Err(still_full(&full));
        }
        sleep_until(timeouts.deadline.min(Instant::now() + retry::pause(attempt))).await;
        attempt += 1;
    }
}

fn still_full(full: &[FullStore]) -> Status {
    let name = |store: &FullStore| format!("{} at {}", StoreId(store.store_id), store.peer_addr);
    let mut names: Vec<String> = full.iter().take(NAMED_MAX).map(name).collect();
    if full.len() > NAMED_MAX {
        names.push(format!("{} more", full.len() - NAMED_MAX));
    }
    Status::resource_exhausted(format!(
        "braid: stores are still full ({}): if you have deleted keys and compacted, repeat with a longer timeout; otherwise do that \
         first, add a store or raise the quota",
        names.join(", ")
    ))
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    /// Whether the call succeeds, and after how many seconds. The store's data shrinks for `shrinks` seconds; it has room after an hour of
    /// that.
    async fn outcome(client_timeout: Option<&str>, shrinks: u64) -> (bool, u64) {
        let (begun, mut metadata) = (Instant::now(), MetadataMap::new());
        if let Some(timeout) = client_timeout {
            metadata.insert("grpc-timeout", timeout.parse().expect("ASCII"));
        }
        let measure = |_| {
            let bytes = 3_600 - begun.elapsed().as_secs().min(shrinks);
            ready((vec![FullStore::default(); usize::from(bytes > 0)], bytes))
        };
        (wait_for_disk_space(&metadata, measure).await.is_ok(), begun.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn it_waits_while_the_data_shrinks_and_the_client_waits() {
        assert_eq!(outcome(None, 3_600).await, (true, 3_600));
        assert_eq!(outcome(Some("2H"), 3_600).await, (true, 3_600));
        assert_eq!(outcome(Some("5S"), 3_600).await, (false, 4));
        assert_eq!(outcome(None, 100).await, (false, 400));
    }
}
