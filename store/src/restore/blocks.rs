//! Restores keys from the compressed blocks of a full backup (`braid_common::backup_blocks`).
//!
//! One request becomes one raft entry. It takes keys until the region ends, the entry is full, or the time is short, and responds with the
//! position after them. If the region may have some of the keys already, the entry has transactions instead of files.

use std::sync::Arc;
use std::time::Duration;

use braid_common::backup_blocks::KeyCursor;
use braid_common::budget::WRITE_COPIES;
use braid_proto::frozen_text::NOT_RESTORED;
use braid_proto::key::{KeyRange, strip_user, user_key};
use braid_proto::pb::refusal::Reason;
use braid_proto::pb::{
    BackupKeys, BackupPosition, Busy, Refusal, RegionEpoch, RegionResponse, RestoreResponse, RestoredChange,
    region_response,
};
use braid_store_core::pipeline::Command;
use braid_store_core::view::Damaged;
use braid_world::world;
use tokio::time::Instant;

use super::{by_revision, rejection, restore_error, submit};
use crate::engine::build_rows;
use crate::region::{RegionPeer, refusal};
use crate::request_scope::RequestScope;

/// The most bytes of files in one entry. Files below 16 MiB are written a second time, when they are merged (`disk::reclaim`).
const FILE_BYTES_MAX: usize = 24 << 20;
/// Files are also at most the store's memory for requests divided by this, so that several entries fit at a time.
const BUDGET_SHARE: usize = 24;
/// The most memory of the transactions in one entry. The region's other requests wait while it evaluates them.
const TRANSACTION_BYTES_MAX: usize = 8 << 20;
/// The pause before a request that has found no memory is sent again, with all its blocks.
const MEMORY_PAUSE_MS: u32 = 300;

/// `once_more`: an earlier request may have loaded the keys.
pub async fn serve(
    region: Arc<RegionPeer>,
    keys: Box<BackupKeys>,
    once_more: bool,
    epoch: RegionEpoch,
    timeout: Duration,
) -> RegionResponse {
    let (begun, first) = (Instant::now(), [KeyRange::single(user_key(&keys.start))]);
    // The range that is read later belongs to this epoch or a newer one. In the second case, the pipeline refuses the command.
    if let Err(refused) = region.admit(RequestScope { epoch, keys: &first }) {
        return *refused;
    }
    if let Some(rejected) = rejection(&region, keys.until, false) {
        return rejected.await;
    }
    let budget = region.context().cluster.budget();
    let file_bytes = world::limit(FILE_BYTES_MAX.min(budget.limit() / BUDGET_SHARE) >> 10) << 10;
    let sizes = || keys.blocks.iter().map(|block| block.uncompressed_bytes as usize);
    let packed: usize = keys.blocks.iter().map(|block| block.compressed.len()).sum();
    let bytes = packed + WRITE_COPIES * (file_bytes.min(sizes().sum()) + sizes().max().unwrap_or(0));
    // A value that is too large for the budget takes half of it, instead of making the backup useless.
    let Some(charge) = budget.try_take(bytes.min(budget.limit() / 2)) else {
        // The request waits at its proxy, which holds the blocks anyway.
        let what = "the store has no memory for a part of a restore".to_owned();
        let busy = Busy { what, retry_after_ms: MEMORY_PAUSE_MS, ..Busy::default() };
        return refusal(Refusal { reason: Some(Reason::Busy(busy)) });
    };

    let peer = Arc::clone(&region);
    let made = world::off_thread(move || (convert(&peer, &keys, once_more, file_bytes, begun + timeout / 2), charge));
    let (command, position, _charge) = match made.await {
        Ok((Ok((command, position)), charge)) => (command, position, charge),
        Ok((Err(why), _)) => return restore_error(format!("{NOT_RESTORED}{why}")),
        Err(why) => return restore_error(format!("{NOT_RESTORED}{why}")),
    };
    let response = region_response::Result::Restore(RestoreResponse { position: Some(position.clone()) });
    if position.changes > 0 {
        let _turn = Arc::clone(&region.restore_turn).lock_owned().await;
        let submitted = submit(region, command, epoch, true, timeout).await;
        if !matches!(submitted.result, Some(region_response::Result::Restore(_))) {
            return submitted;
        }
    }
    RegionResponse { result: Some(response), phases: None }
}

