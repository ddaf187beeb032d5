//! `braid store`: serves regions.

mod address;

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Result, anyhow, bail};
use braid_member::data_dir::identity::{DataDirRole, IdentityClaim};
use braid_member::data_dir::saved_endpoints::{self, SavedEndpoints};
use braid_member::data_dir::{DataDir, STORE, credential_file, generation, store_addresses, version_file};
use braid_member::raft_transport::RaftTransport;
use braid_member::registration::{self, placement_client, wait_for_rejection};
use braid_member::release_check;
use braid_proto::id::ClusterId;

use super::cluster_clients::ClusterClients;
use super::peer_port::{DeferredStore, PeerPort};
use super::process::ProcessContext;
use super::store_part::{self, StorePart};
use crate::args::roles::StoreArgs;
use crate::args::types::Url;
use crate::listen::BoundPorts;
use crate::memory::budgets::ColocatedRoles;
use crate::security::inheritance::GuardInheritance;
use crate::security::{Security, credential_fetch};

/// Runs until a signal or a failure.
pub async fn run(mut args: StoreArgs) -> Result<()> {
    let placement = Arc::new(placement_client(&args.placement_endpoints)?);
    let path = args.data_dir.clone().unwrap_or_else(|| PathBuf::from(format!("{}.braid", args.name)));
    let recalled = SavedEndpoints::load(&path);
    let saved = recalled.as_ref().cloned().unwrap_or_default();
    placement.set_members(&saved.members);
    let chooses_address = args.listen_peer_urls.is_empty() && args.advertise_peer_urls.is_empty();
    if chooses_address {
        let addr = format!("{}:{}", address::host_towards(&placement.endpoints()).await?, address::PORT);
        args.listen_peer_urls = vec![Url { addr, scheme: args.placement_endpoints[0].scheme }];
    } else if args.listen_peer_urls.is_empty() {
        // Something else forwards the advertised address.
        args.listen_peer_urls = vec![Url::of_address(format!("localhost:{}", address::PORT))];
    }
    let mut peer = advertised(&args)?;
    let urls = args.placement_endpoints.iter().chain(&args.listen_peer_urls).chain([&peer]);
    let security = Security::default().with_peers(&args.tls, &args.process.protocol, urls, true)?;
    security.announce_peer(&peer);

    let process = ProcessContext::begin(&args.process, &security)?;
    let (ports, chosen_port) = if chooses_address {
        let (ports, port) = address::bind_free(&mut peer, saved.port, &security).await?;
        tracing::info!(url = %peer, "selected a peer URL automatically; override it with --listen-peer-urls");
        (ports, Some(port))
    } else {
        (BoundPorts::bind("--listen-peer-urls", &args.listen_peer_urls, security.peer_port()).await?, None)
    };
    process.serve_pages(security.metrics_ports(&args.process).await?);
    release_check::before_start(placement.endpoints(), &path).await?;
    let mut folder = DataDir::open(&path)?;
    // A new directory is only written to after placement has admitted the store.
    let claim = IdentityClaim::new(DataDirRole::Store, &args.name);
    folder.check_identity(claim.clone())?;
    if let Err(error) = recalled {
        tracing::warn!(%error, "cannot read the file `contacts`; using only the placement endpoints from flags");
    }

    process.credential.observe(credential_file::load(&folder)?);

    let mut request = store_part::request(&args.name, &peer, &args.labels.labels, None);
    let mut guards = GuardInheritance::following(&security, Some(&folder))?;
    let (known, deferred) = (registration::known(&folder), DeferredStore::default());
    let join = async {
        if folder.identity().is_none() {
            // CRASH: admitted, and started again while no member answers. Safe: the guards are saved first.
            guards.fetch_with_retry(placement.endpoints()).await?;
        }
        let cluster_id = match known {
            Some(known) => known.cluster_id,
            None => registration::cluster_of(&placement).await?,
        };
        process.credential_fetcher(cluster_id, "").before_serving(placement.endpoints()).await;
        // The first answer may have come from a member that was still waiting for the others.
        guards.belong_to(cluster_id);
        guards.fetch_with_retry(placement.endpoints()).await?;
        // Placement calls a new store back before it admits it. Calls for the store itself are rejected until it is open.
        let fabric = RaftTransport::new(cluster_id, placement.generations().clone(), placement.versions().clone());
        let peers = PeerPort::serve(&fabric, ports, deferred.add_to(fabric.routes()), &process);
        (request.cluster_id, request.nonce) = (cluster_id.0, credential_fetch::NONCE.clone());
        let registered = registration::admit(&placement, request.clone(), &mut folder, claim).await?;
        anyhow::Ok((registered, Arc::new(fabric), peers))
    };
    // Members give the credential only to stores that have joined.
    let stranger = process.credential_fetcher(ClusterId::INVALID, "");
    let joining = async {
        tokio::select! {
            biased;
            joined = join => joined,
            error = stranger.until_locked_out(|| placement.endpoints()), if known.is_none() => Err(error),
        }
    };
    let Some((registered, fabric, mut peers)) = process.unless_stopped(Box::pin(joining)).await? else { return Ok(()) };
    let run = braid_member::RunMarker::begin(&folder);
    guards.follow_placement(Arc::clone(&placement));
    let _generation = generation::follow(&folder, &fabric.generations)?;
    let _version = version_file::follow(&folder, &fabric.versions);
    store_addresses::load(folder.path(), &fabric.addresses);
    let remembering =
        tokio::spawn(store_addresses::persist_changes(Arc::from(folder.path()), fabric.addresses.clone()));
    let saving =
        tokio::spawn(saved_endpoints::persist_changes(Arc::from(folder.path()), chosen_port, Arc::clone(&placement)));
    let links = ClusterClients::for_store(registered.cluster_id, Arc::clone(&placement), &args.process);
    let members = Arc::clone(&placement);
    let _fetching = process.credential_fetcher(registered.cluster_id, &peer.addr).follow(move || members.endpoints());
    let _credential = credential_file::follow(&folder, process.credential)?;
    let dir = folder.subdir(STORE)?;
    let store =
        StorePart::open(dir, registered, &args.storage, ColocatedRoles::STORE, &links, &fabric, &deferred).await?;
    process.set_ready();
    let result = tokio::select! {
        () = process.stop.requested() => Ok(()),
        error = peers.failed() => Err(error),
        error = wait_for_rejection(&placement, request, registered) => Err(error),
        why = store.rejected() => Err(anyhow!("the placement driver rejected this store: {why}")),
    };
    store.shutdown(None).await;
    links.numbers.stop();
    remembering.abort();
    saving.abort();
    peers.stop().await;
    run.end(result).inspect(|()| crate::stop::start_exit_watchdog())
}

/// The URL at which other processes reach this one.
fn advertised(args: &StoreArgs) -> Result<Url> {
    let url = match &args.advertise_peer_urls[..] {
        [] => args.listen_peer_urls[0].clone(),
        [url] => url.clone(),
        urls => bail!("--advertise-peer-urls has {} URLs; specify only one", urls.len()),
    };
    if url.is_wildcard() {
        bail!("other processes cannot dial {url}; specify --advertise-peer-urls http://HOST:PORT");
    }
    Ok(url)
}
