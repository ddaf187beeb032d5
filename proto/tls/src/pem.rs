//! Reads certificates, keys and revocation lists from files in PEM or DER, and says what a file contains instead. rustls parses the PEM.
//!
//! Errors contain only texts of this module. A parser's own message can quote the file, which may be a key.

use encoding_rs::UTF_8;
pub use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, SubjectPublicKeyInfoDer};
use thiserror::Error;
use x509_cert::der::Decode as _;
use x509_cert::spki::SubjectPublicKeyInfoOwned;

const BEGIN: &str = "-----BEGIN ";
const PUBLIC_KEY_LABELS: [&str; 3] = ["PUBLIC KEY", "RSA PUBLIC KEY", "CERTIFICATE"];
/// Labels of private keys in formats that cannot be read.
const OTHER_KEY_LABELS: [&str; 2] = ["ENCRYPTED PRIVATE KEY", "OPENSSH PRIVATE KEY"];
const DAMAGED_BLOCK: PemError =
    PemError::Damaged("it is incomplete or indented, its lines are joined, or a comment lacks its #");

/// Why a file does not have the expected contents.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum PemError {
    /// There is nothing of the kind.
    #[error("it contains no {wanted}{found}")]
    Missing { wanted: &'static str, found: &'static str },
    /// The key is encrypted.
    #[error("its key is protected by a passphrase; decrypt it: openssl pkey -in FILE -out OPEN-FILE")]
    Locked,
    /// The format in which Windows and Java store certificates and keys.
    #[error("it is in PKCS #12 format; convert it to PEM: openssl pkcs12 -in FILE -nodes -out PEM-FILE")]
    Pkcs12,
    /// A block that is cut short or damaged.
    #[error("a PEM block is damaged ({0}); copy the file again, from its first BEGIN to its last END line")]
    Damaged(&'static str),
}

/// The certificates of a file, in their order.
///
/// # Errors
/// If it has none, or a damaged block.
pub fn certificates(bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, PemError> {
    all(bytes, "certificate", "CERTIFICATE")
}

/// The revocation lists of a file.
///
/// # Errors
/// If it has none, or a damaged block.
pub fn revocation_lists(bytes: &[u8]) -> Result<Vec<CertificateRevocationListDer<'static>>, PemError> {
    all(bytes, "revocation list", "X509 CRL")
}

/// The first private key of a file.
///
/// # Errors
/// If it has none that can be read.
pub fn key(bytes: &[u8]) -> Result<PrivateKeyDer<'static>, PemError> {
    // As in etcd, the bytes decide the format, whichever kind of key the label names.
    let der = if is_der(bytes)? { bytes.to_vec() } else { key_block(&text(bytes))?.secret_der().to_vec() };
    PrivateKeyDer::try_from(der).map_err(|_| PemError::Damaged("it holds no private key"))
}

fn key_block(text: &str) -> Result<PrivateKeyDer<'static>, PemError> {
    let is_key = |label: &&str| label.ends_with("PRIVATE KEY") && !OTHER_KEY_LABELS.contains(label);
    let label = labels(text).find(is_key).unwrap_or("PRIVATE KEY");
    let renamed = text.replace(&format!("{BEGIN}{label}-"), "-----BEGIN PRIVATE KEY-");
    let renamed = renamed.replace(&format!("-----END {label}-"), "-----END PRIVATE KEY-");
    PrivateKeyDer::pem_slice_iter(renamed.as_bytes()).flatten().next().ok_or_else(|| {
        // Older tools mark encryption inside the block, newer ones in its label.
        if text.contains("ENCRYPTED PRIVATE KEY-----") || text.contains("4,ENCRYPTED") {
            return PemError::Locked;
        }
        missing("private key", &[label], text)
    })
}

