//! Flags, config files and errors at startup.

mod command_lines;
mod election_timeout;
mod etcd_drop_in;
pub(crate) mod startup;
