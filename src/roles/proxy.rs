//! `braid proxy`: serves etcd's API, without any data.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow};
use braid_member::hash::stable;
use braid_member::registration::{cluster_of, placement_client};
use braid_proto::id::ClusterId;
use braid_proto::pb::ProxyHeartbeatRequest;
use tokio::time::Instant;

use super::cluster_clients::ClusterClients;
use super::process::ProcessContext;
use super::proxy_part::{self, Colocated, ProxyIdentity, ProxyPart};
use crate::args::roles::ProxyArgs;
use crate::args::types::Url;
use crate::listen::BoundPorts;
use crate::security::Security;
use crate::security::inheritance::GuardInheritance;

/// How long a proxy that has stopped tries to tell placement, so that it is not missed.
const LAST_HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs until a signal or a failure.
pub async fn run(args: ProxyArgs) -> Result<()> {
    let placement = Arc::new(placement_client(&args.placement_endpoints)?);
    let client_urls = proxy_part::advertised(&args.client)?;
    let security = Security::default().with_clients(&args.client, &args.process.protocol)?.with_peers(
        &args.tls,
        &args.process.protocol,
        &args.placement_endpoints,
        false,
    )?;
    let security = security.announced_at(&args.client.advertise_client_urls);

    let process = ProcessContext::begin(&args.process, &security)?;
    proxy_part::announce_console(&client_urls);
    let ports = BoundPorts::bind("--listen-client-urls", &args.client.served(), security.client_port()).await?;
    let ports = process.wait_at(ports);
    process.serve_pages(security.metrics_ports(&args.process).await?);
    let mut guards = GuardInheritance::following(&security, None)?;
    let joining = async {
        let stranger = process.credential_fetcher(ClusterId::INVALID, "");
        let cluster_id = tokio::select! {
            biased;
            cluster_id = cluster_of(&placement) => cluster_id?,
            error = stranger.until_locked_out(|| placement.endpoints()) => return Err(error),
        };
        process.credential_fetcher(cluster_id, "").before_serving(placement.endpoints()).await;
        guards.belong_to(cluster_id);
        guards.fetch_with_retry(placement.endpoints()).await?;
        anyhow::Ok(cluster_id)
    };
    let Some(cluster_id) = process.unless_stopped(joining).await? else { return Ok(()) };
    guards.follow_placement(Arc::clone(&placement));
    let links = ClusterClients::new(cluster_id, placement, None, &args.process);
    let identity = ProxyIdentity {
        cluster_id,
        member_id: member_id(&args.name, &client_urls),
        name: args.name.clone(),
        client_urls,
        peer_urls: Vec::new(),
    };
    let last_heartbeat = ProxyHeartbeatRequest {
        cluster_id: cluster_id.0,
        member_id: identity.member_id,
        name: identity.name.clone(),
        client_urls: identity.client_urls.iter().map(Url::to_string).collect(),
        has_stopped: true,
        ..ProxyHeartbeatRequest::default()
    };
    let proxy = ProxyPart::start(identity, &args.client, &links, Colocated::default(), ports, &process);
    let credential = process.credential_fetcher(cluster_id, "");
    let result = tokio::select! {
        () = process.stop.requested() => Ok(()),
        // It was cut off during `auth enable`. It would never hear of the users, and would keep serving everyone.
        error = credential.until_locked_out(|| links.placement.endpoints()) => Err(error),
        () = links.placement.is_left_behind() => Err(anyhow!(
            "the placement group was recovered without the members that this proxy connects to: set \
             --placement-endpoints to the recovered members"
        )),
    };
    proxy.stop().await;
    if result.is_ok()
        && let Err(error) =
            links.placement.proxy_heartbeat(last_heartbeat, Instant::now() + LAST_HEARTBEAT_TIMEOUT).await
    {
        tracing::info!(%error, "failed to notify the placement driver of this proxy's shutdown");
    }
    links.numbers.stop();
    result
}

/// A proxy stores nothing, so its id is derived from its name and client URLs.
fn member_id(name: &str, urls: &[Url]) -> u64 {
    let urls: Vec<String> = urls.iter().map(Url::to_string).collect();
    stable(["proxy", name].into_iter().chain(urls.iter().map(String::as_str)))
}