/// The first public key of a file, or the one of its first certificate. Returns the key itself, without its type.
///
/// # Errors
/// If it has none that can be read.
pub fn public_key(bytes: &[u8]) -> Result<Vec<u8>, PemError> {
    if is_der(bytes)? {
        return bare_key(bytes);
    }
    let text = text(bytes);
    match labels(&text).find(|label| PUBLIC_KEY_LABELS.contains(label)) {
        Some("CERTIFICATE") => bare_key(&certificates(bytes)?[0]),
        Some(label) => {
            // etcd also accepts `RSA PUBLIC KEY`, a label that rustls skips. Such a block holds the key without its type.
            let text = text.replace("RSA PUBLIC KEY-----", "PUBLIC KEY-----");
            let der = SubjectPublicKeyInfoDer::from_pem_slice(text.as_bytes()).map_err(|_| DAMAGED_BLOCK)?;
            if label == "PUBLIC KEY" { bare_key(&der) } else { Ok(der.to_vec()) }
        }
        None => Err(missing("public key", &PUBLIC_KEY_LABELS, &text)),
    }
}

/// The key in a SubjectPublicKeyInfo, or in a certificate.
fn bare_key(der: &[u8]) -> Result<Vec<u8>, PemError> {
    let in_certificate = |_| Ok(x509_cert::Certificate::from_der(der)?.tbs_certificate.subject_public_key_info);
    let info: x509_cert::der::Result<_> = SubjectPublicKeyInfoOwned::from_der(der).or_else(in_certificate);
    let key = info.map_err(|_| PemError::Damaged("its public key cannot be read"))?.subject_public_key;
    key.as_bytes().map(<[u8]>::to_vec).ok_or(PemError::Damaged("its public key is incomplete"))
}

/// All blocks of a file that have `label`, which is the label of `T`.
fn all<T: PemObject + From<Vec<u8>>>(bytes: &[u8], wanted: &'static str, label: &str) -> Result<Vec<T>, PemError> {
    if is_der(bytes)? {
        return Ok(vec![bytes.to_vec().into()]);
    }
    let text = text(bytes);
    let found: Vec<T> = T::pem_slice_iter(text.as_bytes()).flatten().collect();
    // rustls skips an indented block as text. Skipping a revocation list would admit its certificates.
    let is_complete = !found.is_empty() && found.len() == labels(&text).filter(|other| *other == label).count();
    if is_complete { Ok(found) } else { Err(missing(wanted, &[label], &text)) }
}

/// Whether it is DER, which starts with the tag of a sequence. A text with a PEM block does not.
fn is_der(bytes: &[u8]) -> Result<bool, PemError> {
    let inner = match bytes {
        [0x30, 0x82, _, _, inner @ ..] | [0x30, 0x81, _, inner @ ..] | [0x30, 0x80, inner @ ..] => inner,
        // In short sequences, such as the public keys of curves, the second byte can be a letter, too.
        [0x30, length @ 0..=0x7f, inner @ ..] => return Ok(inner.len() == usize::from(*length)),
        _ => return Ok(matches!(bytes, [0x30, 0x80..=0xff, ..])),
    };
    // Version 3 means PKCS #12. Keys have version 0 or 1, and certificates start with another sequence.
    if inner.starts_with(&[2, 1, 3]) { Err(PemError::Pkcs12) } else { Ok(true) }
}

/// Decodes UTF-8, or the encoding that a byte order mark names. Drops comments, spaces at the ends of lines, and the byte order marks of
/// files that were joined.
fn text(bytes: &[u8]) -> String {
    let text = UTF_8.decode(bytes).0;
    let lines = text.split(['\r', '\n']).map(|line| line.trim_start_matches('\u{feff}').trim_end());
    lines.filter(|line| !line.trim_start().starts_with(['#', ';'])).flat_map(|line| [line, "\n"]).collect()
}

/// The label of each block that `text` begins, whether or not the block can be read.
fn labels(text: &str) -> impl Iterator<Item = &str> {
    text.split(BEGIN).skip(1).filter_map(|block| block.split(['-', '\n']).next())
}

