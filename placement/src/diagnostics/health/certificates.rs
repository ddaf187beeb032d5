//! Certificates that have expired, or will soon, or that do not name the host that their process announces. Others then refuse to connect.
//! Also the certificates of clients.

use braid_proto::pb::CertificateStatus;
use braid_world::world;

use super::{ClusterView, FindingSeverity, HealthFindings, Kind, processes};

/// A certificate that expires within this many seconds is reported. `braid_tls` renews generated ones earlier. Processes
/// tell of a certificate only in the last quarter of its lifetime, so a short-lived one is not reported from its first day.
const SOON_SECONDS: i64 = 30 * DAY_SECONDS;
const DAY_SECONDS: i64 = 86_400;

pub fn check(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    let now = i64::try_from(world::unix_ms() / 1_000).unwrap_or(i64::MAX);
    for process in processes::all(cluster_view) {
        let Some(certificate) = process.certificate else { continue };
        if let Some(what) = misses(&certificate) {
            found.warning(Kind::CertificateName, format!("{}: {what}", process.who));
        }
        if let Some((severity, when)) = certificate.ends.and_then(|ends| expiry(ends, now)) {
            let (who, file) = (process.who, certificate.file);
            let text = format!("{who}: the certificate of {file} {when}: replace it; no restart is needed");
            found.add(Kind::CertificateExpiry, severity, text);
        }
    }
    let proxies = cluster_view.leader_cache.liveness.proxies(cluster_view.now);
    let reports = proxies.iter().filter_map(|proxy| Some((proxy.member.name.as_str(), proxy.certificate.as_ref()?)));
    check_clients(&reports.collect::<Vec<_>>(), now, found);
}

/// `reports` are those of the proxies, with their names. The findings are notices, because one client alone can cause them.
fn check_clients(reports: &[(&str, &CertificateStatus)], now: i64, found: &mut HealthFindings) {
    let first = reports.iter().filter_map(|(proxy, it)| Some((it.client_ends?, &it.client_name, proxy))).min();
    if let Some((ends, name, proxy)) = first
        && let Some((_, when)) = expiry(ends, now)
    {
        let text = format!(
            "the certificate of the client {name:?}, which is connected to {proxy}, {when}: renew it, and have the client reconnect"
        );
        found.add(Kind::ClientCertificateExpiry, FindingSeverity::Notice, text);
    }
    for (proxy, _) in reports.iter().filter(|(_, it)| it.client_handshakes_fail) {
        let text = format!(
            "nearly all TLS handshakes of clients fail at {proxy}, because one side rejects the other's certificate: its log has the \
             reasons. Open connections still work, so do not restart it before that is fixed"
        );
        found.add(Kind::HandshakesFail, FindingSeverity::Notice, text);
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

/// For a certificate that expires soon or has expired: the severity if it is a process's own, and words such as "expires in 2 days".
fn expiry(ends: i64, now: i64) -> Option<(FindingSeverity, String)> {
    let days = |seconds: i64| match seconds / DAY_SECONDS {
        0 => "less than a day".to_owned(),
        1 => "1 day".to_owned(),
        days => format!("{days} days"),
    };
    match ends.saturating_sub(now) {
        left @ ..=0 => Some((FindingSeverity::Error, format!("expired {} ago", days(left.saturating_neg())))),
        left @ 1..=SOON_SECONDS => Some((FindingSeverity::Warning, format!("expires in {}", days(left)))),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_end_is_told_thirty_days_before() {
        for (days, expect) in [
            (31, None),
            (30, Some((FindingSeverity::Warning, "expires in 30 days"))),
            (1, Some((FindingSeverity::Warning, "expires in 1 day"))),
            (0, Some((FindingSeverity::Error, "expired less than a day ago"))),
            (-2, Some((FindingSeverity::Error, "expired 2 days ago"))),
        ] {
            let expect = expect.map(|(severity, when)| (severity, when.to_owned()));
            assert_eq!(expiry(1_000_000_000 + days * DAY_SECONDS, 1_000_000_000), expect);
        }
        assert_eq!(expiry(i64::MAX, 1_000_000_000), None);
    }

    #[test]
    fn only_the_client_whose_certificate_ends_first_is_named() {
        let client = |name: &str, days: i64| CertificateStatus {
            client_name: name.to_owned(),
            client_ends: Some(days * DAY_SECONDS),
            ..CertificateStatus::default()
        };
        let failing = CertificateStatus { client_handshakes_fail: true, ..CertificateStatus::default() };
        let mut found = HealthFindings::default();
        check_clients(&[("n1", &client("later", 31))], 0, &mut found);
        assert!(found.0.is_empty());
        check_clients(&[("n1", &client("mail", 9)), ("n2", &client("shop\n", 2)), ("n3", &failing)], 0, &mut found);
        let [(kind, FindingSeverity::Notice, text), (Kind::HandshakesFail, FindingSeverity::Notice, fails)] =
            &found.0[..]
        else {
            panic!("{:?}", found.0)
        };
        assert_eq!(kind.name(), braid_control::admin::CLIENT_CERTIFICATE_FINDING);
        assert!(text.contains(r#""shop\n", which is connected to n2, expires in 2 days"#), "{text}");
        assert!(fails.contains("fail at n3"), "{fails}");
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
