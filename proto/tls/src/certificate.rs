//! Reads certificates, for people and for rules about names.

use std::net::IpAddr;
use std::ops::Range;
use std::time::{Duration, SystemTime};

use x509_cert::der::asn1::AnyRef;
use x509_cert::der::{Decode as _, Reader as _, SliceReader, Tag, Tagged as _};
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::name::Name;
use x509_cert::time::Time;

const COMMON_NAME: x509_cert::der::asn1::ObjectIdentifier =
    x509_cert::der::asn1::ObjectIdentifier::new_unwrap("2.5.4.3");

/// Maximum attributes in one part of a name; real certificates have a few. The library sorts them in quadratic time, before any signature
/// is checked.
const ATTRIBUTES_MAX: usize = 64;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    pub common_name: Option<String>,
    /// Host names and addresses that it is for.
    pub hosts: Vec<String>,
    pub issuer: String,
    /// Seconds since 1970 at which it becomes valid.
    pub begins: i64,
    /// Seconds since 1970 at which it expires.
    pub ends: i64,
}

impl Certificate {
    /// Parses a certificate; `None`: it is not one.
    pub fn read(der: &[u8]) -> Option<Self> {
        let contents = parse(der)?.tbs_certificate;
        let hosts = contents.get::<SubjectAltName>().ok()?.map(|(_, names)| names.0.iter().filter_map(host).collect());
        Some(Self {
            common_name: common_name(&contents.subject),
            hosts: hosts.unwrap_or_default(),
            issuer: contents.issuer.to_string(),
            begins: seconds(contents.validity.not_before),
            ends: seconds(contents.validity.not_after),
        })
    }

    /// Whether it is for `host`, a name or an address, which may be in brackets. `*.` stands for one part of a name.
    pub fn is_for(&self, host: &str) -> bool {
        let bare = host.trim_start_matches('[').trim_end_matches(']');
        let address = bare.parse::<IpAddr>().ok().map(|address| address.to_string());
        let host = address.as_deref().unwrap_or(host);
        let fits = |pattern: &String| match pattern.strip_prefix("*.") {
            Some(domain) => host.split_once('.').is_some_and(|(_, rest)| rest.eq_ignore_ascii_case(domain)),
            None => pattern.eq_ignore_ascii_case(host),
        };
        self.hosts.iter().any(fits)
    }
}

/// Whether at most a quarter of a certificate's lifetime is left. Tools that issue certificates for days or hours renew them before that.
pub fn is_overdue(validity: &Range<i64>, now: i64) -> bool {
    validity.end - now <= (validity.end - validity.start) / 4
}

/// Parses a certificate that anybody may have sent; `None`: it is not one, or exceeds [`ATTRIBUTES_MAX`].
pub fn parse(der: &[u8]) -> Option<x509_cert::Certificate> {
    // The parts of a name are sets within three sequences: the certificate, its signed part, and the name.
    count_if_sets_are_small(der, 4)?;
    x509_cert::Certificate::from_der(der).ok()
}

/// The number of values in `der`; `None` if they are malformed, or a set in the first `levels` is too large.
fn count_if_sets_are_small(der: &[u8], levels: usize) -> Option<usize> {
    let (mut values, mut count) = (SliceReader::new(der).ok()?, 0);
    while !values.is_finished() {
        let value = AnyRef::decode(&mut values).ok()?;
        if levels > 0 && matches!(value.tag(), Tag::Sequence | Tag::Set) {
            let inner = count_if_sets_are_small(value.value(), levels - 1)?;
            if value.tag() == Tag::Set && inner > ATTRIBUTES_MAX {
                return None;
            }
        }
        count += 1;
    }
    Some(count)
}

/// The common name. If there are several, it is the last one, which is the most specific, and the one that etcd uses.
fn common_name(subject: &Name) -> Option<String> {
    let mut names = subject.0.iter().flat_map(|part| part.0.iter()).filter(|part| part.oid == COMMON_NAME);
    let name = &names.next_back()?.value;
    let is_text = matches!(name.tag(), Tag::Utf8String | Tag::PrintableString | Tag::Ia5String | Tag::TeletexString);
    std::str::from_utf8(name.value()).ok().filter(|_| is_text).map(str::to_owned)
}

/// Seconds since 1970.
pub fn seconds(time: Time) -> i64 {
    i64::try_from(time.to_unix_duration().as_secs()).unwrap_or(i64::MAX)
}

fn host(name: &GeneralName) -> Option<String> {
    match name {
        GeneralName::DnsName(name) => Some(name.to_string()),
        GeneralName::IpAddress(bytes) => {
            let bytes = bytes.as_bytes();
            let four = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            let address = four.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
            address.ok().map(|address| address.to_string())
        }
        _ => None,
    }
}

/// A time as people write it: `2026-12-20 04:43 UTC`.
pub fn date(unix_seconds: i64) -> String {
    let Ok(time) = time::UtcDateTime::from_unix_timestamp(unix_seconds) else {
        return format!("{unix_seconds} s after 1970");
    };
    format!("{} {:02}:{:02} UTC", time.date(), time.hour(), time.minute())
}

/// The current time in seconds since 1970.
pub fn now() -> i64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or(Duration::ZERO);
    i64::try_from(since.as_secs()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::issue::CertificateAuthority;
    use crate::pem;

    #[test]
    fn names_and_times_are_read() {
        let hosts = ["*.example.org".to_owned(), "127.0.0.1".to_owned(), "::1".to_owned()];
        let pair = CertificateAuthority::new("the authority").unwrap().certificate("someone", &hosts, 2).unwrap();
        let der = pem::certificates(pair.certificate.as_bytes()).unwrap();
        let certificate = Certificate::read(&der[0]).expect("a certificate");
        assert_eq!(certificate.common_name.as_deref(), Some("someone"));
        assert_eq!(certificate.hosts, hosts);
        assert_eq!(certificate.issuer, "CN=the authority");
        assert!((certificate.ends - now() - 2 * 86_400).abs() < 60, "{certificate:?}");
        for (host, fits) in [
            ("a.example.org", true),
            ("a.b.example.org", false),
            ("example.org", false),
            ("127.0.0.1", true),
            ("[::1]", true),
            ("0:0::1", true),
            ("::2", false),
        ] {
            assert_eq!(certificate.is_for(host), fits, "{host}");
        }
    }

    #[test]
    fn moments_are_written_for_people() {
        for (seconds, expect) in [
            (0, "1970-01-01 00:00 UTC"),
            (951_827_696, "2000-02-29 12:34 UTC"),
            (1_798_761_599, "2026-12-31 23:59 UTC"),
            (-1, "1969-12-31 23:59 UTC"),
            (253_402_300_799, "9999-12-31 23:59 UTC"),
            (i64::MAX, "9223372036854775807 s after 1970"),
        ] {
            assert_eq!(date(seconds), expect);
        }
    }
}