/// Why `text` has no readable block with one of `wanted_labels`.
fn missing(wanted: &'static str, wanted_labels: &[&str], text: &str) -> PemError {
    if labels(text).any(|label| wanted_labels.contains(&label)) {
        return DAMAGED_BLOCK;
    }
    let found = match labels(text).next() {
        None => "; it should have a line that begins with -----BEGIN",
        Some("CERTIFICATE") => ", only a certificate",
        Some("PRIVATE KEY" | "RSA PRIVATE KEY" | "EC PRIVATE KEY" | "ENCRYPTED PRIVATE KEY") => ", only a private key",
        Some("PUBLIC KEY" | "RSA PUBLIC KEY") => ", only a public key",
        Some("X509 CRL") => ", only a revocation list",
        Some("CERTIFICATE REQUEST" | "NEW CERTIFICATE REQUEST") => {
            ", only a certificate signing request, which a CA must sign"
        }
        Some("PKCS7") => ", only PKCS #7; convert it: openssl pkcs7 -in FILE -print_certs -out PEM-FILE",
        Some("TRUSTED CERTIFICATE") => {
            ", only a certificate with OpenSSL's trust settings; remove those: openssl x509 -in FILE -out PEM-FILE"
        }
        Some("OPENSSH PRIVATE KEY") => ", only a key in OpenSSH's format; convert it: ssh-keygen -p -m PEM -f FILE",
        Some(_) => ", only other PEM blocks",
    };
    PemError::Missing { wanted, found }
}

#[cfg(test)]
mod tests {
    use x509_cert::der::Encode as _;

    use super::*;
    use crate::issue::CertificateAuthority;

    const LOCKED_KEY: &str = "-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-256-CBC,00\n\nMIIB\n\
                              -----END RSA PRIVATE KEY-----\n";

    #[test]
    fn a_block_that_cannot_be_read_is_never_skipped() {
        let list = "-----BEGIN X509 CRL-----\nMAA=\n-----END X509 CRL-----\n";
        assert_eq!(revocation_lists(list.repeat(2).as_bytes()).unwrap().len(), 2);
        let indented = format!("  {}", list.replace('\n', "\n  "));
        let joined = [" ", "\\n", ""].map(|line_end| list.replace('\n', line_end));
        for damaged in joined.into_iter().chain([indented, list[..30].to_owned()]) {
            for file in [format!("{damaged}\n"), format!("{list}{damaged}\n"), format!("{damaged}\n{list}")] {
                assert_eq!(revocation_lists(file.as_bytes()), Err(DAMAGED_BLOCK), "{file}");
            }
        }
        assert_eq!(revocation_lists(list.trim_end().repeat(2).as_bytes()), Err(DAMAGED_BLOCK));
    }

    #[test]
    fn an_rsa_public_key_may_lack_its_type() {
        let file = "-----BEGIN RSA PUBLIC KEY-----\nMAYCAQcCAQM=\n-----END RSA PUBLIC KEY-----\n";
        assert_eq!(public_key(file.as_bytes()), Ok(vec![0x30, 6, 2, 1, 7, 2, 1, 3]));
    }

    #[test]
    fn files_are_read_as_people_save_them() {
        let pair = CertificateAuthority::new("test").unwrap().certificate("a", &["a".to_owned()], 1).unwrap();
        let plain = certificates(pair.certificate.as_bytes()).unwrap();
        let wide: Vec<u8> =
            std::iter::once(0xfeff_u16).chain(pair.certificate.encode_utf16()).flat_map(u16::to_le_bytes).collect();
        let commented = |mark: &str| format!("{mark} {}\n", pair.certificate.replace('\n', &format!("\n{mark} ")));
        let forms: [Vec<u8>; 11] = [
            format!("{}{}{}", commented("#"), pair.certificate, commented(" ;")).into(),
            format!("# Paste it with its -----BEGIN CERTIFICATE----- line\n{}", pair.certificate).into(),
            pair.certificate.replace('\n', "\t\n").into(),
            format!("{}\u{feff}{}", pair.key, pair.certificate).into(),
            pair.certificate.replace('\n', "\r\n").into(),
            format!("\u{feff}{}", pair.certificate).into(),
            format!("subject: a\n\n{}some words\n{}", pair.certificate, pair.key).into(),
            pair.certificate.replace('\n', "  \n").into(),
            format!("{LOCKED_KEY}{}", pair.certificate).into(),
            wide,
            plain[0].to_vec(),
        ];
        for form in forms {
            assert_eq!(certificates(&form).as_ref(), Ok(&plain), "{}", String::from_utf8_lossy(&form));
        }
        assert_eq!(certificates(pair.certificate.repeat(2).as_bytes()).unwrap().len(), 2);
        assert!(key(format!("{}{}", pair.certificate, pair.key).as_bytes()).is_ok(), "a key after its certificate");
        let public = public_key(&plain[0]).unwrap();
        assert_eq!((public.len(), public[0]), (65, 4), "a point on P-256");
        assert_eq!(public_key(format!("{}{}", pair.key, pair.certificate).as_bytes()).as_ref(), Ok(&public));
        let info = x509_cert::Certificate::from_der(&plain[0]).unwrap().tbs_certificate.subject_public_key_info;
        assert_eq!(public_key(&info.to_der().unwrap()), Ok(public), "a public key as DER");
    }

