//! The client port: its connections, and the way of a request to its service.

mod authority;
mod connection_executor;
pub mod front;
pub mod guard;
mod http2;
pub(crate) mod paid;
mod poll_budget;
pub mod serve;
mod shed;
mod write_buffer;
