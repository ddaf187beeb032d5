//! Whether the stores of this process have the data that their regions rely on. Placement's leader says so in its answers to heartbeats,
//! and the process's `/readyz` passes it on.

use std::collections::BTreeMap;
use std::time::Duration;

use braid_common::readiness::ReadinessState;
use braid_proto::id::StoreId;
use braid_proto::pb::Readiness;
use parking_lot::Mutex;
use tokio::time::Instant;

static STORES: Mutex<BTreeMap<StoreId, (Instant, ReadinessState)>> = Mutex::new(BTreeMap::new());

/// Records what placement's leader has answered to a heartbeat of `store`.
pub(crate) fn record(store: StoreId, word: Option<&Readiness>) {
    let mut stores = STORES.lock();
    let (since, standing) = stores.entry(store).or_insert_with(|| (Instant::now(), ReadinessState::default()));
    *standing = standing.after(word, since.elapsed());
}

/// Whether a store of this process has its data.
///
/// # Errors
/// What is missing, or that it is not known.
pub fn of(store: StoreId) -> Result<(), String> {
    let stores = STORES.lock();
    let Some((since, standing)) = stores.get(&store) else {
        return ReadinessState::default().check_ready(Duration::ZERO);
    };
    standing.check_ready(since.elapsed())
}
