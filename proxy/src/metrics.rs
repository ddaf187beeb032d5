//! Metrics with etcd's names.

pub mod call_metrics;
pub mod member_metrics;
pub mod message_counter;
pub mod operations;
