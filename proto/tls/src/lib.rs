//! TLS on braid's ports and connections: certificates, and who may connect.
//!
//! ```text
//!  files ── pem ──► settings ── rustls_config ──► server and client configuration ─┬─► accept: a port's handshakes
//!     ▲                                                │ certificates              └─► dial: connections to others
//!     └── TlsCredentials reads them regularly          └─► expiry, for metrics and health
//! ```
//!
//! - Files are accepted in all forms in which people save them ([`pem`]). An error names the flag of the file, and says what to do.
//! - [`TlsCredentials`] reads them again while the process runs. New connections use the new certificates, existing ones continue. A file
//!   that cannot be used keeps its previous contents.
//! - [`error_text`] turns TLS errors into messages that tell an administrator what to do.
//!
//! Callers' addresses are deliberately not compared with the names in their certificates.

use std::sync::{Arc, LazyLock};

use rustls::crypto::CryptoProvider;

mod accept;
mod callers;
mod certificate;
mod dial;
pub mod error_text;
mod handshake_limit;
mod issue;
mod lenient_verifier;
mod p521;
pub mod pem;
pub mod private_key;
mod reload;
mod revoked;
mod rustls_config;
mod settings;
mod socket;
mod verify;

pub use accept::{Accepted, Acceptor, MaybeTlsAccepted, ServerTlsStream};
pub use callers::{CallerCertificate, Callers, CallersReport};
pub use certificate::{Certificate, date};
pub use dial::{Dialler, OutgoingStream};
pub use issue::{CertAndKey, CertificateAuthority, IssueError};
pub use reload::{ActiveAccessLists, LoadError, LoadedCertFile, TlsCredentials};
pub use revoked::merge_crls;
pub use settings::{
    AllowedCertNames, CertAccessLists, Protocol, ProtocolError, TlsFile, TlsIdentity, TlsSettings, TlsVersion,
};
pub use socket::{Socket, SocketFile, SocketListener};

/// The common name in a client's certificate, which the port has verified. Requests on the client port have it as an extension, unless the
/// client has sent no certificate, or one without a common name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommonName(pub Arc<str>);

/// The cryptography that braid's TLS uses.
#[allow(deprecated, reason = "its key exchange is not proof against quantum computers; nor is etcd's before Go 1.24")]
fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: LazyLock<Arc<CryptoProvider>> =
        LazyLock::new(|| Arc::new(p521::known_to(rustls::crypto::ring::default_provider())));
    Arc::clone(&PROVIDER)
}
