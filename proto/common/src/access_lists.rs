//! Asks another process for its guards: its lists of allowed names and of revoked certificates.

use std::collections::HashMap;
use std::time::Duration;

use crate::pool::PeerChannel;
use braid_proto::election_timing::plus_round_trips;
use braid_proto::pb::bundle_client::BundleClient;
use braid_proto::pb::{DescribeRequest, Guard, GuardKind, Guards};
use tonic::{Code, Request, Status};

/// Time limit for an answer without revocation lists.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The same with them, which may have megabytes.
const TIMEOUT_WITH_REVOKED: Duration = Duration::from_secs(60);
/// There are two files with revocation lists, of at most 16 MiB each.
const ANSWER_BYTES_MAX: usize = 64 << 20;

/// The question for [`fetch`].
pub fn guards_request(with_revoked: bool) -> Request<DescribeRequest> {
    Request::new(DescribeRequest { only_guards: true, with_revoked, ..DescribeRequest::default() })
}

/// The guards of the process at a cluster port; `None`: its version is too old to describe itself.
///
/// # Errors
/// If it does not answer.
pub async fn fetch(link: PeerChannel, request: Request<DescribeRequest>) -> Result<Option<Guards>, Status> {
    let limit = if request.get_ref().with_revoked { TIMEOUT_WITH_REVOKED } else { plus_round_trips(TIMEOUT) };
    let mut client = BundleClient::new(link).max_decoding_message_size(ANSWER_BYTES_MAX);
    let response = tokio::time::timeout(limit, Box::pin(client.describe(request))).await;
    match response.map_err(|_| Status::deadline_exceeded("no response"))? {
        Ok(response) => {
            let response = response.into_inner();
            Ok(Some(response.guards.unwrap_or_else(|| of_settings(&response.settings))))
        }
        Err(status) if matches!(status.code(), Code::Unimplemented | Code::PermissionDenied) => Ok(None),
        Err(status) => Err(status),
    }
}

/// The guards of a process of 0.2.0, which only tells its flags.
fn of_settings(settings: &HashMap<String, String>) -> Guards {
    let value = |flag: &str| settings.get(flag).map_or("", String::as_str);
    let list = |flag: String| value(&flag).split_terminator(',').map(str::to_owned).collect::<Vec<_>>();
    let has_tls = |flag: &str| value(flag).contains("s://");
    let asks = |authorities: &str, switch: &str| {
        !value(authorities).is_empty() || ["true", "t", "yes", "y", "on", "1"].contains(&&*value(switch).to_lowercase())
    };
    let mut guards = Guards::default();
    let mut port = |prefix: &str, [names, revoked]: [GuardKind; 2], require_client_cert: bool| {
        let allowed = Guard {
            kind: names.into(),
            common_names: list(format!("{prefix}-cert-allowed-cn")),
            hosts: list(format!("{prefix}-cert-allowed-hostname")),
            ..Guard::default()
        };
        let has_file = !value(&format!("{prefix}-crl-file")).is_empty();
        for (is_given, guard) in
            [(allowed.has_names(), allowed), (has_file, Guard { kind: revoked.into(), ..Guard::default() })]
        {
            match is_given && require_client_cert {
                true => guards.lists.push(guard),
                false => guards.lacking.push(guard.kind),
            }
        }
    };
    if ["listen-peer-urls", "placement-endpoints"].into_iter().any(has_tls) {
        let require_client_cert = asks("peer-trusted-ca-file", "peer-client-cert-auth");
        port("peer", [GuardKind::PeerNames, GuardKind::PeerRevoked], require_client_cert);
    }
    if has_tls("listen-client-urls") && asks("trusted-ca-file", "client-cert-auth") {
        port("client", [GuardKind::ClientNames, GuardKind::ClientRevoked], true);
    }
    guards
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The flags in force, and the kinds that are lacking.
    fn read(flags: &str) -> (Vec<&'static str>, Vec<GuardKind>) {
        let pairs = flags.split(' ').filter_map(|flag| flag.split_once('='));
        let guards = of_settings(&pairs.map(|(flag, value)| (flag.to_owned(), value.to_owned())).collect());
        (guards.lists.iter().map(Guard::flag).collect(), guards.lacking().collect())
    }

    #[test]
    fn the_flags_of_an_older_process_count_where_they_have_an_effect() {
        use GuardKind::*;
        let store = "placement-endpoints=https://a:1 peer-cert-allowed-cn=a,b";
        assert_eq!(
            read(&format!("{store} peer-trusted-ca-file=ca")),
            (vec!["--peer-cert-allowed-cn"], vec![PeerRevoked])
        );
        assert_eq!(read(&format!("{store} peer-client-cert-auth=false")), (vec![], vec![PeerNames, PeerRevoked]));
        let server = "listen-peer-urls=http://a:1 peer-crl-file=list client-cert-auth=true client-crl-file=list";
        assert_eq!(
            read(&format!("{server} listen-client-urls=https://a:2")),
            (vec!["--client-crl-file"], vec![ClientNames])
        );
        assert_eq!(read(&format!("{server} listen-client-urls=http://a:2")), (vec![], vec![]));
    }
}
