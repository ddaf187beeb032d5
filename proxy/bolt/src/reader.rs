//! Reads a database in which every byte may be wrong: damaged, truncated, or from another program.
//!
//! Pages are read one at a time, as the branches refer to them; in a file from a running etcd they are in no particular order. Everything
//! in a page is checked before it is used: its own number, the positions of its rows, that keys are sorted, and that no more pages are
//! visited than exist.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use thiserror::Error;

use crate::page::{BRANCH, BUCKET, ELEMENT, HEADER, Header, IS_BUCKET, LEAF, META, Meta, u32_at, u64_at};

/// Valid page sizes. bbolt uses the page size of the machine.
const PAGE_SIZES: [u32; 7] = [1 << 10, 1 << 11, 1 << 12, 1 << 13, 1 << 14, 1 << 15, 1 << 16];

pub trait ReadAtOffset {
    /// Fills `buffer` from position `place` on.
    ///
    /// # Errors
    /// There are not enough bytes, or reading failed.
    fn read_at(&self, buffer: &mut [u8], place: u64) -> io::Result<()>;
}

impl ReadAtOffset for File {
    fn read_at(&self, buffer: &mut [u8], place: u64) -> io::Result<()> {
        self.read_exact_at(buffer, place)
    }
}

impl ReadAtOffset for [u8] {
    fn read_at(&self, buffer: &mut [u8], place: u64) -> io::Result<()> {
        let start = usize::try_from(place).unwrap_or(usize::MAX);
        let found = self.get(start..).and_then(|rest| rest.get(..buffer.len()));
        buffer.copy_from_slice(found.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }
}

#[derive(Debug, Error)]
pub enum BoltReadError {
    /// It is not an etcd database.
    #[error("it is not an etcd database")]
    Foreign,
    /// The end is missing.
    #[error("it is truncated: it has {has} bytes, but needs {needs}")]
    CutOff {
        /// Its actual size.
        has: u64,
        /// Its size according to the first page.
        needs: u64,
    },
    /// It is inconsistent.
    #[error("it is damaged: {0}")]
    Damaged(String),
    #[error("it cannot be read: {0}")]
    Io(#[from] io::Error),
}

#[derive(Debug)]
pub struct BoltDatabase<'s, S: ?Sized> {
    source: &'s S,
    page_size: u64,
    pages: u64,
    root: u64,
}

impl<'s, S: ReadAtOffset + ?Sized> BoltDatabase<'s, S> {
    /// Opens the database in the first `bytes` of `source`.
    pub fn open(source: &'s S, bytes: u64) -> Result<Self, BoltReadError> {
        let meta = newest_meta(source, bytes)?;
        let (page_size, pages) = (u64::from(meta.page_size), meta.pages);
        if !PAGE_SIZES.contains(&meta.page_size) {
            return Err(BoltReadError::Damaged(format!("its pages have {page_size} bytes")));
        }
        let needs = pages.saturating_mul(page_size);
        if needs > bytes {
            return Err(BoltReadError::CutOff { has: bytes, needs });
        }
        Ok(Self { source, page_size, pages, root: meta.root })
    }

    /// The rows of a bucket; `None` if the bucket does not exist.
    pub fn bucket(&self, name: &[u8]) -> Result<Option<BucketCursor<'_, S>>, BoltReadError> {
        let mut buckets = BucketCursor::new(self, self.page(self.root)?);
        while let Some(((key, value), flags)) = buckets.next_of_any_kind()? {
            if key != name || flags & IS_BUCKET == 0 {
                continue;
            }
            let first = match u64_at(value, 0) {
                Some(0) => value.get(BUCKET..).unwrap_or_default().to_vec(),
                Some(page) => self.page(page)?,
                None => return Err(BoltReadError::Damaged("a bucket has no first page".to_owned())),
            };
            return Ok(Some(BucketCursor::new(self, first)));
        }
        Ok(None)
    }

    /// Reads a page, including the ones that continue it.
    fn page(&self, number: u64) -> Result<Vec<u8>, BoltReadError> {
        let damaged = |what: String| Err(BoltReadError::Damaged(format!("page {number} {what}")));
        if !(2..self.pages).contains(&number) {
            return damaged(format!("is not one of its {} pages", self.pages));
        }
        let place = number * self.page_size;
        let mut page = vec![0; self.page_size as usize];
        self.source.read_at(&mut page, place)?;
        let header = Header::decode(&page).ok_or_else(|| BoltReadError::Damaged("a page has no header".to_owned()))?;
        if header.page != number {
            return damaged(format!("has the page id {}", header.page));
        }
        let overflow = u64::from(header.overflow);
        if overflow >= self.pages - number {
            return damaged(format!("continues for {overflow} pages, beyond the end"));
        }
        let first = page.len();
        page.resize(first + (overflow * self.page_size) as usize, 0);
        self.source.read_at(&mut page[first..], place + self.page_size)?;
        Ok(page)
    }
}

