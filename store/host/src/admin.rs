//! How admin entries change a region: splits, merges and configuration changes. Pure.

pub(crate) mod conf_change;
pub(crate) mod merge;
pub(crate) mod split;
