//! Writes a database sequentially.
//!
//! The first page contains the number of pages and the position of the root bucket, which are known only at the end. So the same rows are
//! written twice: first without output, to compute the [`Layout`], and then to the file. The layout depends only on the lengths of the
//! values, so the first pass does not need the values themselves.

use std::io::{self, Write};

use crate::page::{BRANCH, BUCKET, ELEMENT, FREELIST, HEADER, Header, IS_BUCKET, LEAF, META_PAGE, Meta};

/// Page size, as used by bbolt on most machines.
const PAGE: usize = 4_096;
/// Maximum key size of bbolt.
pub const KEY_BYTES_MAX: usize = 32_768;
/// Number of children that a branch reserves for its last page, because bbolt never writes a branch with a single child.
const KEPT_BACK: usize = 2;

/// At most one part in this many of a leaf's pages may stay empty.
const EMPTY_SHARE: usize = 8;
/// Above this size, a leaf takes no further page for a better fit.
const LEAF_BYTES: usize = 16 * PAGE;

/// What the first page says about the others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Layout {
    pages: u64,
    root: u64,
}

impl Layout {
    /// Size of the whole file.
    pub fn bytes(self) -> u64 {
        self.pages * PAGE as u64
    }
}

/// Buckets may be written in any order, but their rows must be sorted.
pub struct BoltWriter<W> {
    pages: PageWriter<W>,
    layout: Layout,
    /// Name and first page of each complete bucket.
    buckets: Vec<(Vec<u8>, u64)>,
    current: Option<(Vec<u8>, TreeBuilder)>,
}

impl<W: Write> BoltWriter<W> {
    /// Starts a file with this layout; pass [`Layout::default`] to compute it.
    pub fn begin(out: W, layout: Layout) -> io::Result<Self> {
        let mut pages = PageWriter { out, next: 0 };
        for transaction in 0..2 {
            let Layout { pages: count, root } = layout;
            let meta = Meta { page_size: PAGE as u32, root, freelist: 2, pages: count, transaction };
            pages.write(META_PAGE, 0, &meta.encode())?;
        }
        pages.write(FREELIST, 0, &[])?;
        Ok(Self { pages, layout, buckets: Vec::new(), current: None })
    }

    /// Starts a bucket, and ends the previous one. Names must be unique.
    pub fn bucket(&mut self, name: &[u8]) -> io::Result<()> {
        self.end_bucket()?;
        self.current = Some((name.to_vec(), TreeBuilder::default()));
        Ok(())
    }

    /// Adds a row to the current bucket. Its key must be greater than all others.
    ///
    /// # Errors
    /// Writing to `out` failed, or the row is too large for bbolt.
    ///
    /// # Panics
    /// There is no bucket yet.
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        let (_, tree) = self.current.as_mut().expect("rows lie in buckets");
        tree.put(&mut self.pages, key, value, 0)
    }

    /// Completes the file.
    ///
    /// # Errors
    /// Writing to `out` failed, or the rows do not have the layout in the first page.
    pub fn finish(mut self) -> io::Result<Layout> {
        self.end_bucket()?;
        self.buckets.sort();
        let mut root = TreeBuilder::default();
        for (name, first) in std::mem::take(&mut self.buckets) {
            let mut bucket = [0; BUCKET];
            bucket[..8].copy_from_slice(&first.to_le_bytes());
            root.put(&mut self.pages, &name, &bucket, IS_BUCKET)?;
        }
        let root = root.finish(&mut self.pages)?;
        let found = Layout { pages: self.pages.next, root };
        if self.layout != Layout::default() && self.layout != found {
            let what = format!(
                "the rows have changed: their layout is {found:?}, but the file was started with {:?}",
                self.layout
            );
            return Err(io::Error::other(what));
        }
        self.pages.out.flush()?;
        Ok(found)
    }

    fn end_bucket(&mut self) -> io::Result<()> {
        if let Some((name, tree)) = self.current.take() {
            let first = tree.finish(&mut self.pages)?;
            self.buckets.push((name, first));
        }
        Ok(())
    }
}

struct PageWriter<W> {
    out: W,
    /// Number of the next page.
    next: u64,
}

impl<W: Write> PageWriter<W> {
    /// Writes a page, and as many following ones as it needs. Returns its number.
    fn write(&mut self, flags: u16, count: usize, content: &[u8]) -> io::Result<u64> {
        let page = self.next;
        let taken = (HEADER + content.len()).div_ceil(PAGE);
        let (count, overflow) = (u16::try_from(count), u32::try_from(taken - 1));
        let (Ok(count), Ok(overflow)) = (count, overflow) else {
            return Err(io::Error::other("the data exceeds the maximum page size"));
        };
        self.out.write_all(&Header { page, flags, count, overflow }.encode())?;
        self.out.write_all(content)?;
        self.out.write_all(&[0; PAGE][..taken * PAGE - HEADER - content.len()])?;
        self.next += taken as u64;
        Ok(page)
    }
}

