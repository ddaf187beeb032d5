//! The files of bbolt, etcd's database. [`BoltWriter`] writes one from sorted rows, in one pass and with memory for a few pages.
//! [`BoltDatabase`] reads one, and validates everything that it uses.
//!
//! ```text
//!  page 0, 1   meta      magic, page size, where the root bucket is, how many pages there are, checksum; the newer one counts
//!  page 2      freelist  unused pages
//!  other       leaf      rows in order of their keys; a row of the root bucket is another bucket
//!              branch    first key and page of each child
//! ```
//!
//! A page that is longer than the file's page size continues in the following ones. Numbers are little endian, as on every machine that
//! braid supports. All buckets are in the root bucket; etcd has no nested ones.
//!
//! Deliberately absent: changing a file, nested buckets, memory maps.

mod page;
mod reader;
#[cfg(test)]
mod tests;
mod writer;

pub use reader::{BoltDatabase, BoltReadError, BucketCursor, BucketRow, ReadAtOffset};
pub use writer::{BoltWriter, KEY_BYTES_MAX, Layout};
