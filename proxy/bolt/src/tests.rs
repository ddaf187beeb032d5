//! Everything that is written can be read, and reading invalid data only ever causes an error.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io;

use crate::page::{BRANCH, ELEMENT, HEADER, META, Meta};
use braid_scripts::rng::TestRng;

use crate::{BoltDatabase, BoltReadError, BoltWriter, KEY_BYTES_MAX, Layout, ReadAtOffset};

type Buckets = BTreeMap<Vec<u8>, BTreeMap<Vec<u8>, Vec<u8>>>;

/// Usually small, sometimes several pages long.
fn some_value(random: &mut TestRng) -> Vec<u8> {
    let bytes = match random.below(40) {
        0 => 20_000,
        1..4 => 5_000,
        4..10 => 1,
        _ => 200,
    };
    let (bytes, first) = (random.below(bytes), random.below(256));
    (first..first + bytes).map(|byte| byte as u8).collect()
}

fn some_buckets(random: &mut TestRng) -> Buckets {
    let mut buckets = Buckets::new();
    for name in 0..random.below(6) {
        let rows = [0, 1, 3, 200, 3_000][random.below(5) as usize];
        let keys = 1 + random.below(60);
        let row = |random: &mut TestRng| {
            let bytes = 1 + random.below(keys);
            (random.bytes(bytes as usize), some_value(random))
        };
        buckets.insert(format!("bucket {name}").into(), (0..rows).map(|_| row(random)).collect());
    }
    buckets
}

fn write(out: &mut dyn io::Write, layout: Layout, buckets: &Buckets) -> io::Result<Layout> {
    let mut writer = BoltWriter::begin(out, layout)?;
    for (name, rows) in buckets.iter().rev() {
        writer.bucket(name)?;
        for (key, value) in rows {
            writer.put(key, value)?;
        }
    }
    writer.finish()
}

fn file(buckets: &Buckets) -> Vec<u8> {
    let layout = write(&mut io::sink(), Layout::default(), buckets).expect("nowhere takes everything");
    let mut file = Vec::new();
    write(&mut file, layout, buckets).expect("memory takes everything");
    assert_eq!(file.len() as u64, layout.bytes());
    file
}

fn read(file: &[u8], names: impl Iterator<Item = Vec<u8>>) -> Result<Buckets, BoltReadError> {
    let database = BoltDatabase::open(file, file.len() as u64)?;
    let mut buckets = Buckets::new();
    for name in names {
        let Some(mut rows) = database.bucket(&name)? else { continue };
        let found = buckets.entry(name).or_default();
        while let Some((key, value)) = rows.next()? {
            found.insert(key.to_vec(), value.to_vec());
        }
    }
    Ok(buckets)
}

#[test]
fn what_is_written_is_read_back() {
    for seed in 0..30 {
        let buckets = some_buckets(&mut TestRng::new(seed));
        let found = read(&file(&buckets), buckets.keys().cloned().chain([b"absent".to_vec()]));
        assert!(found.expect("a whole file") == buckets, "seed {seed}");
    }
}

#[test]
fn little_room_is_left_empty_whatever_the_size_of_rows() {
    for bytes in [10, 700, 1_400, 2_100, 3_000, 5_000, 9_000] {
        let rows: BTreeMap<_, _> = (0..2_000_u32).map(|n| (n.to_be_bytes().to_vec(), vec![0; bytes])).collect();
        // Every file has some pages without rows.
        let needed = 2_000 * (bytes + 20) + 8 * 4_096;
        let taken = file(&Buckets::from([(b"key".to_vec(), rows)])).len();
        assert!(taken < needed * 5 / 4, "{taken} bytes for {needed} in rows of {bytes}");
    }
}

#[test]
fn a_damaged_file_ends_with_an_error_or_other_rows_and_never_worse() {
    let mut random = TestRng::new(7);
    let rows = (0..2_000_u32).map(|n| (n.to_be_bytes().to_vec(), random.bytes(n as usize % 90))).collect();
    let buckets = Buckets::from([(b"key".to_vec(), rows)]);
    let whole = file(&buckets);
    let mut refused = 0;
    for _ in 0..1_000 {
        let mut damaged = whole.clone();
        // Changes page headers more often than values.
        let place = (random.below(whole.len() as u64 / 4_096) * 4_096 + random.below(200)) as usize;
        damaged[place] ^= 1 << random.below(8);
        refused += u32::from(read(&damaged, buckets.keys().cloned()).is_err());
    }
    assert!(refused > 250, "only {refused} were noticed");
}

