//! Gathers the writes of a [batch](braid_world::batch). At its end, each region takes all of its own under one lock, and their old records
//! are looked up in a row, while RocksDB's code and indexes are in the processor's caches.
//!
//! The order of writes is still decided when they take the lock (rules N1, O6).

use std::cell::RefCell;
use std::sync::Arc;
use std::task::Waker;

use braid_proto::pb::RegionEpoch;
use braid_store_core::pipeline::Command;
use braid_world::batch;

use super::{RegionPeer, Requester, ResponseSender};

/// The most writes that are gathered, which limits how long a region is locked for them.
const WRITES_MAX: usize = 64;

/// The arguments of [`RegionPeer::submit`].
pub struct BatchedWrite {
    pub command: Command,
    pub epoch: RegionEpoch,
    pub span_ok: bool,
    pub auth_version: Option<u64>,
    pub reply: ResponseSender,
    pub on_lock_wait: Option<Waker>,
}

/// A write is `None` once its region has taken it.
type BatchedWrites = Vec<(Arc<RegionPeer>, Option<BatchedWrite>)>;

thread_local! {
    static GATHERED: RefCell<BatchedWrites> = const { RefCell::new(Vec::new()) };
}

/// Submits `write` together with the others of its batch.
pub fn gather(region: Arc<RegionPeer>, write: BatchedWrite) {
    let count = GATHERED.with_borrow_mut(|gathered| {
        gathered.push((region, Some(write)));
        gathered.len()
    });
    match count {
        1 => batch::at_end(submit),
        WRITES_MAX.. => submit(),
        _ => {}
    }
}

fn submit() {
    let mut gathered = GATHERED.take();
    let mut rest = &mut gathered[..];
    while let Some(((region, first), later)) = rest.split_first_mut() {
        if first.is_some() {
            let others = later.iter_mut().filter(|(other, _)| Arc::ptr_eq(other, region)).map(|(_, write)| write);
            let (arrived_ms, log_us) = (region.context.now(), region.handle.slow_log_us());
            region.with_pipeline(|pipeline, effects| {
                for write in std::iter::once(first).chain(others).filter_map(Option::take) {
                    let requester =
                        Requester::new(write.reply, write.on_lock_wait, arrived_ms, pipeline.wait_times(), log_us);
                    pipeline.submit(
                        requester.authorized_by(write.auth_version),
                        write.command,
                        write.epoch,
                        write.span_ok,
                        effects,
                    );
                }
            });
        }
        rest = later;
    }
    // The next batch uses the same memory.
    gathered.clear();
    gathered.append(&mut GATHERED.take());
    GATHERED.set(gathered);
}
