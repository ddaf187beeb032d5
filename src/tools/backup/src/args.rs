//! The flags of the three commands.

pub mod backup;
pub mod migrate;
pub mod restore;
