//! Certificates that have expired, or will soon, or that do not name the host that their process announces. Others then refuse to connect.

use braid_proto::pb::CertificateStatus;
use braid_world::world;

use super::{ClusterView, HealthFindings, Kind, processes};

/// A certificate that expires within this many seconds is reported. `braid_tls` renews generated ones earlier. Processes
/// tell of a certificate only in the last quarter of its lifetime, so a short-lived one is not reported from its first day.
const SOON_SECONDS: i64 = 30 * DAY_SECONDS;
const DAY_SECONDS: i64 = 86_400;

/// The severity, and the text.
#[derive(Debug, PartialEq)]
enum ExpiryFinding {
    Ended(String),
    Soon(String),
}

pub fn check(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    let now = i64::try_from(world::unix_ms() / 1_000).unwrap_or(i64::MAX);
    for process in processes::all(cluster_view) {
        let Some(certificate) = process.certificate else { continue };
        if let Some(what) = misses(&certificate) {
            found.warning(Kind::CertificateName, format!("{}: {what}", process.who));
        }
        match evaluate(&certificate, now) {
            Some(ExpiryFinding::Ended(what)) => {
                found.error(Kind::CertificateExpiry, format!("{}: {what}", process.who))
            }
            Some(ExpiryFinding::Soon(what)) => {
                found.warning(Kind::CertificateExpiry, format!("{}: {what}", process.who))
            }
            None => {}
        }
    }
}

fn misses(CertificateStatus { unnamed_host, unnamed_in, .. }: &CertificateStatus) -> Option<String> {
    (!unnamed_host.is_empty()).then(|| {
        format!(
            "the certificate of {unnamed_in} is not valid for the advertised address {unnamed_host}, so connections may fail: replace it \
             with one that is; no restart is needed"
        )
    })
}

fn evaluate(CertificateStatus { file, ends, .. }: &CertificateStatus, now: i64) -> Option<ExpiryFinding> {
    const CURE: &str = "replace it; no restart is needed";
    let days = |seconds: i64| match seconds / DAY_SECONDS {
        0 => "less than a day".to_owned(),
        1 => "1 day".to_owned(),
        days => format!("{days} days"),
    };
    match ends.saturating_sub(now) {
        left if left <= 0 => {
            let since = days(left.saturating_neg());
            Some(ExpiryFinding::Ended(format!("the certificate of {file} expired {since} ago: {CURE}")))
        }
        left if left <= SOON_SECONDS => {
            Some(ExpiryFinding::Soon(format!("the certificate of {file} expires in {}: {CURE}", days(left))))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_end_is_told_thirty_days_before() {
        let certificate =
            |ends| CertificateStatus { file: "--cert-file a.pem".to_owned(), ends, ..CertificateStatus::default() };
        let judged = |ends| evaluate(&certificate(ends), 1_000_000_000);
        let text = |judged| match judged {
            Some(ExpiryFinding::Ended(text)) => format!("error: {text}"),
            Some(ExpiryFinding::Soon(text)) => format!("warning: {text}"),
            None => "well".to_owned(),
        };
        for (days, expect) in [
            (31, "well"),
            (30, "warning: the certificate of --cert-file a.pem expires in 30 days: replace"),
            (1, "warning: the certificate of --cert-file a.pem expires in 1 day: replace"),
            (0, "error: the certificate of --cert-file a.pem expired less than a day ago: replace"),
            (-2, "error: the certificate of --cert-file a.pem expired 2 days ago: replace"),
        ] {
            let said = text(judged(1_000_000_000 + days * DAY_SECONDS));
            assert!(said.starts_with(expect), "{days}: {said}");
        }
    }

    #[test]
    fn a_host_that_a_certificate_does_not_name_is_told() {
        let mut certificate = CertificateStatus { unnamed_in: "--cert-file a.pem".to_owned(), ..Default::default() };
        assert_eq!(misses(&certificate), None);
        certificate.unnamed_host = "n1.example".to_owned();
        let said = misses(&certificate).expect("something is wrong");
        assert!(
            said.starts_with("the certificate of --cert-file a.pem is not valid for the advertised address n1.example"),
            "{said}"
        );
    }
}
