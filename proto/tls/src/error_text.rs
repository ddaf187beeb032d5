//! Turns TLS errors into messages for administrators: what was expected, what the other side has, and what to do.

use std::io;

use rustls::{AlertDescription, CertificateError, Error, InvalidMessage};

use crate::certificate::date;

/// Why an outgoing connection has failed, if TLS is the reason. The text continues a sentence about the other side.
pub fn of_dialled(error: &io::Error) -> Option<String> {
    Some(match tls(error)? {
        Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            "the remote side does not use TLS, but this process does: configure certificates on both sides or \
             neither (https:// or http://)"
                .to_owned()
        }
        Error::InvalidCertificate(why) => format!("its certificate {}", of_certificate(why)),
        Error::AlertReceived(alert) => of_alert(*alert, "this process's certificate"),
        other => of_other(other),
    })
}

/// What is wrong with the other side's certificate, if this side has rejected it. The text continues a sentence about it.
pub fn of_rejected_certificate(error: &io::Error) -> Option<String> {
    let Error::InvalidCertificate(why) = tls(error)? else { return None };
    Some(of_certificate(why))
}

/// Whether the other side has answered a handshake with something other than TLS.
pub fn speaks_no_tls(error: &io::Error) -> bool {
    matches!(tls(error), Some(Error::InvalidMessage(InvalidMessage::InvalidContentType)))
}

/// Whether a handshake has failed because one side has rejected a certificate that the other has shown.
pub(crate) fn is_about_certificate(error: &io::Error) -> bool {
    use AlertDescription as Alert;
    match tls(error) {
        Some(Error::AlertReceived(alert)) => matches!(
            alert,
            Alert::BadCertificate
                | Alert::UnsupportedCertificate
                | Alert::CertificateRevoked
                | Alert::CertificateExpired
                | Alert::CertificateUnknown
                | Alert::UnknownCA
                | Alert::DecryptError
        ),
        other => matches!(other, Some(Error::InvalidCertificate(_))),
    }
}

/// Why a port has rejected a caller, if TLS is the reason.
pub fn of_caller(error: &io::Error) -> Option<String> {
    Some(match tls(error)? {
        Error::NoCertificatesPresented => {
            "the client sent no certificate, but this port requires one (etcdctl --cert and --key)".to_owned()
        }
        Error::InvalidCertificate(why) => format!("its certificate {}", of_certificate(why)),
        Error::AlertReceived(alert) => of_alert(*alert, "this server's certificate"),
        other => of_other(other),
    })
}

/// Why a call has failed, if TLS is the reason. Then the innermost cause is one of this module's messages.
pub fn of_call(failed: &dyn std::error::Error) -> Option<String> {
    let mut cause = failed.source()?;
    while let Some(next) = cause.source() {
        cause = next;
    }
    Some(cause.to_string()).filter(|text| text.contains("TLS") || text.contains("certificate"))
}

fn tls(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}

fn of_other(error: &Error) -> String {
    match error {
        Error::InvalidMessage(_) => "received invalid TLS data".to_owned(),
        Error::PeerIncompatible(why) => format!(
            "no TLS version or cipher suite in common ({why:?}): see --tls-min-version, --tls-max-version and \
             --cipher-suites"
        ),
        other => format!("TLS: {other}"),
    }
}

/// What is wrong with a certificate. The text continues a sentence about it.
pub fn of_certificate(error: &CertificateError) -> String {
    let on = |time: &rustls::pki_types::UnixTime| date(i64::try_from(time.as_secs()).unwrap_or(i64::MAX));
    match error {
        CertificateError::ExpiredContext { not_after, .. } => format!("expired on {}: renew it", on(not_after)),
        CertificateError::Expired => "has expired: renew it".to_owned(),
        CertificateError::NotValidYetContext { not_before, .. } => {
            format!("is not valid before {}: check both clocks", on(not_before))
        }
        CertificateError::NotValidYet => "is not valid yet: check both clocks".to_owned(),
        CertificateError::Revoked => "has been revoked".to_owned(),
        CertificateError::UnknownIssuer => {
            "is signed by an unknown CA, or an expired one: use another certificate, or update the trusted CA file"
                .to_owned()
        }
        CertificateError::BadSignature => {
            "has an invalid signature: its issuer and a different trusted CA have the same name".to_owned()
        }
        CertificateError::NotValidForNameContext { expected, presented } => {
            let presented: Vec<&str> = presented.iter().map(|name| bare(name)).collect();
            let holds = if presented.is_empty() {
                "names no host".to_owned()
            } else {
                format!("is for {}", presented.join(", "))
            };
            format!("{holds}, not {}: issue a certificate that includes that name (subjectAltName)", expected.to_str())
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "has the wrong extended key usage: servers need serverAuth, clients need clientAuth".to_owned()
        }
        CertificateError::ApplicationVerificationFailure => {
            "has none of the allowed names (--peer-cert-allowed-cn, --peer-cert-allowed-hostname, \
             --client-cert-allowed-cn, --client-cert-allowed-hostname; without these flags, a list that was \
             inherited from the members or is saved in the file `guards` of the data directory)"
                .to_owned()
        }
        other => format!("cannot be used: {other}"),
    }
}

/// The name in `DnsName("a")` or `IpAddress(127.0.0.1)`.
fn bare(name: &str) -> &str {
    let inner = name.split_once('(').and_then(|(_, rest)| rest.strip_suffix(')')).unwrap_or(name);
    inner.trim_matches('"')
}

/// Explains the alert that the other side has sent before it disconnected.
fn of_alert(alert: AlertDescription, mine: &str) -> String {
    let why = match alert {
        AlertDescription::CertificateRequired => {
            return "the server requires a client certificate: specify one and its key (--peer-cert-file, or --cert for \
                 `braid admin`)"
                .to_owned();
        }
        AlertDescription::CertificateExpired => "has expired, or is not valid yet",
        AlertDescription::CertificateRevoked => "has been revoked",
        AlertDescription::UnknownCA => "is signed by a CA that it does not trust",
        AlertDescription::AccessDenied => "has none of the allowed names",
        AlertDescription::UnsupportedCertificate => "has the wrong extended key usage",
        AlertDescription::BadCertificate | AlertDescription::CertificateUnknown => {
            "is for the wrong host, or from an untrusted CA"
        }
        AlertDescription::ProtocolVersion | AlertDescription::HandshakeFailure => {
            return "no TLS version or cipher suite in common, or a client certificate is required".to_owned();
        }
        other => return format!("the remote side aborted the TLS handshake with {other:?}"),
    };
    format!("the remote side rejected {mine}, which {why}")
}
