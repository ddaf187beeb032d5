//! Gives [`braid_member`] what it needs of the process: its flags, and the cluster port while the member waits for others.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use braid_member::cluster::source::DiscoverySource;
use braid_member::cluster::{InitialCluster, Membership};
use braid_member::data_dir::identity::{DataDirIdentity, DataDirRole};
use braid_member::data_dir::{DataDir, credential_file};
use braid_member::raft_transport::RaftTransport;
use braid_member::{InitialLayout, MemberSettings, discovery, release_check};
use braid_proto::cluster_version::ClusterVersion;
use braid_proto::id::ClusterId;
use braid_proto::pb::Domain;
use braid_proto::url::Url;
use tokio::task::JoinSet;
use tonic::service::Routes;
use tracing::warn;

use crate::args::groups::{BootstrapArgs, MemberArgs};
use crate::args::types::ClusterState;
use crate::bootstrap::{self, BootstrapError};
use crate::listen::BoundPorts;
use crate::roles::bundle::OwnDescription;
use crate::roles::process::ProcessContext;
use crate::security::credential_fetch::CredentialFetcher;
use crate::security::inheritance::GuardInheritance;
use crate::stop::StopSignal;

mod registry_client;

/// Time for running requests to finish when the cluster port changes over.
const GRACE: Duration = Duration::from_millis(50);

/// A member that has determined its cluster. Its directory has been updated.
pub struct ResolvedMember {
    pub membership: Membership,
    /// Its cluster ports, which are not being served yet.
    pub ports: BoundPorts,
    /// The guards that it has inherited, for [`follow_members`].
    pub guards: GuardInheritance,
}

/// Reads the flags of a new cluster. `stores` is the number of stores that the cluster starts with, if the flags determine it.
pub fn layout(args: &BootstrapArgs, stores: Option<usize>) -> Result<InitialLayout, BootstrapError> {
    let replicas = bootstrap::first_replicas(args.replicas, stores)?;
    let (count, named) = (args.initial_regions, &args.initial_split_keys);
    let mut cuts = bootstrap::lease_cuts(args.initial_lease_regions);
    cuts.extend(bootstrap::split_keys(count, named, "initial-regions", "initial-split-keys")?);
    let replicas_max = bootstrap::replicas(args.replicas, None)?;
    let has_replicas_flag = args.replicas.is_some();
    Ok(InitialLayout { replicas, replicas_max, has_replicas_flag, split_keys: cuts, version: ClusterVersion::CURRENT })
}

/// The settings of a member: its flags, and what its data directory remembers. `args` get the directory's path and name.
pub fn load_settings(args: &mut MemberArgs) -> MemberSettings {
    let (path, mut settings) = (path_of(args), args.settings());
    settings.load_saved(&path);
    (args.data_dir, args.name) = (Some(path), settings.name.clone());
    settings
}

fn path_of(args: &MemberArgs) -> PathBuf {
    args.data_dir.clone().unwrap_or_else(|| PathBuf::from(format!("{}.braid", args.name)))
}

/// The data directory of a member. A member that joins an existing cluster must have its directory, or know other members.
pub fn data_dir(args: &MemberArgs, listed: &InitialCluster) -> Result<PathBuf> {
    let path = path_of(args);
    if args.initial_cluster_state == ClusterState::New || DataDirIdentity::read(&path)?.is_some() {
        return Ok(path);
    }
    match DiscoverySource::of(&args.settings())? {
        DiscoverySource::Flags if listed.members.len() == 1 => bail!(
            "--initial-cluster-state existing: {} has never been part of a cluster, and --initial-cluster names no \
             other member to join; correct --data-dir or --initial-cluster, or start a cluster with \
             --initial-cluster-state new",
            path.display()
        ),
        DiscoverySource::Registry { .. } => bail!(
            "--initial-cluster-state existing: {} has never been part of a cluster, and --discovery-token is for new ones; \
             correct --data-dir, or start the member with the --initial-cluster that etcdctl member add prints",
            path.display()
        ),
        DiscoverySource::Flags | DiscoverySource::Records { .. } => Ok(path),
    }
}

/// Opens the data directory, unless the other members run a release that this one must not run with.
pub async fn open_data_dir(path: &Path, listed: &InitialCluster) -> Result<DataDir> {
    release_check::before_start(listed.others().map(|(_, url)| url.addr.clone()).collect(), path).await?;
    Ok(DataDir::open(path)?)
}

/// Adds the members that the flags do not list. `None` if the process should stop.
pub async fn discover(
    listed: InitialCluster,
    args: &MemberArgs,
    role: DataDirRole,
    folder: &DataDir,
    stop: &StopSignal,
) -> Result<Option<InitialCluster>> {
    let settings = args.settings();
    let register =
        async |token: &str, me: &(String, Url)| registry_client::register_and_wait(&args.discovery, token, me).await;
    let size = async |token: &str| registry_client::size(&args.discovery, token).await;
    tokio::select! {
        biased;
        found = discovery::complete(listed, &settings, role, folder, register, size) => found.map(Some),
        () = stop.requested() => Ok(None),
    }
}

