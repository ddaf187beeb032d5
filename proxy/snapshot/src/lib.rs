//! etcd's snapshot files: their [`schema`], a [`reader`], a [`writer`], and an external sort of key versions by revision ([`spool`]).

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests run on the machine"))]

pub mod reader;
pub mod schema;
pub mod spool;
pub mod writer;
