//! Reads certificates, keys and revocation lists from files, in all forms in which people save them: with text between the blocks, line
//! ends and byte order marks of other systems, joined lines, several blocks in a file, or as plain DER.
//!
//! Errors contain only texts of this module. A parser's own message can quote the file, which may be a key.

pub use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::{PemObject as _, SectionKind};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use thiserror::Error;
use x509_cert::der::Decode as _;
use x509_cert::spki::SubjectPublicKeyInfoOwned;

const BEGIN: &str = "-----BEGIN ";
const END: &str = "-----END ";
const DASHES: &str = "-----";
/// Maximum length of a block's name. All known ones are shorter.
const LABEL_MAX: usize = 40;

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
    Ok(all(bytes, "certificate", "CERTIFICATE")?.into_iter().map(CertificateDer::from).collect())
}

/// The revocation lists of a file.
///
/// # Errors
/// If it has none, or a damaged block.
pub fn revocation_lists(bytes: &[u8]) -> Result<Vec<CertificateRevocationListDer<'static>>, PemError> {
    Ok(all(bytes, "revocation list", "X509 CRL")?.into_iter().map(CertificateRevocationListDer::from).collect())
}

/// The first private key of a file.
///
/// # Errors
/// If it has none that can be read.
pub fn key(bytes: &[u8]) -> Result<PrivateKeyDer<'static>, PemError> {
    if is_der(bytes)? {
        return PrivateKeyDer::try_from(bytes.to_vec()).map_err(PemError::Damaged);
    }
    let text = text(bytes);
    let blocks = blocks(&text)?;
    let key = blocks.iter().filter(|block| !block.is_locked()).find_map(|block| match block.label {
        "PRIVATE KEY" => Some(block.der().map(|der| PrivateKeyDer::Pkcs8(der.into()))),
        "RSA PRIVATE KEY" => Some(block.der().map(|der| PrivateKeyDer::Pkcs1(der.into()))),
        "EC PRIVATE KEY" => Some(block.der().map(|der| PrivateKeyDer::Sec1(der.into()))),
        _ => None,
    });
    match key {
        Some(key) => key,
        None if blocks.iter().any(PemBlock::is_locked) => Err(PemError::Locked),
        None => Err(missing("private key", &blocks)),
    }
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
    let blocks = blocks(&text)?;
    let key = blocks.iter().find_map(|block| match block.label {
        "PUBLIC KEY" | "CERTIFICATE" => Some(block.der().and_then(|der| bare_key(&der))),
        "RSA PUBLIC KEY" => Some(block.der()),
        _ => None,
    });
    key.unwrap_or_else(|| Err(missing("public key", &blocks)))
}

/// The key in a SubjectPublicKeyInfo, or in a certificate.
fn bare_key(der: &[u8]) -> Result<Vec<u8>, PemError> {
    let in_certificate = |_| Ok(x509_cert::Certificate::from_der(der)?.tbs_certificate.subject_public_key_info);
    let info: x509_cert::der::Result<_> = SubjectPublicKeyInfoOwned::from_der(der).or_else(in_certificate);
    let key = info.map_err(|_| PemError::Damaged("its public key cannot be read"))?.subject_public_key;
    key.as_bytes().map(<[u8]>::to_vec).ok_or(PemError::Damaged("its public key is incomplete"))
}

/// All blocks of a file that are called `label`.
fn all(bytes: &[u8], wanted: &'static str, label: &str) -> Result<Vec<Vec<u8>>, PemError> {
    if is_der(bytes)? {
        return Ok(vec![bytes.to_vec()]);
    }
    let text = text(bytes);
    let blocks = blocks(&text)?;
    let found = blocks.iter().filter(|block| block.label == label).map(PemBlock::der).collect::<Result<Vec<_>, _>>()?;
    if found.is_empty() { Err(missing(wanted, &blocks)) } else { Ok(found) }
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

/// The text between a BEGIN line and its END line.
struct PemBlock<'a> {
    label: &'a str,
    body: &'a str,
}

impl PemBlock<'_> {
    /// Older tools mark encryption inside the block, newer ones in its name.
    fn is_locked(&self) -> bool {
        self.label == "ENCRYPTED PRIVATE KEY" || self.body.contains("4,ENCRYPTED")
    }

    fn der(&self) -> Result<Vec<u8>, PemError> {
        let (label, body) = (self.label, self.body.split_whitespace().collect::<String>());
        let block = format!("{BEGIN}{label}{DASHES}\n{body}\n{END}{label}{DASHES}\n");
        let read = <(SectionKind, Vec<u8>)>::from_pem_slice(block.as_bytes());
        read.map(|(_, der)| der).map_err(|_| PemError::Damaged("characters are missing or wrong"))
    }
}

