//! Determines which cluster a member's process belongs to, and under which ids, before the process opens anything. The answer is in its
//! directory, or comes from the members at the addresses in `--initial-cluster` (`cluster::admission`). Until it is known, nothing is
//! written.
//!
//! While the process waits for others, it answers their requests on the cluster port. After that, the port is served again with everything
//! else. Members that were found by DNS, whose names are not known yet, exchange them first (`cluster::names`).
//!
//! Two cases need other processes to contact this one, or the other way round. If a member has a new directory, and its flags name no other
//! member, it waits a moment for a cluster that expects it, before it starts a new one. And if the directory or the others have another
//! address for the member than the flags, the process asks there. If the same member answers, the directory is a copy.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Result, bail};
use axum::http::{Response, Uri};
use braid_proto::id::ClusterId;
use braid_proto::pb::{ClusterMember, MeetRequest, MeetResponse};
use braid_proto::url::Url;
use braid_world::world;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;
use tracing::{info, warn};

use super::identify::{self, IdentityService};
use crate::MemberSettings;
use crate::cluster::admission::{
    AdmissionStep, IdentifyResult, JoinError, cluster_of_caller, decide_admission, is_duplicate, majority_is_foreign,
    with_registered_names,
};
use crate::cluster::known_cluster::{AddressUpdate, KnownCluster};
use crate::cluster::names::{NameLookup, names};
use crate::cluster::{InitialCluster, Membership, MembershipEntry, restart};
use crate::data_dir::DataDir;
use crate::data_dir::identity::{DataDirRole, IdentityClaim};

/// Time limit for a member's response.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// The same if the response is not essential: members that are gone must not delay a start.
const SHORT_TIMEOUT: Duration = Duration::from_millis(300);
/// Pause between two rounds.
const PAUSE: Duration = Duration::from_millis(50);
/// After creating a new cluster, how long to wait until the others have asked for its id. If they do not, they learn it later.
const LINGER: Duration = Duration::from_secs(2);
/// Shorter waits are not logged.
const LOG_AFTER: Duration = Duration::from_secs(1);
/// Pause between two log lines about the same wait.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// How long a member that knows no others waits for a cluster that expects it. Hosts that share a region with it try to connect twice a
/// second.
const CALLER_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The same after a host has connected, until a member says which member it expects. Members check every five seconds.
const EXPECTED_TIMEOUT: Duration = Duration::from_secs(8);
/// Of the processes that expect a member here, at most this many are asked which one.
const CALLERS_MAX: usize = 16;
/// The path at which raft hosts connect.
const RAFT: &str = "/braid.Raft/";