    #[test]
    fn the_format_of_a_key_does_not_depend_on_its_label() {
        let pair = CertificateAuthority::new("test").unwrap().certificate("a", &[], 1).unwrap();
        for kind in ["EC", "RSA", "ECDSA", "Ed25519"] {
            let file = pair.key.replace("PRIVATE", &format!("{kind} PRIVATE"));
            assert_eq!(key(file.as_bytes()), key(pair.key.as_bytes()), "{kind}");
        }
        assert!(matches!(key(pair.key.as_bytes()), Ok(PrivateKeyDer::Pkcs8(_))));
        let other = pair.certificate.replace("CERTIFICATE", "PRIVATE KEY");
        assert_eq!(key(other.as_bytes()), Err(PemError::Damaged("it holds no private key")));
    }

    #[test]
    fn what_is_missing_or_damaged_is_said() {
        let pair = CertificateAuthority::new("test").unwrap().certificate("a", &["a".to_owned()], 1).unwrap();
        let message = |error: PemError| error.to_string();
        assert_eq!(
            message(certificates(pair.key.as_bytes()).unwrap_err()),
            "it contains no certificate, only a private key"
        );
        assert!(message(key(pair.certificate.as_bytes()).unwrap_err()).ends_with("no private key, only a certificate"));
        assert_eq!(
            message(public_key(pair.key.as_bytes()).unwrap_err()),
            "it contains no public key, only a private key"
        );
        assert!(message(certificates(b"").unwrap_err()).contains("-----BEGIN"));
        let cut = &pair.certificate[..pair.certificate.len() / 2];
        assert!(matches!(certificates(cut.as_bytes()), Err(PemError::Damaged(_))));
        assert_eq!(key(&[0x30, 0x82, 9, 9, 2, 1, 3, 0x30]), Err(PemError::Pkcs12));
        let named = "-----BEGIN ENCRYPTED PRIVATE KEY-----\nMIIB\n-----END ENCRYPTED PRIVATE KEY-----\n";
        for locked in [named, LOCKED_KEY] {
            assert_eq!(key(locked.as_bytes()), Err(PemError::Locked));
        }
    }

    #[test]
    fn no_refusal_has_a_part_of_a_key_in_it() {
        let pair = CertificateAuthority::new("test").unwrap().certificate("a", &["a".to_owned()], 1).unwrap();
        let secret = pair.key.lines().nth(1).expect("a key has lines");
        let damages = [
            ("\n", " "),
            ("\n", "\\n"),
            ("\n", ""),
            ("-----END", "----"),
            ("KEY-----\n", "KEY\n"),
            (&secret[..9], "*"),
        ];
        for (from, to) in damages {
            let message = key(pair.key.replace(from, to).as_bytes()).expect_err(from).to_string();
            let numbers = format!("{:?}", &secret.as_bytes()[10..14]);
            let leaks = message.contains(&secret[10..14]) || message.contains(numbers.trim_matches(['[', ']']));
            assert!(message.contains("is damaged") && !leaks, "{message}");
        }
    }
}