/// The blocks of `text`, wherever its lines break.
fn blocks(text: &str) -> Result<Vec<PemBlock<'_>>, PemError> {
    let (mut blocks, mut rest) = (Vec::new(), text);
    while let Some((_, begun)) = rest.split_once(BEGIN) {
        let is_label = |label: &str| label.len() <= LABEL_MAX && !label.contains(['\n', '\r']);
        let begun = begun.split_once(DASHES).filter(|(label, _)| is_label(label));
        let (label, begun) = begun.ok_or(PemError::Damaged("a BEGIN line is incomplete"))?;
        let ended = begun.split_once(END).filter(|(body, _)| !body.contains(BEGIN));
        let (body, ended) = ended.ok_or(PemError::Damaged("the END line is missing"))?;
        let ended = ended.strip_prefix(label).and_then(|ended| ended.strip_prefix(DASHES));
        rest = ended.ok_or(PemError::Damaged("an END line does not match its BEGIN line"))?;
        blocks.push(PemBlock { label, body });
    }
    Ok(blocks)
}

/// Decodes a file in UTF-8 or UTF-16. Restores line breaks that are written as `\n`, for example in JSON or in a variable.
fn text(bytes: &[u8]) -> String {
    let wide = |pair: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = bytes[2..].chunks_exact(2).map(|unit| pair([unit[0], unit[1]])).collect();
        String::from_utf16_lossy(&units)
    };
    let text = match bytes {
        [0xff, 0xfe, ..] => wide(u16::from_le_bytes),
        [0xfe, 0xff, ..] => wide(u16::from_be_bytes),
        _ => String::from_utf8_lossy(bytes).into_owned(),
    };
    text.replace("\\r", "\r").replace("\\n", "\n")
}

fn missing(wanted: &'static str, blocks: &[PemBlock<'_>]) -> PemError {
    let found = match blocks.first().map(|block| block.label) {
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

    #[test]
    fn files_are_read_as_people_save_them() {
        let pair = CertificateAuthority::new("test").unwrap().certificate("a", &["a".to_owned()], 1).unwrap();
        let plain = certificates(pair.certificate.as_bytes()).unwrap();
        let indented = pair.certificate.replace('\n', "  \n   ");
        let wide: Vec<u8> =
            std::iter::once(0xfeff_u16).chain(pair.certificate.encode_utf16()).flat_map(u16::to_le_bytes).collect();
        let forms: [Vec<u8>; 9] = [
            pair.certificate.replace('\n', "\r\n").into(),
            format!("\u{feff}{}", pair.certificate).into(),
            format!("subject: a\n\n{}some words\n{}", pair.certificate, pair.key).into(),
            indented.into(),
            wide,
            plain[0].to_vec(),
            pair.certificate.replace('\n', " ").into(),
            pair.certificate.replace('\n', "\\n").into(),
            pair.certificate.replace('\n', "").into(),
        ];
        for form in forms {
            assert_eq!(certificates(&form).as_ref(), Ok(&plain), "{}", String::from_utf8_lossy(&form));
        }
        let one = pair.certificate.trim_end();
        for two in [format!("{one}\n{one}\n"), format!("{one}{one}")] {
            assert_eq!(certificates(two.as_bytes()).unwrap().len(), 2, "{two}");
        }
        assert!(key(format!("{}{}", pair.certificate, pair.key).as_bytes()).is_ok(), "a key after its certificate");
        let public = public_key(&plain[0]).unwrap();
        assert_eq!((public.len(), public[0]), (65, 4), "a point on P-256");
        assert_eq!(public_key(format!("{}{}", pair.key, pair.certificate).as_bytes()).as_ref(), Ok(&public));
        let info = x509_cert::Certificate::from_der(&plain[0]).unwrap().tbs_certificate.subject_public_key_info;
        assert_eq!(public_key(&info.to_der().unwrap()), Ok(public), "a public key as DER");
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
        let marked = "-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-256-CBC,00\n\nMIIB\n\
                      -----END RSA PRIVATE KEY-----\n";
        for locked in [named, marked] {
            assert_eq!(key(locked.as_bytes()), Err(PemError::Locked));
        }
    }

    #[test]
    fn no_refusal_has_a_part_of_a_key_in_it() {
        let pair = CertificateAuthority::new("test").unwrap().certificate("a", &["a".to_owned()], 1).unwrap();
        let plain = key(pair.key.as_bytes()).unwrap();
        for joined in [" ", "\\n", "\\r\\n", ""] {
            assert_eq!(key(pair.key.replace('\n', joined).as_bytes()), Ok(plain.clone_key()), "{joined:?}");
        }
        let secret = pair.key.lines().nth(1).expect("a key has lines");
        let damages = [("-----\n", " "), ("-----END", "----"), ("KEY-----\n", "KEY\n"), (&secret[..9], "*")];
        for (from, to) in damages {
            let message = key(pair.key.replace(from, to).as_bytes()).expect_err(from).to_string();
            let numbers = format!("{:?}", &secret.as_bytes()[10..14]);
            let leaks = message.contains(&secret[10..14]) || message.contains(numbers.trim_matches(['[', ']']));
            assert!(message.contains("is damaged") && !leaks, "{message}");
        }
    }
}
