//! How many files of live records gather in level 0 before RocksDB compacts them.
//!
//! A compaction of level 0 rewrites the whole next level, so more files at once are cheaper. But a range steps over every version of its
//! keys in these files. Among many keys few are written twice, so the number grows with the data.

use std::sync::Arc;

use braid_rows::DB;
use braid_world::world;

use super::key::LATEST;

/// RocksDB's default, with which a database is opened.
pub const FILES_MIN: u64 = 4;
/// With memtables of the default size, these are as large as the next level. RocksDB compacts them then in any case.
const FILES_MAX: u64 = 8;
/// Live records that allow one file: four times a file of the default size.
const BYTES_PER_FILE: u64 = 128 << 20;

/// Tells RocksDB the number that suits the data of `db`, unless that is `current`.
pub async fn adapt(db: Arc<DB>, current: &mut u64) {
    let files = wanted(&db);
    if std::mem::replace(current, files) == files {
        return;
    }
    // The setting takes effect even if it cannot be stored.
    if let Ok(Err(error)) = world::off_thread(move || set(&db, files)).await {
        tracing::warn!(%error, files, "cannot store the number of files at which RocksDB compacts level 0");
    }
}

fn wanted(db: &DB) -> u64 {
    let bytes =
        db.cf_handle(LATEST).and_then(|latest| db.property_int_value_cf(latest, "rocksdb.live-sst-files-size").ok()?);
    bytes.map_or(FILES_MIN, files_for)
}

fn files_for(bytes: u64) -> u64 {
    (bytes / BYTES_PER_FILE).clamp(FILES_MIN, FILES_MAX)
}

/// Lets `files` gather. Blocks on the disk.
fn set(db: &DB, files: u64) -> Result<(), braid_rows::Error> {
    let latest = db.cf_handle(LATEST).expect("a family of the engine");
    db.set_options_cf(latest, &[("level0_file_num_compaction_trigger", &files.to_string())])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::tests::open;

    #[test]
    fn more_files_gather_above_more_data() {
        assert_eq!([0, 600, 800, 1_024, 1 << 20].map(|mib| files_for(mib << 20)), [4, 4, 6, 8, 8]);
        let dir = tempfile::tempdir().unwrap();
        let db = open(&dir);
        let latest = db.cf_handle(LATEST).unwrap();
        set(&db, FILES_MAX).unwrap();
        for _ in 1..FILES_MAX {
            db.put_cf(latest, b"key", b"value").unwrap();
            db.flush_cf(latest).unwrap();
        }
        db.disk().unwrap().wait_for_compact(&rocksdb::WaitForCompactOptions::default()).unwrap();
        assert_eq!(db.live_files().unwrap().len(), 7);
        assert_eq!(wanted(&db), FILES_MIN);
    }
}
