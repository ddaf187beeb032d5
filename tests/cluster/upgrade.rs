//! Upgrades: the data directories of earlier releases, and the cluster version. `tests/released/rolling.py` tests mixed clusters.

mod commands;
pub(crate) mod fixtures;
mod killed_starts;
