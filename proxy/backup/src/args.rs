//! The flags of the three commands.

#![allow(missing_docs, reason = "comments in here are help texts, and groups of flags have none")]

pub mod backup;
pub mod migrate;
pub mod restore;
