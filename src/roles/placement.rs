//! `braid placement`: a member of the placement group.

use std::process::ExitCode;
use std::sync::Arc;

use anyhow::Result;
use braid_common::generation::GenerationTracker;
use braid_common::pool::PoolPeer;
use braid_common::version_tracker::VersionTracker;
use braid_member::PlacementMember;
use braid_member::cluster::{InitialCluster, Membership};
use braid_member::data_dir::identity::DataDirRole;
use braid_member::raft_transport::RaftTransport;
use braid_placement_client::{PlacementClient, ProcessSampler, report_steps};
use braid_proto::pb::{InsightStep, Reporter};

use super::member::{self, ResolvedMember};
use super::peer_port::PeerPort;
use super::process::ProcessContext;
use crate::args::roles::PlacementArgs;
use crate::listen::BoundPorts;
use crate::security::Security;

/// Runs until a signal or a failure.
pub async fn run(mut args: PlacementArgs) -> Result<ExitCode> {
    let settings = member::load_settings(&mut args.member);
    let listed = InitialCluster::of(&settings)?;
    let layout = member::layout(&args.member.bootstrap, None)?;
    let auto_compaction = args.compaction.mode();
    let checks = args.replica_check.schedule();
    let path = member::data_dir(&args.member, &listed)?;
    let security =
        Security::default().with_peers(&args.member.tls, &args.process.protocol, listed.urls(&settings), true)?;

    let process = ProcessContext::begin(&args.process, &security)?;
    let ports = BoundPorts::bind("--listen-peer-urls", &args.member.listen_peer_urls, security.peer_port()).await?;
    process.serve_pages(security.metrics_ports(&args.process).await?);
    let mut dir = member::open_data_dir(&path, &listed).await?;
    braid_member::force_new_cluster::record_flag(&settings, &dir)?;
    let found = member::discover(listed, &args.member, DataDirRole::Placement, &dir, &process.stop).await?;
    let Some(listed) = found else { return Ok(ExitCode::SUCCESS) };
    let settled =
        member::resolve_membership(&settings, DataDirRole::Placement, &listed, &mut dir, ports, &process).await?;
    let Some(ResolvedMember { membership, ports, guards }) = settled else { return Ok(ExitCode::SUCCESS) };

    let run = braid_member::RunMarker::begin(&dir);
    let _own = PoolPeer::own(&membership.me().url.addr, ports.addresses());
    let fabric =
        Arc::new(RaftTransport::new(membership.cluster_id, GenerationTracker::default(), VersionTracker::default()));
    let mut member =
        PlacementMember::open(&membership, settings.is_new, layout, auto_compaction, checks, &dir, &fabric).await?;
    member.persist_addresses_in(dir.path(), membership.roster());
    let mut peers = PeerPort::serve(&fabric, ports, member.add_to(fabric.routes()), &process);
    let _credential = member::follow_members(guards, &membership, &dir, &fabric, &process)?;
    let serving = async {
        if member.maybe_force_new_cluster(process.stop.requested()).await?.is_break() {
            return Ok(ExitCode::SUCCESS);
        }
        process.set_ready();
        tokio::select! {
            () = process.stop.requested() => Ok(ExitCode::SUCCESS),
            () = member.removed() => Ok(member::report_removed()),
            error = member.left_behind() => Err(error),
            error = peers.failed() => Err(error),
            () = report_vitals(&membership) => unreachable!("reports do not end"),
        }
    };
    let result = serving.await;
    member.shutdown().await;
    peers.stop().await;
    run.end(result)
}

/// Runs until it is dropped.
async fn report_vitals(membership: &Membership) {
    let placement = Arc::new(PlacementClient::new(membership.endpoints()));
    placement.set_cluster_id(membership.cluster_id);
    let reporter = Reporter { store_id: 0, member_id: membership.me().id, name: membership.me().name.clone() };
    let mut meter = ProcessSampler::start("placement");
    let take = move || InsightStep { process: Some(meter.take()), ..InsightStep::default() };
    report_steps(placement, membership.cluster_id, reporter, take).await;
}