/// The newer of the two meta pages. If the machine stopped while one was being written, the other is intact.
fn newest_meta<S: ReadAtOffset + ?Sized>(source: &S, bytes: u64) -> Result<Meta, BoltReadError> {
    let read = |place: u64| -> Result<Result<Option<Meta>, &'static str>, io::Error> {
        let mut start = [0; HEADER + META];
        if place + start.len() as u64 > bytes {
            return Ok(Ok(None));
        }
        source.read_at(&mut start, place)?;
        Ok(Meta::decode(&start))
    };
    let mut damage = None;
    let mut newest: Option<Meta> = None;
    for place in std::iter::once(0).chain(PAGE_SIZES.map(u64::from)) {
        // Once the page size is known, the other places hold rows, and a value may look like a meta page.
        if newest.is_some_and(|meta| u64::from(meta.page_size) != place) {
            continue;
        }
        match read(place)? {
            Ok(Some(meta)) if place == 0 || u64::from(meta.page_size) == place => {
                if newest.is_none_or(|newest| newest.transaction < meta.transaction) {
                    newest = Some(meta);
                }
            }
            Ok(_) => {}
            Err(what) => damage = Some(what),
        }
    }
    match (newest, damage) {
        (Some(meta), _) => Ok(meta),
        (None, Some(what)) => Err(BoltReadError::Damaged(format!("first page: {what}"))),
        (None, None) => Err(BoltReadError::Foreign),
    }
}

/// A row's key and value.
pub type BucketRow<'r> = (&'r [u8], &'r [u8]);

/// A page that is being read.
struct CursorFrame {
    page: Vec<u8>,
    header: Header,
    next: u16,
    /// End of the previous row, or of the elements. Overlapping rows would make a small file yield gigabytes.
    used: usize,
}

/// A row's key, value and flags, as positions in its page.
type RowPosition = (std::ops::Range<usize>, std::ops::Range<usize>, u32);

/// The rows of a bucket, in order.
pub struct BucketCursor<'d, S: ?Sized> {
    database: &'d BoltDatabase<'d, S>,
    /// Not visited yet.
    first: Option<Vec<u8>>,
    /// From the root to a leaf.
    stack: Vec<CursorFrame>,
    /// Bytes of the pages read. They exceed the size of the file only if a page is referenced twice.
    read: u64,
    last: Vec<u8>,
}

impl<'d, S: ReadAtOffset + ?Sized> BucketCursor<'d, S> {
    fn new(database: &'d BoltDatabase<'d, S>, first: Vec<u8>) -> Self {
        Self { database, first: Some(first), stack: Vec::new(), read: 0, last: Vec::new() }
    }

    /// The next row; `None` after the last one.
    #[allow(clippy::should_implement_trait, reason = "a row is lent for as long as nobody asks for the next")]
    pub fn next(&mut self) -> Result<Option<BucketRow<'_>>, BoltReadError> {
        Ok(self.next_of_any_kind()?.map(|(row, _)| row))
    }

    fn next_of_any_kind(&mut self) -> Result<Option<(BucketRow<'_>, u32)>, BoltReadError> {
        if let Some(first) = self.first.take() {
            self.enter(first)?;
        }
        let Some((key, value, flags)) = self.find()? else { return Ok(None) };
        let page = &self.stack.last().expect("the row's page").page;
        let (key, value) = (&page[key], &page[value]);
        if key <= &self.last[..] {
            return Err(BoltReadError::Damaged("keys are not sorted".to_owned()));
        }
        self.last.clear();
        self.last.extend_from_slice(key);
        Ok(Some(((key, value), flags)))
    }

    /// Moves to the next row, which is in the last page of the stack.
    fn find(&mut self) -> Result<Option<RowPosition>, BoltReadError> {
        while let Some(frame) = self.stack.last_mut() {
            if frame.next == frame.header.count {
                self.stack.pop();
                continue;
            }
            let at = HEADER + usize::from(frame.next) * ELEMENT;
            frame.next += 1;
            if frame.header.flags & LEAF != 0 {
                return frame.take_row(at).map(Some).ok_or_else(|| frame.damaged());
            }
            let child = u64_at(&frame.page, at + 8).ok_or_else(|| frame.damaged())?;
            let page = self.database.page(child)?;
            self.enter(page)?;
        }
        Ok(None)
    }

    fn enter(&mut self, page: Vec<u8>) -> Result<(), BoltReadError> {
        self.read += page.len() as u64;
        if self.read > self.database.pages * self.database.page_size {
            return Err(BoltReadError::Damaged("a page is referenced twice".to_owned()));
        }
        let header = Header::decode(&page).ok_or_else(|| BoltReadError::Damaged("a page has no header".to_owned()))?;
        if header.flags != LEAF && header.flags != BRANCH {
            let what = format!("page {} should have rows, but has the type {:#x}", header.page, header.flags);
            return Err(BoltReadError::Damaged(what));
        }
        self.stack.push(CursorFrame { page, header, next: 0, used: HEADER + usize::from(header.count) * ELEMENT });
        Ok(())
    }
}

impl CursorFrame {
    /// The row whose element is at `at`; `None` if it is outside the rest of the page.
    fn take_row(&mut self, at: usize) -> Option<RowPosition> {
        let number = |place: usize| Some(u32_at(&self.page, at + place)? as usize);
        let start = at.checked_add(number(4)?)?;
        let middle = start.checked_add(number(8)?)?;
        let end = middle.checked_add(number(12)?)?;
        let flags = number(0)? as u32;
        let used = std::mem::replace(&mut self.used, end);
        (used <= start && end <= self.page.len()).then_some((start..middle, middle..end, flags))
    }

    fn damaged(&self) -> BoltReadError {
        BoltReadError::Damaged(format!("a row of page {} is outside the page or overlaps another", self.header.page))
    }
}
