//! TLS on braid's ports and connections: certificates, and who may connect.
//!
//! ```text
//!  files ── pem ──► settings ── build ──► server and client configuration ─┬─► accept: a port's handshakes
//!     ▲                                        │ certificates               └─► dial: connections to others
//!     └── Credentials reads them regularly     └─► expiry, for metrics and health
//! ```
//!
//! - Files are accepted in all forms in which people save them ([`pem`]). An error names the flag of the file, and says what to do.
//! - [`Credentials`] reads them again while the process runs. New connections use the new certificates, existing ones continue. A file that
//!   cannot be used keeps its previous contents.
//! - [`error_text`] turns TLS errors into messages that tell an administrator what to do.
//!
//! Callers' addresses are deliberately not compared with the names in their certificates.

use std::sync::{Arc, LazyLock};

use rustls::crypto::CryptoProvider;

mod accept;
mod build;
mod certificate;
mod curve;
mod dial;
pub mod error_text;
mod handshake_limit;
mod issue;
mod lenient;
pub mod pem;
mod read_ahead;
mod reload;
mod revoked;
mod settings;
mod socket;
mod verify;

pub use accept::{Accepted, Acceptor, Caller, Secured};
pub use certificate::{Certificate, date};
pub use dial::{Dialled, Dialler};
pub use issue::{Authority, IssueError, Pair};
pub use reload::{Credentials, InForce, LoadError, Loaded};
pub use revoked::merge_crls;
pub use settings::{Allowed, File, Identity, Lists, Protocol, ProtocolError, Settings, Version};
pub use socket::{Listener, Socket, SocketFile};

/// The common name in a client's certificate, which the port has verified. Requests on the client port have it as an extension, unless the
/// client has sent no certificate, or one without a common name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommonName(pub Arc<str>);

/// The cryptography that braid's TLS uses.
#[allow(deprecated, reason = "its key exchange is not proof against quantum computers; nor is etcd's before Go 1.24")]
fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: LazyLock<Arc<CryptoProvider>> =
        LazyLock::new(|| Arc::new(curve::known_to(rustls::crypto::ring::default_provider())));
    Arc::clone(&PROVIDER)
}