/// Makes the command for the first keys, with at most `file_bytes`. Takes no further key after `deadline`. Blocks.
fn convert(
    region: &RegionPeer,
    keys: &BackupKeys,
    once_more: bool,
    file_bytes: usize,
    deadline: Instant,
) -> Result<(Command, BackupPosition), String> {
    let range = region.handle().region().range();
    let end = strip_user(&range.end).unwrap_or_default();
    let mut cursor = KeyCursor::new(keys, &end)?;
    let make_internal = |change: &mut RestoredChange| change.kv.iter_mut().for_each(|kv| kv.key = user_key(&kv.key));
    let own = KeyRange::user(&keys.start, if keys.end.is_empty() { &[0] } else { &keys.end[..] }).intersect(&range);
    // Only a leader makes the files.
    if once_more || !region.leads() || !region.data().has_nothing_in(&own).map_err(|Damaged(what)| what)? {
        let mut txns = cursor.transactions(file_bytes.min(TRANSACTION_BYTES_MAX))?;
        txns.iter_mut().flat_map(|txn| &mut txn.changes).for_each(make_internal);
        return Ok((Command::Restore(by_revision(txns)), BackupPosition { is_repeat: true, ..cursor.position }));
    }
    let rows = build_rows(&region.data().database(), |bytes| {
        let room = if Instant::now() < deadline { file_bytes.saturating_sub(bytes) } else { 0 };
        let mut history = cursor.next_key(room)?;
        history.iter_mut().flatten().for_each(|(_, change)| make_internal(change));
        Ok(history)
    })?;
    Ok((Command::Load(rows), cursor.position))
}

#[cfg(test)]
mod tests {
    use braid_common::backup_blocks::pack;
    use braid_proto::etcd::mvccpb::KeyValue;
    use braid_proto::id::RegionId;
    use braid_proto::pb::{BackupBlock, RestoreRequest, region_request};
    use braid_scripts::rng::TestRng;

    use super::*;
    use crate::tests::{TestStore, until};

    const KEYS: usize = 30;

    /// One block for each key, whose megabyte cannot be compressed.
    fn blocks() -> Vec<BackupBlock> {
        let mut rng = TestRng::new(1);
        let block = |number: usize| {
            let (key, value) = (format!("k{number:02}").into(), rng.bytes(1 << 20).into());
            let kv = Some(KeyValue { key, value, create_revision: 5, version: 1, ..KeyValue::default() });
            pack([(5, RestoredChange { kv, sub: number as u32, deleted: false })])
        };
        (0..KEYS).flat_map(block).collect()
    }

    async fn send(store: &TestStore, blocks: &[BackupBlock]) -> Result<BackupPosition, String> {
        let keys = BackupKeys { blocks: blocks.to_vec(), is_last: true, until: 9, ..BackupKeys::default() };
        let start = format!("k{:02}", KEYS - blocks.len()).into();
        let request = RestoreRequest { keys: Some(Box::new(BackupKeys { start, ..keys })), ..Default::default() };
        match store.call(1, region_request::Op::Restore(request)).await.result {
            Some(region_response::Result::Restore(response)) => Ok(response.position.expect("it was sent blocks")),
            Some(region_response::Result::Error(error)) => Err(error.message),
            Some(region_response::Result::Refusal(Refusal { reason: Some(Reason::Busy(busy)) })) => Err(busy.what),
            other => panic!("{other:?}"),
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_request_fills_one_file_and_can_be_repeated() {
        let (store, blocks) = (TestStore::open(1), blocks());
        let region = store.regions.get(RegionId(1)).expect("just created");
        until("the region has a leader", async || region.leads()).await;

        let mut damaged = blocks.clone();
        damaged.swap(3, 4);
        let why = send(&store, &damaged).await.expect_err("the keys are out of order");
        assert!(why.starts_with(NOT_RESTORED) && why.contains("k03"), "{why}");

        // The file and one block would fit, but not all blocks beside them.
        let budget = region.context().cluster.budget().clone();
        let others = budget.take_anyway(budget.available() / 8 * 7 - WRITE_COPIES * (FILE_BYTES_MAX + (2 << 20)));
        assert!(send(&store, &blocks).await.expect_err("there is no room").contains("no memory"));
        drop(others);

        let first = send(&store, &blocks).await.expect("sound");
        assert!((16..=24).contains(&first.blocks) && !first.is_repeat, "{first:?}");
        assert_eq!((first.changes, first.next_key), (first.blocks.into(), format!("k{:02}", first.blocks).into()));
        let again = send(&store, &blocks).await.expect("the region skips what it has");
        assert!((1..=8).contains(&again.blocks) && again.is_repeat, "{again:?}");
        let rest = send(&store, &blocks[first.blocks as usize..]).await.expect("sound");
        assert!((first.blocks + rest.blocks) as usize == KEYS && !rest.is_repeat, "{rest:?}");

        let files = region.data().database().live_files().expect("listed");
        let rows = files.iter().filter(|file| file.column_family_name == crate::engine::LATEST);
        assert_eq!(rows.map(|file| file.num_entries).sum::<u64>(), KEYS as u64);
        assert_eq!(budget.held(), 0);
        drop(region);
        store.close().await;
    }
}
