//! Lookups of many keys at once, and lookups that do not wait for the disk.

use std::cell::RefCell;

use super::*;

/// A database whose files have these rows, and whose caches have none.
fn cold(dir: &TempDir, keys: u32, row_bytes: usize) -> (DB, Vec<[u8; 4]>) {
    let (db, keys): (_, Vec<_>) = (on_disk(dir), (0..keys).map(u32::to_be_bytes).collect());
    let family = db.cf_handle("one").unwrap();
    keys.iter().for_each(|key| db.put_cf(family, key, vec![7; row_bytes]).unwrap());
    db.flush_cf(family).unwrap();
    (db, keys)
}

fn cached(db: &DB, keys: &[[u8; 4]]) -> usize {
    keys.iter().filter(|key| from_caches(|| db.get_cf(db.cf_handle("one").unwrap(), key)).is_some()).count()
}

#[test]
fn many_lookups_find_what_single_ones_do() {
    let dir = tempfile::tempdir().unwrap();
    let db = on_disk(&dir).with_buffer(BufferOptions { bytes: 1 << 20, kept: Some(("one", 4 << 10)) });
    let (family, mut random) = (db.cf_handle("one").unwrap(), Dice(5));
    for round in 0..60_u8 {
        for _ in 0..20 {
            let (key, bytes) = ([random.below(200) as u8], if random.below(30) == 0 { 5_000 } else { 9 });
            match random.below(3) {
                0 => db.delete_cf(family, key).unwrap(),
                _ => db.put_cf(family, key, vec![round; bytes]).unwrap(),
            }
        }
        match random.below(8) {
            0 => db.flush_cf(family).unwrap(),
            1 => db.spill().unwrap(),
            2 => {
                let mut batch = WriteBatch::new();
                batch.delete_range_cf(family, [round], [round + 9]);
                db.write(batch).unwrap();
            }
            _ => {}
        }
        // In any order, and some of them twice.
        let keys: Vec<_> = (0..random.below(150)).map(|_| [random.below(250) as u8]).collect();
        let many: Vec<_> = db.get_many_cf(family, &keys).map(|row| row.unwrap().map(|row| row.to_vec())).collect();
        assert_eq!(many, keys.iter().map(|key| db.get_cf(family, key).unwrap()).collect::<Vec<_>>());
        // A snapshot uses no rows that were read ahead, or kept.
        assert_eq!(many, keys.iter().map(|key| db.snapshot().get_cf(family, key).unwrap()).collect::<Vec<_>>());
        db.warm_cf(family, &keys, 2);
    }
}

#[test]
fn what_was_read_ahead_is_not_looked_up_again() {
    let dir = tempfile::tempdir().unwrap();
    let (db, keys) = cold(&dir, 3, 9);
    let db = db.with_buffer(BufferOptions { bytes: 1 << 20, kept: Some(("one", 0)) });
    let family = db.cf_handle("one").unwrap();
    let (present, absent) = (keys[1], [9; 4]);
    db.warm_cf(family, &[absent, present], 1);
    // Behind the buffer's back, so that a lookup would show.
    let (files, handle) = db.on_disk(family).unwrap();
    [present, absent].iter().for_each(|key| files.put_cf(handle, key, [1]).unwrap());
    assert_eq!([present, absent].map(|key| db.get_cf(family, key).unwrap()), [Some(vec![7; 9]), None]);
    assert!(!db.get_pinned_cf(family, present).unwrap().unwrap().is_from_buffer(), "other replicas lack it");
}

#[test]
fn large_rows_are_read_only_when_they_are_taken() {
    let dir = tempfile::tempdir().unwrap();
    let (db, keys) = cold(&dir, 40, 9_000);
    assert_eq!(db.get_many_cf(db.cf_handle("one").unwrap(), &keys).take(7).count(), 7);
    assert_eq!(cached(&db, &keys), 7);
}

#[test]
fn warming_stops_before_it_overfills_the_cache_and_says_where() {
    let dir = tempfile::tempdir().unwrap();
    let (db, keys) = cold(&dir, 200, 50_000);
    let done = db.warm_cf(db.cf_handle("one").unwrap(), &keys, 8);
    assert!((80..100).contains(&done), "{done}");
    assert_eq!([cached(&db, &keys[..done]), cached(&db, &keys[done..])], [done, 0]);
}

