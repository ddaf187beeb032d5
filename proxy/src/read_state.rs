//! What a proxy remembers from one read to the next.

pub mod page_counts;
pub mod read_revision_wait;
pub mod seen_revision;