/// Determines which member of which cluster the process is, however long that takes. `None` if the process should stop.
pub async fn resolve_membership(
    settings: &MemberSettings,
    role: DataDirRole,
    listed: &InitialCluster,
    folder: &mut DataDir,
    ports: BoundPorts,
    process: &ProcessContext,
) -> Result<Option<ResolvedMember>> {
    let mut guards = GuardInheritance::of_member(&process.security, folder)?;
    let is_empty = folder.identity().is_none();
    let tls = ports.tls();
    let mut unused = Some(ports);
    load_credential(listed, folder, process).await?;
    if is_empty {
        // CRASH: joined, and started again. Safe: the guards are saved first.
        let others = listed.others().map(|(_, url)| url.addr.clone()).collect();
        // The members of a new cluster cannot wait for each other here, because none of them answers yet.
        if settings.is_new {
            guards.fetch_once(others).await;
        } else {
            let fetcher = process.credential_fetcher(ClusterId::INVALID, &listed.me().1.addr);
            let inherited = inherit_guards(&mut guards, others, fetcher, &mut unused, settings, process);
            let Some(()) = process.unless_stopped(inherited).await? else { return Ok(None) };
        }
    }
    let (stop, wish) = StopSignal::manual();
    let mut serving = None;
    let serve = async |routes: Routes| -> Result<()> {
        let routes = routes.add_service(OwnDescription::server(process, Default::default()));
        let ports = unused.take().expect("this is called once");
        let task =
            serving.insert(tokio::spawn(ports.serve(process.peer_routes(routes, Default::default()), wish, GRACE)));
        tokio::select! {
            () = process.stop.requested() => Ok(()),
            ended = task => {
                ended??;
                Err(anyhow!("the peer listener has stopped"))
            }
        }
    };
    let settled = braid_member::join::resolve_membership(settings, role, listed, folder, serve).await?;
    let Some(membership) = settled else { return Ok(None) };
    process.security.announce_peer(&membership.me().url);
    if is_empty && (!settings.is_new || membership.is_founded || membership.has_changed) {
        guards.belong_to(membership.cluster_id);
        let others = membership.endpoints().into_iter().skip(1).collect();
        let fetcher = process.credential_fetcher(membership.cluster_id, &membership.me().url.addr);
        let inherited = inherit_guards(&mut guards, others, fetcher, &mut unused, settings, process);
        let Some(()) = process.unless_stopped(inherited).await? else { return Ok(None) };
    } else if is_empty {
        // It founds the cluster, so only its own flags count.
        guards.clear()?;
    }
    guards.save().await?;
    guards.keep_only_inherited_kinds();
    if !is_empty {
        // Certificates may have been revoked while the member was stopped.
        guards.belong_to(membership.cluster_id);
        guards.fetch_once(membership.endpoints().into_iter().skip(1).collect()).await;
    }
    stop.send_replace(true);
    if let Some(task) = serving {
        task.await??;
    }
    let ports = match unused {
        Some(ports) => ports,
        None => BoundPorts::bind("--listen-peer-urls", &settings.listen_peer_urls, tls).await?,
    };
    Ok(Some(ResolvedMember { membership, ports, guards }))
}

/// Takes the credential from the data directory. Without one, asks the other members whether it is required by now.
async fn load_credential(listed: &InitialCluster, folder: &DataDir, process: &ProcessContext) -> Result<()> {
    process.credential.observe(credential_file::load(folder)?);
    if let Some(known) = folder.known_cluster()? {
        let others = known.members.into_iter().filter(|member| member.name != listed.me().0);
        let others = others.map(|member| member.url.addr).collect();
        process.credential_fetcher(known.cluster_id, "").before_serving(others).await;
    }
    Ok(())
}

/// Fetches the guards of `members`. If they ask for the credential first, they have to call this process back. So the peer port is served
/// meanwhile, if it is still `unused`.
async fn inherit_guards(
    guards: &mut GuardInheritance,
    members: Vec<String>,
    fetcher: CredentialFetcher,
    unused: &mut Option<BoundPorts>,
    settings: &MemberSettings,
    process: &ProcessContext,
) -> Result<()> {
    tokio::select! {
        biased;
        fetched = guards.fetch_with_retry(members.clone()) => return fetched,
        () = process.credential.doubted() => process.credential.doubt(),
    }
    let (stop, wish) = StopSignal::manual();
    let serve = |ports: BoundPorts| {
        (
            ports.tls(),
            tokio::spawn(ports.serve(process.peer_routes(Routes::default(), Default::default()), wish, GRACE)),
        )
    };
    let (serving, asked) = (unused.take().map(serve), members.clone());
    let _fetching = fetcher.follow(move || asked.clone());
    guards.fetch_with_retry(members).await?;
    stop.send_replace(true);
    if let Some((tls, task)) = serving {
        task.await??;
        *unused = Some(BoundPorts::bind("--listen-peer-urls", &settings.listen_peer_urls, tls).await?);
    }
    Ok(())
}

/// Keeps a member's inherited guards up to date. Does the same for its credential, and saves that, until the result is dropped.
pub fn follow_members(
    guards: GuardInheritance,
    membership: &Membership,
    folder: &DataDir,
    fabric: &RaftTransport,
    process: &ProcessContext,
) -> Result<[JoinSet<()>; 2]> {
    let addresses = fabric.addresses.clone();
    let members =
        move || addresses.all(Domain::Placement).into_iter().map(|(_, at)| at.to_string()).collect::<Vec<_>>();
    let guarded_by = members.clone();
    guards.follow(move || (guarded_by(), guarded_by()));
    let fetching = process.credential_fetcher(membership.cluster_id, &membership.me().url.addr).follow(members);
    Ok([fetching, credential_file::follow(folder, process.credential)?])
}

/// Exit code after the member was removed. A supervisor can stop restarting the process then.
const REMOVED: u8 = 3;

/// Logs that the member was removed, as the last line. Returns the exit code.
pub fn report_removed() -> ExitCode {
    warn!("the member has been permanently removed from the cluster; exiting. Its data directory is no longer needed");
    ExitCode::from(REMOVED)
}
