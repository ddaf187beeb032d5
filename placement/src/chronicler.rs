//! The tasks that write the [chronicle](crate::chronicle) and copy it to the other members.

pub mod observe;
pub mod share;