/// Determines which member of which cluster the process is, however long that takes.
///
/// If it has to wait for others, `serve` must answer them on the cluster port. If that returns, the wait ends with `None`.
pub async fn resolve_membership(
    settings: &MemberSettings,
    role: DataDirRole,
    listed: &InitialCluster,
    data_dir: &mut DataDir,
    serve: impl AsyncFnOnce(Routes) -> Result<()>,
) -> Result<Option<Membership>> {
    data_dir.check_identity(claim(role, settings, None))?;
    if let Some(ignored) = &settings.ignored_name {
        warn!(
            name = settings.name,
            ignored, "using the member name in the data directory; --name applies only to an empty one"
        );
    }
    let known = match data_dir.identity() {
        Some(_) => Some(data_dir.known_cluster()?.unwrap_or_else(|| listed.derived_membership())),
        None => None,
    };
    let mut meeting = ClusterJoiner::new(listed, settings);
    let found = match known {
        Some(known_cluster) => {
            // First of all: if the flags contradict the directory, there is no point in waiting for others.
            let membership = Membership::new(listed, &known_cluster)?;
            data_dir.check_identity(claim(role, settings, Some(&membership)))?;
            let current = listed.with_changes(&known_cluster);
            let is_elsewhere = restart::listens_elsewhere(settings, &listed.me().1).await;
            let met = meeting.identify_all(&current, if is_elsewhere { REPLY_TIMEOUT } else { SHORT_TIMEOUT }).await;
            let own = restart::current_url(settings, membership.me(), updates(&membership, &met)).await;
            let moved = listed.clone().at(own.as_ref().unwrap_or(&listed.me().1));
            // A copy listens elsewhere too, and must not be advised to move the member.
            reject_copy(settings, &moved, &Membership::new(&moved, &known_cluster)?, &met, data_dir.path()).await?;
            let own = own?;
            if !settings.initial_advertise_peer_urls.contains(&own) {
                info!(url = %own, "advertising this peer address; override it with --initial-advertise-peer-urls");
            }
            meeting = ClusterJoiner::new(&moved, settings);
            match majority_is_foreign(&current, known_cluster.cluster_id, &met) {
                None => JoinProgress::Roster(known_cluster),
                Some(_) => JoinProgress::Waits(Some(KnownCluster {
                    is_founded: known_cluster.is_founded || data_dir.knows_cluster(),
                    ..known_cluster
                })),
            }
        }
        None if listed.members.len() == 1 => JoinProgress::Waits(None),
        None => match meeting.next().await? {
            AdmissionStep::Join(known_cluster) => JoinProgress::Roster(known_cluster),
            AdmissionStep::Begin | AdmissionStep::Wait(_) => JoinProgress::Waits(None),
        },
    };
    let known_cluster = match found {
        JoinProgress::Roster(known_cluster) => known_cluster,
        JoinProgress::Waits(known) => {
            let serving = serve(meeting.routes());
            tokio::select! {
                biased;
                ended = serving => return ended.map(|()| None),
                known_cluster = meeting.wait(known, |listed, known_cluster| write(settings, role, listed, data_dir, known_cluster)) => known_cluster?,
            }
        }
    };
    let membership = write(settings, role, &meeting.listed(), data_dir, &known_cluster)?;
    if membership.me().name != settings.name {
        warn!(
            name = membership.me().name,
            taken = settings.name,
            "another member has this --name; appended the member id"
        );
    }
    Ok(Some(membership))
}

/// What the member list says about this member's address. The others' copies come first: it may have changed while this one was down.
fn updates(membership: &Membership, met: &[IdentifyResult]) -> Vec<AddressUpdate> {
    let reported = met.iter().filter_map(|met| match met {
        IdentifyResult::Member(answer) if answer.cluster_id == membership.cluster_id.0 => {
            AddressUpdate::of(membership.me().id, &answer.updated, membership.update.as_ref())
        }
        _ => None,
    });
    reported.chain(membership.update.clone()).collect()
}

/// Rejects a directory if another process answers as its member, at the address in the directory, or one that the others have. Two
/// processes with the same id could break each other's promises.
async fn reject_copy(
    settings: &MemberSettings,
    listed: &InitialCluster,
    membership: &Membership,
    met: &[IdentifyResult],
    data_dir: &Path,
) -> Result<()> {
    let (MembershipEntry { id, name, url, last }, cluster) = (membership.me(), membership.cluster_id);
    let known = met.iter().filter_map(|met| match met {
        IdentifyResult::Member(answer) => answer.members.iter().find(|member| member.id == *id),
        _ => None,
    });
    let places: BTreeSet<&String> = known.map(|member| &member.last_addr).chain([&last.addr]).collect();
    // An address that only the directory has may be the original's. If it is this process's, nobody answers there yet.
    let is_own = settings.listen_peer_urls.contains(url)
        || settings.initial_advertise_peer_urls.contains(url)
        || settings.initial_cluster.as_ref().is_some_and(|list| list.contains(&url.addr));
    for addr in places.into_iter().filter(|addr| **addr != url.addr || !is_own) {
        let timeout = if *addr == url.addr { SHORT_TIMEOUT } else { REPLY_TIMEOUT };
        let request = MeetRequest { name: name.clone(), ..MeetRequest::default() };
        if is_duplicate(listed, cluster, &identify::request_identity(addr, request, timeout).await) {
            bail!(
                "{name} of cluster {cluster} is running at {}, so the data directory {} is a copy of its directory; only one process may \
                 use a data directory or a copy of it. To experiment, start a cluster with empty data directories and restore a backup",
                Url::of_address(addr.clone()),
                data_dir.display()
            );
        }
    }
    Ok(())
}