/// The unwritten rows and branches of a bucket.
#[derive(Default)]
struct TreeBuilder {
    leaf: Leaf,
    /// First key and page of each child, from the leaves up.
    branches: Vec<Vec<(Vec<u8>, u64)>>,
}

#[derive(Default)]
struct Leaf {
    /// Size of key and value of each row, and its flags.
    rows: Vec<(usize, usize, u32)>,
    /// Keys and values.
    data: Vec<u8>,
}

impl Leaf {
    /// Whether a row of this size should start another leaf: it does not fit into the pages that this one needs anyway, and they are almost
    /// full. Otherwise, rows of about half a page would take twice their size.
    fn ends_before(&self, row: usize) -> bool {
        let used = HEADER + self.rows.len() * ELEMENT + self.data.len();
        let taken = used.next_multiple_of(PAGE);
        let is_dense = (taken - used) * EMPTY_SHARE <= taken;
        used + ELEMENT + row > taken && (is_dense || taken >= LEAF_BYTES)
    }
}

impl TreeBuilder {
    fn put<W: Write>(&mut self, pages: &mut PageWriter<W>, key: &[u8], value: &[u8], flags: u32) -> io::Result<()> {
        if key.is_empty() || key.len() > KEY_BYTES_MAX || u32::try_from(value.len()).is_err() {
            let what =
                format!("a key of {} bytes with a value of {} bytes is too large for a row", key.len(), value.len());
            return Err(io::Error::new(io::ErrorKind::InvalidInput, what));
        }
        if !self.leaf.rows.is_empty() && self.leaf.ends_before(key.len() + value.len()) {
            self.end_leaf(pages)?;
        }
        self.leaf.rows.push((key.len(), value.len(), flags));
        self.leaf.data.extend_from_slice(key);
        self.leaf.data.extend_from_slice(value);
        Ok(())
    }

    fn end_leaf<W: Write>(&mut self, pages: &mut PageWriter<W>) -> io::Result<()> {
        let Leaf { rows, data } = &mut self.leaf;
        let mut content = Vec::with_capacity(rows.len() * ELEMENT + data.len());
        let mut at = 0;
        for (place, (key, value, flags)) in rows.iter().enumerate() {
            let distance = (rows.len() - place) * ELEMENT + at;
            for number in [*flags as usize, distance, *key, *value] {
                content.extend_from_slice(&(number as u32).to_le_bytes());
            }
            at += key + value;
        }
        content.extend_from_slice(data);
        let page = pages.write(LEAF, rows.len(), &content)?;
        let first = data[..rows.first().map_or(0, |row| row.0)].to_vec();
        rows.clear();
        data.clear();
        self.add_child(pages, 0, first, page)
    }

    fn add_child<W: Write>(
        &mut self,
        pages: &mut PageWriter<W>,
        level: usize,
        first: Vec<u8>,
        page: u64,
    ) -> io::Result<()> {
        if level == self.branches.len() {
            self.branches.push(Vec::new());
        }
        let children = &mut self.branches[level];
        children.push((first, page));
        let bytes: usize = HEADER + children.iter().map(|(key, _)| ELEMENT + key.len()).sum::<usize>();
        if bytes <= PAGE || children.len() < 2 * KEPT_BACK {
            return Ok(());
        }
        let kept = children.split_off(children.len() - KEPT_BACK);
        let full = std::mem::replace(children, kept);
        self.end_branch(pages, level, full)
    }

    fn end_branch<W: Write>(
        &mut self,
        pages: &mut PageWriter<W>,
        level: usize,
        children: Vec<(Vec<u8>, u64)>,
    ) -> io::Result<()> {
        let mut content = Vec::with_capacity(PAGE);
        let mut at = 0;
        for (place, (key, page)) in children.iter().enumerate() {
            let distance = (children.len() - place) * ELEMENT + at;
            content.extend_from_slice(&(distance as u32).to_le_bytes());
            content.extend_from_slice(&(key.len() as u32).to_le_bytes());
            content.extend_from_slice(&page.to_le_bytes());
            at += key.len();
        }
        children.iter().for_each(|(key, _)| content.extend_from_slice(key));
        let page = pages.write(BRANCH, children.len(), &content)?;
        let first = children.into_iter().next().map(|(key, _)| key).unwrap_or_default();
        self.add_child(pages, level + 1, first, page)
    }

    /// Writes the remaining pages. Returns the root page.
    fn finish<W: Write>(mut self, pages: &mut PageWriter<W>) -> io::Result<u64> {
        if !self.leaf.rows.is_empty() || self.branches.is_empty() {
            self.end_leaf(pages)?;
        }
        let mut level = 0;
        loop {
            let children = std::mem::take(&mut self.branches[level]);
            if let ([(_, page)], true) = (&children[..], level + 1 == self.branches.len()) {
                return Ok(*page);
            }
            self.end_branch(pages, level, children)?;
            level += 1;
        }
    }
}
