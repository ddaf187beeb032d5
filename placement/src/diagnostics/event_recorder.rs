//! The tasks that write the [event log](crate::context::event_log) and copy it to the other members.

pub mod observe;
pub mod replicate;
