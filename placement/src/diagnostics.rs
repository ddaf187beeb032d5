//! What placement tells administrators about the whole cluster: its health, its events, and the calls and load of the last hour.

pub mod event_recorder;
pub mod health;
pub mod insight;
pub mod last_hour;
