//! The tasks that write the [chronicle](crate::context::event_log) and copy it to the other members.

pub mod observe;
pub mod replicate;
