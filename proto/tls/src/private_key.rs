//! Looks into private keys that etcd reads and ring does not: completes those on curves, and says why an RSA key cannot be used.

use rustls::pki_types::PrivateKeyDer;
use x509_cert::der::asn1::{AnyRef, BitStringRef, ObjectIdentifier, UintRef};
use x509_cert::der::{Decode as _, Encode as _, SliceReader, Tag, TagNumber, Tagged as _};

/// P-256 and P-384, with the size of a private key in bytes. The library for P-521 needs no help.
const RING_CURVES: [(ObjectIdentifier, usize); 2] =
    [(ObjectIdentifier::new_unwrap("1.2.840.10045.3.1.7"), 32), (ObjectIdentifier::new_unwrap("1.3.132.0.34"), 48)];
/// The field of an ECPrivateKey that has the public key.
const PUBLIC_KEY: Tag = Tag::ContextSpecific { constructed: true, number: TagNumber::N1 };

/// The private number of a key on a curve, and its public key, which is optional. `None`: it is another kind of key.
pub fn ec_parts<'k>(key: &'k PrivateKeyDer<'_>) -> Option<(&'k [u8], Option<&'k [u8]>)> {
    let fields = fields(key)?;
    let private = fields.get(1).filter(|field| field.tag() == Tag::OctetString)?;
    let public = fields.iter().find(|field| field.tag() == PUBLIC_KEY);
    Some((private.value(), public.and_then(|field| BitStringRef::from_der(field.value()).ok()?.as_bytes())))
}

/// Why `key` cannot sign, if it is an RSA key that ring has rejected.
pub fn rsa_refusal(key: &PrivateKeyDer<'_>) -> Option<String> {
    // The version, the modulus, the exponent and six private numbers.
    let [_, modulus, exponent, _, _, _, _, _, _, ..] = fields(key)?[..] else { return None };
    let (bits, exponent) =
        (modulus.decode_as::<UintRef<'_>>().ok()?.as_bytes().len() * 8, exponent.decode_as::<u64>().ok()?);
    Some(format!(
        "this RSA key, with {bits} bits and the exponent {exponent}, is unsupported or damaged; use one with 2048, 3072 or 4096 bits, \
         two primes and the exponent 65537: openssl genrsa 2048"
    ))
}

/// `key` in the only form that ring reads: at its full length, and with the public key, which Java's keytool omits. That is taken from
/// `certificate`, and ring checks that the two belong together. `None` unless the key is on a curve, and the certificate on one of ring's.
pub(crate) fn completed(key: &PrivateKeyDer<'_>, certificate: &[u8]) -> Option<PrivateKeyDer<'static>> {
    let info = crate::certificate::parse(certificate)?.tbs_certificate.subject_public_key_info;
    let curve: ObjectIdentifier = info.algorithm.parameters?.decode_as().ok()?;
    let (private, (_, size)) = (ec_parts(key)?.0, RING_CURVES.into_iter().find(|(known, _)| *known == curve)?);
    let padded = [&vec![0; size][..], private].concat();
    let public = info.subject_public_key.to_der().ok()?;
    let fields = [(Tag::Integer, &[1][..]), (Tag::OctetString, &padded[private.len()..]), (PUBLIC_KEY, &public[..])];
    let fields: Vec<AnyRef<'_>> =
        fields.into_iter().map(|(tag, value)| AnyRef::new(tag, value).ok()).collect::<Option<_>>()?;
    Some(PrivateKeyDer::Sec1(fields.to_der().ok()?.into()))
}

/// The fields of the key itself, without the wrapping of PKCS #8. The crate `sec1` would reject a key that spells out its curve.
fn fields<'k>(key: &'k PrivateKeyDer<'_>) -> Option<Vec<AnyRef<'k>>> {
    let sequence = |der: &'k [u8]| Vec::<AnyRef<'k>>::decode(&mut SliceReader::new(der).ok()?).ok();
    let outer = sequence(key.secret_der())?;
    if matches!(key, PrivateKeyDer::Pkcs8(_)) { sequence(outer.get(2)?.value()) } else { Some(outer) }
}
