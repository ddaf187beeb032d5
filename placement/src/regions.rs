//! The life of regions: the first ones, their moves, their load, and the comparison of their replicas.

pub mod bootstrap;
pub mod calls;
pub mod dispatch;
pub mod heatmap;
pub mod init_cluster;
pub mod replica_check;
pub mod schedulers;
pub mod texts;
