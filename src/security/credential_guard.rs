//! Makes a peer port refuse calls without the credential or a verified certificate, while a credential is required (docs/decisions/tls-and-credential.md).
//!
//! A call is checked once, when it begins. So the messages of a stream cost nothing.

use axum::extract::Request;
use axum::http::HeaderValue;
use axum::middleware::{Next, from_fn};
use axum::response::Response;
use braid_common::peer_credential::{ADVICE, CREDENTIAL_HEADER, CallerProof, CredentialTracker, REFUSED_HEADER};
use braid_common::version_tracker::{PeerRelease, RELEASE_HEADER, VersionTracker};
use braid_control::audit::RemoteCaller;
use braid_proto::relay;
use tonic::Status;
use tonic::service::Routes;

/// Calls that need no credential: the probe, the list of members that a joining member needs (like etcd's `/members`), and the two calls
/// by which a process gets the credential.
const OPEN_SERVICES: [&str; 4] = ["/braid.Nothing/", "/braid.Meeting/", "/braid.Credentials/", "/braid.AddressProof/"];
/// The services of commands, which may be of any release.
const COMMAND_SERVICES: [&str; 2] = ["/braid.Admin/", "/braid.Bundle/"];

pub fn guard(routes: Routes, tracker: &'static CredentialTracker, versions: VersionTracker) -> Routes {
    let check = move |request, next| checked(tracker, versions.clone(), request, next);
    Routes::from(routes.into_axum_router().layer(from_fn(check)))
}

async fn checked(
    tracker: &'static CredentialTracker,
    versions: VersionTracker,
    mut request: Request,
    next: Next,
) -> Response {
    let proof = match request.extensions().get::<RemoteCaller>() {
        Some(caller) if caller.has_peer_certificate => CallerProof::Certificate,
        _ => tracker.judge(request.headers()),
    };
    let path = request.uri().path();
    if proof == CallerProof::Missing
        && path.starts_with("/braid.")
        && !OPEN_SERVICES.iter().any(|open| path.starts_with(open))
    {
        return refusal(tracker, &versions, request);
    }
    if relay::is_wrapped(&request) {
        // Otherwise this process would add its own credential.
        request.headers_mut().entry(CREDENTIAL_HEADER).or_insert(HeaderValue::from_static(""));
    }
    request.extensions_mut().insert(proof);
    next.run(request).await
}

/// Another process retries, because one of the two may be about to learn of a change. A command gives up.
fn refusal(tracker: &CredentialTracker, versions: &VersionTracker, mut request: Request) -> Response {
    let is_process = request.headers().contains_key(RELEASE_HEADER);
    let is_command = COMMAND_SERVICES.iter().any(|service| request.uri().path().starts_with(service));
    let mut why = format!("authentication is enabled, so this peer port requires the cluster's credential: {ADVICE}");
    // The credential alone would not help such a process, and its release may lack the flag.
    if !is_command
        && let Some(too_old) = versions.refusal("the calling process", PeerRelease::of_arriving(request.headers_mut()))
    {
        why = format!("{too_old}. Besides, {why}");
    }
    if !is_process {
        return Status::unauthenticated(format!("braid: {why}; or use a client port")).into_http();
    }
    tracker.doubt();
    let mut response: Response = Status::unavailable(why).into_http();
    response.headers_mut().insert(REFUSED_HEADER, 1.into());
    response
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::body::Body;
    use braid_common::version_tracker::OWN_RELEASE;
    use braid_proto::pb::PeerAccess;
    use braid_proxy::paths::{PortKind, ROWS};
    use tonic::codegen::Service as _;

    use super::*;

    fn tracker(is_required: bool) -> &'static CredentialTracker {
        let tracker = Box::leak(Box::new(CredentialTracker::new(None)));
        tracker.observe(PeerAccess { is_required, credential: "right".to_owned(), ..PeerAccess::default() });
        tracker
    }

    async fn is_served(
        tracker: &'static CredentialTracker,
        path: &str,
        credential: &str,
        has_certificate: bool,
    ) -> bool {
        let caller = RemoteCaller { has_peer_certificate: has_certificate, ..RemoteCaller::default() };
        let request = Request::post(path).header(CREDENTIAL_HEADER, credential).extension(caller);
        let mut port = guard(Routes::from(Router::new().fallback(async || ())), tracker, VersionTracker::default())
            .into_axum_router();
        let Ok(response) = port.call(request.body(Body::empty()).unwrap()).await;
        Status::from_header_map(response.headers()).is_none()
    }

    #[tokio::test]
    async fn every_service_of_a_peer_port_needs_the_credential_or_a_certificate() {
        let (open, closed, mut public) = (tracker(false), tracker(true), Vec::new());
        for path in ROWS.iter().filter(|row| row.ports.contains(&PortKind::Cluster)).map(|row| row.path) {
            assert!(is_served(open, path, "", false).await, "{path}");
            assert!(is_served(closed, path, "right", false).await && is_served(closed, path, "", true).await, "{path}");
            if path.starts_with("/braid.") && is_served(closed, path, "wrong", false).await {
                public.push(path);
            }
        }
        assert_eq!(public, OPEN_SERVICES[1..]);
        assert!(is_served(closed, "/health", "", false).await);
    }

    #[tokio::test]
    async fn a_process_whose_release_is_not_admitted_is_told_so_first() {
        let refusal = async |path: &str, release: Option<&str>| {
            let mut port =
                guard(Routes::from(Router::new().fallback(async || ())), tracker(true), VersionTracker::default())
                    .into_axum_router();
            let request =
                release.into_iter().fold(Request::post(path), |request, it| request.header(RELEASE_HEADER, it));
            let Ok(response) = port.call(request.body(Body::empty()).unwrap()).await;
            Status::from_header_map(response.headers()).expect("it is refused").message().to_owned()
        };
        let old = refusal("/braid.Placement/RegisterStore", None).await;
        assert!(
            old.starts_with("braid: the calling process runs braid 0.6 or older, but the cluster version is"),
            "{old}"
        );
        assert!(refusal("/braid.Placement/RegisterStore", Some(OWN_RELEASE)).await.starts_with("authentication is"));
        assert!(refusal("/braid.Admin/Health", None).await.starts_with("braid: authentication is"));
    }

    #[tokio::test]
    async fn a_relay_does_not_lend_its_credential() {
        let passed_on = async |request: Request| assert_eq!(request.headers()[CREDENTIAL_HEADER], "");
        let mut port =
            guard(Routes::from(Router::new().fallback(passed_on)), tracker(false), VersionTracker::default())
                .into_axum_router();
        let mut request = Request::post("/braid.Admin/StoreList").body(Body::empty()).unwrap();
        relay::wrap(&mut request, HeaderValue::from_static("n2:2380"));
        let Ok(_) = port.call(request).await;
    }
}
