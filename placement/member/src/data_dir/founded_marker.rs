//! `FOUNDED`: the directory's member has taken part in placement's group. The file is outside the member's subdirectory, so it remains if
//! that is lost or its disk is not mounted.

use std::path::Path;
use std::sync::Arc;

use braid_world::{durable, world};

use super::write_retry::WriteRetry;

pub(super) const FILE: &str = "FOUNDED";
const TEMPORARY_FILE: &str = "FOUNDED.tmp";
const TEXT: &str = "Written by braid: the cluster of this directory exists, and must not be created again.\n";

/// Whether `data_dir` has the file. If it cannot be read, it may have.
pub(super) fn is_marked(data_dir: &Path) -> bool {
    data_dir.join(FILE).try_exists().unwrap_or(true)
}

/// Writes the file into `data_dir` once the member `takes_part`, and again if that fails.
pub async fn mark_after(takes_part: impl Future<Output = ()>, data_dir: Arc<Path>) {
    if is_marked(&data_dir) {
        return;
    }
    takes_part.await;
    let mut retry = WriteRetry::default();
    loop {
        let data_dir = Arc::clone(&data_dir);
        let write = move || durable::replace(&data_dir, FILE, TEMPORARY_FILE, TEXT.as_bytes());
        if retry.is_written(FILE, world::off_thread(write).await) {
            return;
        }
        retry.due().await;
    }
}