enum JoinProgress {
    Roster(KnownCluster),
    /// Other members are needed first. Has the cluster of the directory, if there is one.
    Waits(Option<KnownCluster>),
}

/// What the process says it is.
pub fn claim(role: DataDirRole, settings: &MemberSettings, membership: Option<&Membership>) -> IdentityClaim {
    IdentityClaim {
        cluster_id: membership.map(|membership| membership.cluster_id),
        member_id: membership.map(|membership| membership.me().id),
        ..IdentityClaim::new(role, membership.map_or(&settings.name, |membership| &membership.me().name))
    }
}

/// Saves in the directory which cluster it belongs to, and the member's current address.
fn write(
    settings: &MemberSettings,
    role: DataDirRole,
    listed: &InitialCluster,
    data_dir: &mut DataDir,
    known_cluster: &KnownCluster,
) -> Result<Membership> {
    Membership::new(listed, known_cluster)?;
    let known_cluster = known_cluster.with(listed.me());
    if data_dir.known_cluster()?.as_ref() != Some(&known_cluster) {
        // CRASH: the members are saved, but the directory has no identity. Safe: the next start begins again.
        data_dir.save_members(&known_cluster)?;
    }
    let membership = Membership::new(listed, &known_cluster)?;
    data_dir.claim(claim(role, settings, Some(&membership)))?;
    Ok(membership)
}

/// What other members learn from this one while it waits.
struct JoinerState {
    /// The members, as far as their names are known.
    listed: InitialCluster,
    roster: Option<KnownCluster>,
    /// The members that have received the roster.
    informed: BTreeSet<String>,
    /// Addresses of members of a cluster that expect one of theirs here.
    callers: BTreeSet<String>,
    /// Whether one of them has asked, or a raft host has connected to reach another one.
    is_expected: bool,
}

/// The state of a member that is waiting for others.
struct ClusterJoiner {
    /// The members as they were found. Names that others tell are asked for again each time, because they may be corrected.
    found: InitialCluster,
    begins: bool,
    /// Whether `--initial-cluster` is given. If not, it may have been dropped after the first start, with the token and the address.
    is_listed: bool,
    shared: Arc<Mutex<JoinerState>>,
    /// The reason for waiting and since when, and when it was last logged.
    waits: (String, Instant),
    logged_at: Option<Instant>,
}

impl ClusterJoiner {
    fn new(listed: &InitialCluster, settings: &MemberSettings) -> Self {
        let (informed, callers) = (BTreeSet::new(), BTreeSet::new());
        let state = JoinerState { listed: listed.clone(), roster: None, informed, callers, is_expected: false };
        Self {
            found: listed.clone(),
            begins: settings.is_new,
            is_listed: settings.initial_cluster.is_some(),
            shared: Arc::new(Mutex::new(state)),
            waits: (String::new(), Instant::now()),
            logged_at: None,
        }
    }

    fn listed(&self) -> InitialCluster {
        self.state().listed.clone()
    }

    /// What follows from who is at the addresses of all others now.
    async fn next(&self) -> Result<AdmissionStep, JoinError> {
        let mut listed = self.found.clone();
        loop {
            let met = self.identify_all(&listed, REPLY_TIMEOUT).await;
            match names(&listed, &met) {
                NameLookup::All => {
                    let listed = with_registered_names(listed, &met);
                    self.state().listed = listed.with_others(listed.others().cloned().collect());
                    return decide_admission(&listed, self.begins, &met);
                }
                NameLookup::More(more) => listed = more,
                NameLookup::Waits(why) => return Ok(AdmissionStep::Wait(why)),
            }
        }
    }

