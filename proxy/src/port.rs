//! The client port: its connections, and the way of a request to its service.

mod authority;
mod connection_executor;
pub mod dispatch;
mod http2;
mod load_shed;
pub(crate) mod memory_charge;
mod poll_budget;
mod read_buffer;
pub mod request_filter;
pub mod serve;
mod write_buffer;