#[test]
fn the_reads_of_missing_rows_are_started_before_any_is_waited_for() {
    /// A key that records whether each of its lookups is brief.
    struct Traced<'a>([u8; 4], &'a RefCell<Vec<bool>>);
    impl AsRef<[u8]> for Traced<'_> {
        fn as_ref(&self) -> &[u8] {
            self.1.borrow_mut().push(waits::is_brief());
            &self.0
        }
    }
    let (dir, lookups) = (tempfile::tempdir().unwrap(), RefCell::default());
    let (db, keys) = cold(&dir, 128, 6_000);
    disable_nowait_reads();
    let traced: Vec<_> = keys.iter().map(|key| Traced(*key, &lookups)).collect();
    assert_eq!(db.warm_cf(db.cf_handle("one").unwrap(), &traced, 16), keys.len());
    let at_once = lookups.take().split(|is_brief| !is_brief).map(<[bool]>::len).max();
    assert_eq!((at_once, cached(&db, &keys)), (Some(16), keys.len()));
}

#[test]
fn a_miss_is_not_remembered_as_an_absent_key() {
    let dir = tempfile::tempdir().unwrap();
    let (db, keys) = cold(&dir, 40, 1_000);
    let db = db.with_buffer(BufferOptions { bytes: 1 << 20, kept: Some(("one", 0)) });
    let family = db.cf_handle("one").unwrap();
    db.get_cf(family, keys[0]).unwrap();
    disable_nowait_reads();
    assert_eq!(briefly(false, || db.warm_cf(family, &keys, 1)), Err(Hindrance::Files));
    assert!(keys.iter().all(|key| db.get_cf(family, key).unwrap().is_some()));
}

#[test]
fn a_brief_read_opens_no_table() {
    let (dir, mut options) = (tempfile::tempdir().unwrap(), Options::default());
    let db = on_disk(&dir);
    let family = db.cf_handle("one").unwrap();
    for key in 0..20 {
        db.put_cf(family, [key], "value").unwrap();
        db.flush_cf(family).unwrap();
    }
    drop(db);
    // With a limit, RocksDB opens most tables only when they are read.
    options.set_max_open_files(20);
    let families = ["one", "two"].map(|name| ColumnFamilyDescriptor::new(name, Options::default()));
    let db = DB::open_cf_descriptors(&options, dir.path().join("db"), families).unwrap();
    let read = || (0..20).all(|key| matches!(db.get_cf(db.cf_handle("one").unwrap(), [key]), Ok(Some(_))));
    assert_eq!(briefly(false, read), Err(Hindrance::Files));
    assert!(read());
}

#[test]
#[cfg(all(target_os = "linux", target_env = "gnu", target_pointer_width = "64"))]
#[allow(unsafe_code, reason = "the standard library does not have the calls")]
fn a_brief_read_uses_the_page_cache_and_starts_the_read_of_what_it_lacks() {
    use std::os::fd::AsRawFd as _;

    let dir = tempfile::tempdir().unwrap();
    let (db, keys) = cold(&dir, 200, 6_000);
    let file = std::fs::File::open(format!("{}{}", db.path().display(), db.live_files().unwrap()[0].name)).unwrap();
    let (file, mut byte) = (file.as_raw_fd(), 0_u8);
    // SAFETY: the calls write only to `byte`.
    let has_nowait = unsafe {
        let read =
            libc::preadv2(file, &libc::iovec { iov_base: (&raw mut byte).cast(), iov_len: 1 }, 1, 0, libc::RWF_NOWAIT);
        read == 1 || *libc::__errno_location() == libc::EAGAIN
    };
    // SAFETY: the call touches no memory.
    unsafe { libc::posix_fadvise(file, 0, 0, libc::POSIX_FADV_DONTNEED) };
    for key in keys {
        let mut attempts = std::iter::repeat_with(|| briefly(false, || db.get_cf(db.cf_handle("one").unwrap(), key)));
        let found = attempts.find(|found| found.is_ok() || !has_nowait).unwrap();
        assert_eq!(found, if has_nowait { Ok(Ok(Some(vec![7; 6_000]))) } else { Err(Hindrance::Files) });
    }
}
