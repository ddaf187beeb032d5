//! Decides which certificates are accepted: by the rules of rustls, and by others that etcd has in addition.
//!
//! | Certificate | Accepted if |
//! |---|---|
//! | signed by a trusted authority | rustls accepts it, and its names are allowed |
//! | of a kind that Go accepts and rustls does not | [`lenient_verifier`] accepts it, and its names are allowed |
//! | itself among the trusted ones | it is valid now, a server's is for the host that was dialled, and its names are allowed |
//!
//! None of them is accepted if it is [`revoked`](crate::revoked).
//!
//! The last kind is made by `openssl req -x509`: people give the same file to the server and to its clients.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

use crate::certificate::Certificate;
use crate::lenient_verifier::{self, LenientVerifier};
use crate::revoked::RevokedSerials;
use crate::settings::AllowedCertNames;

impl AllowedCertNames {
    /// Whether there is no list.
    pub fn is_empty(&self) -> bool {
        self.common_names.is_empty() && self.hosts.is_empty()
    }

    pub(crate) fn check(&self, der: &CertificateDer<'_>) -> Result<(), Error> {
        if self.is_empty() || self.common_names == ["*"] {
            return Ok(());
        }
        let certificate = Certificate::read(der).ok_or(CertificateError::BadEncoding)?;
        let by_name = certificate.common_name.as_ref().is_some_and(|name| self.common_names.contains(name));
        let is_allowed = by_name || self.hosts.iter().any(|host| certificate.is_for(host));
        if is_allowed { Ok(()) } else { Err(CertificateError::ApplicationVerificationFailure.into()) }
    }
}

/// Whether `der`, which is itself among the trusted ones, is valid at `now`; `None`: it is not among them, so its authority decides.
fn trusted_itself(
    trusted: &[CertificateDer<'_>],
    der: &CertificateDer<'_>,
    now: UnixTime,
) -> Option<Result<(), Error>> {
    if !trusted.contains(der) {
        return None;
    }
    let Some(certificate) = Certificate::read(der) else { return Some(Err(CertificateError::BadEncoding.into())) };
    let seconds = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    Some(match seconds {
        _ if seconds < certificate.begins => Err(CertificateError::NotValidYet.into()),
        _ if seconds > certificate.ends => Err(CertificateError::Expired.into()),
        _ => Ok(()),
    })
}

#[derive(Debug)]
pub struct ClientVerifier {
    /// `None`: all CAs have expired.
    pub verifier: Option<Arc<dyn ClientCertVerifier>>,
    pub algorithms: WebPkiSupportedAlgorithms,
    pub lenient: LenientVerifier,
    pub trusted: Vec<CertificateDer<'static>>,
    pub revoked: Arc<RevokedSerials>,
    pub allowed: AllowedCertNames,
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.verifier.as_ref().map_or(&[], |verifier| verifier.root_hint_subjects())
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let judged = trusted_itself(&self.trusted, end_entity, now);
        match judged
            .or_else(|| Some(self.lenient.verify(end_entity, lenient_verifier::CLIENT_AUTH, now)?.map_err(Error::from)))
        {
            Some(judged) => judged?,
            None => {
                let verifier = self.verifier.as_ref().ok_or(CertificateError::UnknownIssuer)?;
                verifier.verify_client_cert(end_entity, intermediates, now)?;
            }
        }
        self.revoked.check(end_entity, intermediates)?;
        self.allowed.check(end_entity).map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let shown = self.lenient.has_key_tls12(message, cert, dss);
        shown.unwrap_or_else(|| verify_tls12_signature(message, cert, dss, &self.algorithms))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let shown = self.lenient.has_key_tls13(message, cert, dss);
        shown.unwrap_or_else(|| verify_tls13_signature(message, cert, dss, &self.algorithms))
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// How the certificates of servers are verified.
#[derive(Debug)]
pub enum ServerTrust {
    /// All are accepted.
    Anybody,
    /// None is accepted, except for those that are themselves trusted, because no CA is known or all have expired.
    Nobody,
    /// By their authorities.
    By(Arc<WebPkiServerVerifier>),
}

/// Verifies the certificates of servers to which this process connects.
#[derive(Debug)]
pub struct ServerVerifier {
    pub judge: ServerTrust,
    pub lenient: LenientVerifier,
    pub provider: Arc<CryptoProvider>,
    pub trusted: Vec<CertificateDer<'static>>,
    pub revoked: Arc<RevokedSerials>,
    pub allowed: AllowedCertNames,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if matches!(self.judge, ServerTrust::Anybody) {
            return Ok(ServerCertVerified::assertion());
        }
        let judged = trusted_itself(&self.trusted, end_entity, now);
        match judged
            .or_else(|| Some(self.lenient.verify(end_entity, lenient_verifier::SERVER_AUTH, now)?.map_err(Error::from)))
        {
            Some(judged) => {
                judged?;
                verify_server_name(&ParsedCertificate::try_from(end_entity)?, server_name)?;
            }
            None => {
                let ServerTrust::By(verifier) = &self.judge else { return Err(CertificateError::UnknownIssuer.into()) };
                verifier.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)?;
            }
        }
        self.revoked.check(end_entity, intermediates)?;
        self.allowed.check(end_entity).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, cert, dss, &self.provider.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, dss, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