    /// Who is at the addresses of all others now, in their order.
    async fn identify_all(&self, listed: &InitialCluster, timeout: Duration) -> Vec<IdentifyResult> {
        let mut asked = JoinSet::new();
        for (at, (_, url)) in listed.others().enumerate() {
            let request = MeetRequest { name: listed.me().0.clone(), ..MeetRequest::default() };
            let addr = url.addr.clone();
            asked.spawn(async move { (at, identify::request_identity(&addr, request, timeout).await) });
        }
        let mut met = asked.join_all().await;
        met.sort_by_key(|(at, _)| *at);
        met.into_iter().map(|(_, met)| met).collect()
    }

    /// Waits for this member's cluster. `write` saves a new cluster in the directory before any other member learns of it.
    async fn wait(
        &mut self,
        known: Option<KnownCluster>,
        mut write: impl FnMut(&InitialCluster, &KnownCluster) -> Result<Membership>,
    ) -> Result<KnownCluster> {
        if let Some(known_cluster) = known {
            self.state().roster = Some(known_cluster.clone());
            let current = self.listed().with_changes(&known_cluster);
            while let Some(why) = majority_is_foreign(
                &current,
                known_cluster.cluster_id,
                &self.identify_all(&current, REPLY_TIMEOUT).await,
            ) {
                self.log_wait(&why);
                tokio::time::sleep(PAUSE).await;
            }
            return Ok(known_cluster);
        }
        if self.listed().members.len() == 1 {
            return Ok(self
                .await_callers()
                .await?
                .unwrap_or_else(|| self.listed().new_membership(ClusterId(world::random_u64().max(1)))));
        }
        loop {
            match self.next().await? {
                AdmissionStep::Join(known_cluster) => return Ok(known_cluster),
                AdmissionStep::Begin => {
                    let listed = self.listed();
                    let known_cluster = listed.new_membership(ClusterId(world::random_u64().max(1)));
                    write(&listed, &known_cluster)?;
                    info!(cluster = format!("{:016x}", known_cluster.cluster_id.0), "created a new cluster");
                    self.state().roster = Some(known_cluster.clone());
                    self.linger().await;
                    return Ok(known_cluster);
                }
                AdmissionStep::Wait(why) => match self.successors().await {
                    Some(known_cluster) => return Ok(known_cluster),
                    None => self.log_wait(&why),
                },
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// The cluster of a member that looks for this one, and is not in the flags. Those in the flags may all have been replaced.
    async fn successors(&self) -> Option<KnownCluster> {
        let listed = self.listed();
        // They call again every few seconds.
        let callers = std::mem::take(&mut self.state().callers);
        for caller in callers {
            let request = MeetRequest { name: listed.me().0.clone(), ..MeetRequest::default() };
            if listed.others().all(|(_, url)| url.addr != caller)
                && let IdentifyResult::Member(response) =
                    identify::request_identity(&caller, request, REPLY_TIMEOUT).await
                && let Some(known_cluster) = cluster_of_caller(&listed, &response).filter(|_| response.has_changed)
            {
                info!(cluster = %known_cluster.cluster_id, by = response.name, "a cluster expects this member: rejoining it");
                return Some(known_cluster);
            }
        }
        None
    }

    /// Waits for a cluster that expects this member. `None` if there is none.
    async fn await_callers(&mut self) -> Result<Option<KnownCluster>, JoinError> {
        let (listed, begun) = (self.listed(), Instant::now());
        let mut known = BTreeSet::new();
        loop {
            let (callers, is_expected) = {
                let state = self.state();
                (state.callers.difference(&known).cloned().collect::<Vec<_>>(), state.is_expected)
            };
            for caller in callers {
                let request = MeetRequest { name: listed.me().0.clone(), ..MeetRequest::default() };
                let IdentifyResult::Member(response) =
                    identify::request_identity(&caller, request, REPLY_TIMEOUT).await
                else {
                    continue;
                };
                let (cluster, found) = (ClusterId(response.cluster_id), cluster_of_caller(&listed, &response));
                if found.is_some() {
                    info!(%cluster, by = response.name, "a cluster expects this member: rejoining it");
                    return Ok(found);
                }
                let me = &listed.me().0;
                if !self.is_listed && cluster.is_valid() && response.members.iter().any(|member| member.name == *me) {
                    return Err(JoinError::Expected { cluster, me: me.clone() });
                }
                info!(%cluster, by = response.name, "a cluster expects another member at this address");
                known.insert(caller);
            }
            let is_open = is_expected && known.is_empty();
            if begun.elapsed() >= if is_open { EXPECTED_TIMEOUT } else { CALLER_TIMEOUT } {
                return Ok(None);
            }
            if is_open {
                self.log_wait("a cluster expects a member at this address: waiting for it to identify the member");
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Gives the others time to learn of the cluster now, rather than after this member has opened its directory.
    async fn linger(&self) {
        let deadline = Instant::now() + LINGER;
        let others = self.listed().others().count();
        while self.state().informed.len() < others && Instant::now() < deadline {
            tokio::time::sleep(PAUSE / 5).await;
        }
        // The last response is still being sent.
        tokio::time::sleep(PAUSE / 5).await;
    }

    fn state(&self) -> MutexGuard<'_, JoinerState> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Tells callers which member this is. All other requests are answered with "starting".
    fn routes(&self) -> Routes {
        let (begins, shared) = (self.begins, Arc::clone(&self.shared));
        let answer = move |request: &MeetRequest| {
            let mut state = shared.lock().unwrap_or_else(PoisonError::into_inner);
            if state.roster.is_some() {
                state.informed.insert(request.name.clone());
            }
            if request.cluster_id != 0 && !request.peer_addr.is_empty() && state.callers.len() < CALLERS_MAX {
                state.callers.insert(request.peer_addr.clone());
                state.is_expected = true;
            }
            introduction(&state.listed, state.roster.as_ref(), begins)
        };
        let (router, shared) =
            (Routes::new(IdentityService::serving(answer)).into_axum_router(), Arc::clone(&self.shared));
        Routes::from(router.fallback(move |uri: Uri| {
            if uri.path().starts_with(RAFT) {
                shared.lock().unwrap_or_else(PoisonError::into_inner).is_expected = true;
            }
            starting()
        }))
    }

    /// Logs what this member is waiting for, if it takes longer than a moment, and repeats that from time to time.
    fn log_wait(&mut self, what: &str) {
        if self.waits.0 != what {
            (self.waits, self.logged_at) = ((what.to_owned(), Instant::now()), None);
        }
        let (from, timeout) = self.logged_at.map_or((self.waits.1, LOG_AFTER), |at| (at, LOG_INTERVAL));
        if !what.is_empty() && from.elapsed() >= timeout {
            info!("{what}");
            self.logged_at = Some(Instant::now());
        }
    }
}

/// How a member introduces itself, whether it knows a cluster or not.
fn introduction(listed: &InitialCluster, known_cluster: Option<&KnownCluster>, begins: bool) -> MeetResponse {
    let member = |(name, url): &(String, Url)| {
        let known =
            known_cluster.and_then(|known_cluster| known_cluster.members.iter().find(|known| known.name == *name));
        ClusterMember {
            id: known.map_or(0, |known| known.id),
            name: name.clone(),
            peer_addr: url.addr.clone(),
            last_addr: known.map_or(&url.addr, |known| &known.url.addr).clone(),
        }
    };
    MeetResponse {
        name: listed.me().0.clone(),
        token: listed.token.clone(),
        cluster_id: known_cluster.map_or(0, |known_cluster| known_cluster.cluster_id.0),
        members: listed.members.iter().map(member).collect(),
        begins,
        has_changed: known_cluster.is_some_and(|known_cluster| known_cluster.has_changed),
        is_founded: known_cluster.is_some_and(|known_cluster| known_cluster.is_founded),
        updated: Vec::new(),
    }
}

async fn starting() -> Response<Body> {
    Status::unavailable("braid: this process is waiting for the other members of its cluster").into_http()
}