#[test]
fn files_that_are_cut_off_or_something_else_are_told_apart() {
    let buckets = Buckets::from([(b"key".to_vec(), BTreeMap::from([(b"a".to_vec(), vec![1; 9_000])]))]);
    let whole = file(&buckets);
    let open = |bytes: &[u8]| BoltDatabase::open(bytes, bytes.len() as u64).map(drop);
    assert!(matches!(open(&whole[..whole.len() - 1]), Err(BoltReadError::CutOff { .. })));
    assert!(matches!(open(&[]), Err(BoltReadError::Foreign)));
    assert!(matches!(open(&[b'x'; 70_000]), Err(BoltReadError::Foreign)));
    // One of the two meta pages may be lost.
    let mut half = whole.clone();
    half[..4_096].fill(0);
    assert!(read(&half, buckets.keys().cloned()).expect("the other one is whole") == buckets);
    half[4_096 + 20] ^= 1;
    assert!(matches!(open(&half), Err(BoltReadError::Damaged(_))));
}

#[test]
fn rows_that_bbolt_cannot_hold_are_refused_and_so_are_others_than_were_announced() {
    let mut writer = BoltWriter::begin(io::sink(), Layout::default()).expect("nowhere takes everything");
    writer.bucket(b"key").expect("nowhere takes everything");
    assert!(writer.put(b"", b"value").is_err());
    assert!(writer.put(&vec![0; KEY_BYTES_MAX + 1], b"value").is_err());
    writer.put(&vec![0; KEY_BYTES_MAX], b"value").expect("it is not too long");
    let layout = writer.finish().expect("nowhere takes everything");
    assert!(write(&mut io::sink(), layout, &Buckets::new()).is_err());
}

/// Where the writer puts the first leaf.
const FIRST_LEAF: usize = 3 * 4_096;

/// A file whose bucket `key` has these values.
fn file_with(values: &[&[u8]]) -> Vec<u8> {
    let rows = (b'a'..).zip(values).map(|(key, value)| (vec![key], value.to_vec())).collect();
    file(&Buckets::from([(b"key".to_vec(), rows)]))
}

#[test]
fn a_long_page_that_refers_to_itself_is_not_read_again_and_again() {
    struct Counting(Vec<u8>, Cell<usize>);
    impl ReadAtOffset for Counting {
        fn read_at(&self, buffer: &mut [u8], place: u64) -> io::Result<()> {
            self.1.set(self.1.get() + buffer.len());
            self.0[..].read_at(buffer, place)
        }
    }
    let mut file = file_with(&[&vec![0; 200_000]]);
    file[FIRST_LEAF + 8..][..2].copy_from_slice(&BRANCH.to_le_bytes());
    file[FIRST_LEAF + HEADER + 8..][..8].copy_from_slice(&3_u64.to_le_bytes());
    let source = Counting(file, Cell::new(0));
    let database = BoltDatabase::open(&source, source.0.len() as u64).expect("intact meta pages");
    let mut rows = database.bucket(b"key").expect("an intact root").expect("the bucket");
    assert!(matches!(rows.next(), Err(BoltReadError::Damaged(_))));
    assert!(source.1.get() < 3 * source.0.len(), "{} bytes were read", source.1.get());
}

#[test]
fn overlapping_rows_are_refused() {
    let mut file = file_with(&[b"one", b"two"]);
    // The length of the first value.
    file[FIRST_LEAF + HEADER + ELEMENT - 4] += 1;
    assert!(matches!(read(&file, [b"key".to_vec()].into_iter()), Err(BoltReadError::Damaged(_))));
}

#[test]
fn a_value_that_looks_like_a_meta_page_is_only_a_value() {
    let mut file = file_with(&[&[0; 9_000]]);
    let meta = Meta { page_size: 16_384, root: 3, freelist: 2, pages: 4, transaction: 9 };
    file[16_384 + HEADER..][..META].copy_from_slice(&meta.encode());
    let buckets = |file: &[u8]| read(file, [b"key".to_vec()].into_iter()).expect("a whole file").len();
    assert_eq!(buckets(&file), 1);
    file[..4_096].fill(0);
    assert_eq!(buckets(&file), 1, "with the second meta page alone");
}
