//! bbolt files. An input has the first bytes of each page, so that few mutations hit padding. The checksums of meta pages are set here.

use std::cell::Cell;
use std::io;

use braid_bolt::{BoltDatabase, BoltReadError, BoltWriter, Layout, ReadAtOffset};

use crate::FuzzTarget;
use crate::page::{BRANCH, BUCKET, ELEMENT, HEADER, Header, IS_BUCKET, LEAF, META, META_PAGE, Meta, checksum};

pub const TARGET: FuzzTarget = FuzzTarget { seeds, check };

const PAGE: usize = 1_024;
/// Bytes of the input for each page.
const PAGE_START: usize = 96;
const NAME: &[u8] = b"key";

type Rows = Vec<(Vec<u8>, Vec<u8>)>;

/// A bucket that is inline, a leaf, a long leaf, and a tree of two and of three levels.
fn seeds() -> Vec<Vec<u8>> {
    const PAGES: u64 = 20;
    let file = |first: u64| {
        let meta =
            |transaction| Meta { page_size: PAGE as u32, root: 2, freelist: 0, pages: PAGES, transaction }.encode();
        let mut bucket = first.to_le_bytes().to_vec();
        bucket.resize(BUCKET, 0);
        bucket.extend(leaf(0, 0, 0, &[(b"i", b"inline")]));
        let branch = |number, children: [u64; 2]| {
            page(number, BRANCH, 2, 0, [0, children[0], 0, children[1]].map(u64::to_le_bytes).as_flattened())
        };
        let pages = [
            page(0, META_PAGE, 0, 0, &meta(0)),
            page(1, META_PAGE, 0, 0, &meta(1)),
            leaf(2, 0, IS_BUCKET, &[(NAME, &bucket)]),
            branch(3, [4, 7]),
            branch(4, [5, 6]),
            leaf(5, 0, 0, &[(b"a", b"one"), (b"b", b"")]),
            leaf(6, 0, 0, &[(b"c", b"two")]),
            leaf(7, 12, 0, &[(b"d", b"three"), (b"e", &[7; 9_000])]),
        ];
        let mut file = resized(pages.iter().map(Vec::as_slice), PAGE_START);
        file.resize(PAGES as usize * PAGE_START, 0);
        file
    };
    [0, 5, 7, 4, 3].map(file).into()
}

fn check(input: &[u8]) -> Option<()> {
    let mut file = resized(input.chunks(PAGE_START), PAGE);
    // A mutation of the page's first byte leaves the checksum as it is.
    for page in file.chunks_mut(PAGE).take(2).filter(|page| page[0] < 2) {
        let (meta, sum) = page[HEADER..][..META].split_at_mut(META - 8);
        sum.copy_from_slice(&checksum(meta).to_le_bytes());
    }
    let rows = read(&file)
        .inspect_err(|error| assert!(!matches!(error, BoltReadError::Io(_)), "a read beyond the end"))
        .ok()??;
    assert!(rows.is_sorted_by(|a, b| a.0 < b.0), "keys are out of order");
    assert!(rows.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>() <= file.len(), "rows overlap");

    let (layout, mut copy) = (write(&mut io::sink(), Layout::default(), &rows).ok()?, Vec::new());
    write(&mut copy, layout, &rows).expect("the same rows");
    assert_eq!(read(&copy).expect("a whole file"), Some(rows), "a copy has other rows");
    Some(())
}

fn read(file: &[u8]) -> Result<Option<Rows>, BoltReadError> {
    // The root and the bucket may each read the file, and one long page that shows a cycle.
    let source = Limited { file, bytes_left: Cell::new(4 * file.len()) };
    let database = BoltDatabase::open(&source, file.len() as u64)?;
    let Some(mut bucket) = database.bucket(NAME)? else { return Ok(None) };
    let mut rows = Rows::new();
    while let Some((key, value)) = bucket.next()? {
        rows.push((key.to_vec(), value.to_vec()));
    }
    Ok(Some(rows))
}

fn write(out: &mut dyn io::Write, layout: Layout, rows: &Rows) -> io::Result<Layout> {
    let mut writer = BoltWriter::begin(out, layout)?;
    writer.bucket(NAME)?;
    rows.iter().try_for_each(|(key, value)| writer.put(key, value))?;
    writer.finish()
}

struct Limited<'a> {
    file: &'a [u8],
    bytes_left: Cell<usize>,
}

impl ReadAtOffset for Limited<'_> {
    fn read_at(&self, buffer: &mut [u8], place: u64) -> io::Result<()> {
        self.bytes_left.set(self.bytes_left.get().checked_sub(buffer.len()).expect("work in proportion to the file"));
        self.file.read_at(buffer, place)
    }
}

/// Joins `pages`, each cut or padded to `bytes`.
fn resized<'a>(pages: impl ExactSizeIterator<Item = &'a [u8]>, bytes: usize) -> Vec<u8> {
    let mut file = vec![0; pages.len() * bytes];
    for (to, page) in file.chunks_mut(bytes).zip(pages) {
        let kept = page.len().min(bytes);
        to[..kept].copy_from_slice(&page[..kept]);
    }
    file
}

fn page(page: u64, flags: u16, count: u16, overflow: u32, content: &[u8]) -> Vec<u8> {
    [&Header { page, flags, count, overflow }.encode(), content].concat()
}

fn leaf(number: u64, overflow: u32, flags: u32, rows: &[(&[u8], &[u8])]) -> Vec<u8> {
    let (mut elements, mut content) = (Vec::new(), Vec::new());
    for &(key, value) in rows {
        let distance = rows.len() * ELEMENT - elements.len() + content.len();
        elements.extend([flags, distance as u32, key.len() as u32, value.len() as u32].map(u32::to_le_bytes).concat());
        content.extend([key, value].concat());
    }
    page(number, LEAF, rows.len() as u16, overflow, &[elements, content].concat())
}
