//! etcd's API as JSON, as in its own gateway, and braid's admin API in the same style: maps paths to methods, and converts messages to and
//! from JSON.
//!
//! ```text
//! bytes that come in ─► JsonScanner: one JSON value ─► from_json: protobuf ─► the same service as for gRPC
//!                       text in pieces ◄─ JsonWriter ◄─ protobuf ◄──────────────┘
//! ```
//!
//! - The mapping follows the descriptors of the proto files ([`Schema`]), and converts directly between text and protobuf.
//!   `prost-reflect`'s own JSON differs from Go's (`docs/decisions/json-and-jwt.md`).
//! - Errors have the wording of Go's libraries, which clients know from etcd ([`MalformedJson`]).
//! - Not included: connections, headers, streams (`braid_proxy`).

mod error;
mod from_json;
mod routes;
mod scan;
mod schema;
mod to_json;
mod wire;

pub use error::{MalformedJson, error_text, http_status};
pub use from_json::read;
pub use routes::{GatewayRoute, admin_route, route};
pub use scan::JsonScanner;
pub use schema::{MessageId, Schema};
pub use to_json::JsonWriter;

#[cfg(test)]
mod tests;
