//! Determines which cluster a member's process belongs to, and under which ids, before the process opens anything. The answer is in its
//! folder, or comes from the members at the addresses in `--initial-cluster` (`cluster::admission`). Until it is known, nothing is written.
//!
//! While the process waits for others, it answers their requests on the cluster port. After that, the port is served again with everything
//! else. Members that were found by DNS, whose names are not known yet, exchange them first (`cluster::names`).
//!
//! Two cases need other processes to contact this one, or the other way round. If a member has a new folder, and its flags name no other
//! member, it waits a moment for a cluster that expects it, before it starts a new one. And if the folder or the others have another address
//! for the member than the flags, the process asks there. If the same member answers, the folder is a copy.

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
use crate::Settings;
use crate::cluster::admission::{
    JoinError, Next, Reply, cluster_of_caller, is_duplicate, judge, majority_is_foreign, with_registered_names,
};
use crate::cluster::names::{NameLookup, names};
use crate::cluster::roster::{AddressUpdate, Roster};
use crate::cluster::{Member, MemberList, Membership, restart};
use crate::folder::Folder;
use crate::folder::identity::{Claim, Role};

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
pub async fn settle(
    settings: &Settings,
    role: Role,
    listed: &MemberList,
    folder: &mut Folder,
    serve: impl AsyncFnOnce(Routes) -> Result<()>,
) -> Result<Option<Membership>> {
    folder.admit(claim(role, settings, None))?;
    if let Some(ignored) = &settings.ignored_name {
        warn!(
            name = settings.name,
            ignored, "using the member name in the data directory; --name applies only to an empty one"
        );
    }
    let known = match folder.identity() {
        Some(_) => Some(folder.roster()?.unwrap_or_else(|| listed.derived())),
        None => None,
    };
    let mut meeting = Meeting::new(listed, settings);
    let found = match known {
        Some(roster) => {
            // First of all: if the flags contradict the folder, there is no point in waiting for others.
            let membership = Membership::new(listed, &roster)?;
            folder.admit(claim(role, settings, Some(&membership)))?;
            let current = listed.with_changes(&roster);
            let is_elsewhere = restart::listens_elsewhere(settings, &listed.me().1).await;
            let met = meeting.ask_all(&current, if is_elsewhere { REPLY_TIMEOUT } else { SHORT_TIMEOUT }).await;
            let own = restart::current_url(settings, membership.me(), updates(&membership, &met)).await;
            let moved = listed.clone().at(own.as_ref().unwrap_or(&listed.me().1));
            // A copy listens elsewhere too, and must not be advised to move the member.
            refuse_copy(settings, &moved, &Membership::new(&moved, &roster)?, &met, folder.path()).await?;
            let own = own?;
            if !settings.initial_advertise_peer_urls.contains(&own) {
                info!(url = %own, "advertising this peer address; override it with --initial-advertise-peer-urls");
            }
            meeting = Meeting::new(&moved, settings);
            match majority_is_foreign(&current, roster.cluster_id, &met) {
                None => Found::Roster(roster),
                Some(_) => {
                    Found::Waits(Some(Roster { is_founded: roster.is_founded || folder.knows_cluster(), ..roster }))
                }
            }
        }
        None if listed.members.len() == 1 => Found::Waits(None),
        None => match meeting.next().await? {
            Next::Join(roster) => Found::Roster(roster),
            Next::Begin | Next::Wait(_) => Found::Waits(None),
        },
    };
    let roster = match found {
        Found::Roster(roster) => roster,
        Found::Waits(known) => {
            let serving = serve(meeting.routes());
            tokio::select! {
                biased;
                ended = serving => return ended.map(|()| None),
                roster = meeting.wait(known, |listed, roster| write(settings, role, listed, folder, roster)) => roster?,
            }
        }
    };
    let membership = write(settings, role, &meeting.listed(), folder, &roster)?;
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
fn updates(membership: &Membership, met: &[Reply]) -> Vec<AddressUpdate> {
    let reported = met.iter().filter_map(|met| match met {
        Reply::Member(answer) if answer.cluster_id == membership.cluster_id.0 => {
            AddressUpdate::of(membership.me().id, &answer.updated, membership.update.as_ref())
        }
        _ => None,
    });
    reported.chain(membership.update.clone()).collect()
}

/// Refuses a folder if another process answers as its member, at the address in the folder, or one that the others have. Two
/// processes with the same id could break each other's promises.
async fn refuse_copy(
    settings: &Settings,
    listed: &MemberList,
    membership: &Membership,
    met: &[Reply],
    folder: &Path,
) -> Result<()> {
    let (Member { id, name, url, last }, cluster) = (membership.me(), membership.cluster_id);
    let known = met.iter().filter_map(|met| match met {
        Reply::Member(answer) => answer.members.iter().find(|member| member.id == *id),
        _ => None,
    });
    let places: BTreeSet<&String> = known.map(|member| &member.last_addr).chain([&last.addr]).collect();
    // An address that only the folder has may be the original's. If it is this process's, nobody answers there yet.
    let is_own = settings.listen_peer_urls.contains(url)
        || settings.initial_advertise_peer_urls.contains(url)
        || settings.initial_cluster.as_ref().is_some_and(|list| list.contains(&url.addr));
    for addr in places.into_iter().filter(|addr| **addr != url.addr || !is_own) {
        let timeout = if *addr == url.addr { SHORT_TIMEOUT } else { REPLY_TIMEOUT };
        let request = MeetRequest { name: name.clone(), ..MeetRequest::default() };
        if is_duplicate(listed, cluster, &identify::ask(addr, request, timeout).await) {
            bail!(
                "{name} of cluster {cluster} is running at {}, so the data directory {} is a copy of its directory; only one process may \
                 use a data directory or a copy of it. To experiment, start a cluster with empty data directories and restore a backup",
                Url::of_address(addr.clone()),
                folder.display()
            );
        }
    }
    Ok(())
}

enum Found {
    Roster(Roster),
    /// Other members are needed first. Has the cluster of the folder, if there is one.
    Waits(Option<Roster>),
}

/// What the process says it is.
pub fn claim(role: Role, settings: &Settings, membership: Option<&Membership>) -> Claim {
    Claim {
        cluster_id: membership.map(|membership| membership.cluster_id),
        member_id: membership.map(|membership| membership.me().id),
        ..Claim::new(role, membership.map_or(&settings.name, |membership| &membership.me().name))
    }
}

/// Saves in the folder which cluster it belongs to, and the member's current address.
fn write(
    settings: &Settings,
    role: Role,
    listed: &MemberList,
    folder: &mut Folder,
    roster: &Roster,
) -> Result<Membership> {
    Membership::new(listed, roster)?;
    let roster = roster.with(listed.me());
    if folder.roster()?.as_ref() != Some(&roster) {
        // CRASH: the members are saved, but the folder has no identity. Safe: the next start begins again.
        folder.keep(&roster)?;
    }
    let membership = Membership::new(listed, &roster)?;
    folder.claim(claim(role, settings, Some(&membership)))?;
    Ok(membership)
}

/// What other members learn from this one while it waits.
struct SharedState {
    /// The members, as far as their names are known.
    listed: MemberList,
    roster: Option<Roster>,
    /// The members that have received the roster.
    informed: BTreeSet<String>,
    /// Addresses of members of a cluster that expect one of theirs here.
    callers: BTreeSet<String>,
    /// Whether one of them has asked, or a raft host has connected to reach another one.
    is_expected: bool,
}

/// The state of a member that is waiting for others.
struct Meeting {
    /// The members as they were found. Names that others tell are asked for again each time, because they may be corrected.
    found: MemberList,
    begins: bool,
    /// Whether `--initial-cluster` is given. If not, it may have been dropped after the first start, with the token and the address.
    is_listed: bool,
    shared: Arc<Mutex<SharedState>>,
    /// The reason for waiting and since when, and when it was last logged.
    waits: (String, Instant),
    logged_at: Option<Instant>,
}

impl Meeting {
    fn new(listed: &MemberList, settings: &Settings) -> Self {
        let (informed, callers) = (BTreeSet::new(), BTreeSet::new());
        let state = SharedState { listed: listed.clone(), roster: None, informed, callers, is_expected: false };
        Self {
            found: listed.clone(),
            begins: settings.is_new,
            is_listed: settings.initial_cluster.is_some(),
            shared: Arc::new(Mutex::new(state)),
            waits: (String::new(), Instant::now()),
            logged_at: None,
        }
    }

    fn listed(&self) -> MemberList {
        self.state().listed.clone()
    }

    /// What follows from who is at the addresses of all others now.
    async fn next(&self) -> Result<Next, JoinError> {
        let mut listed = self.found.clone();
        loop {
            let met = self.ask_all(&listed, REPLY_TIMEOUT).await;
            match names(&listed, &met) {
                NameLookup::All => {
                    let listed = with_registered_names(listed, &met);
                    self.state().listed = listed.with_others(listed.others().cloned().collect());
                    return judge(&listed, self.begins, &met);
                }
                NameLookup::More(more) => listed = more,
                NameLookup::Waits(why) => return Ok(Next::Wait(why)),
            }
        }
    }

    /// Who is at the addresses of all others now, in their order.
    async fn ask_all(&self, listed: &MemberList, timeout: Duration) -> Vec<Reply> {
        let mut asked = JoinSet::new();
        for (at, (_, url)) in listed.others().enumerate() {
            let request = MeetRequest { name: listed.me().0.clone(), ..MeetRequest::default() };
            let addr = url.addr.clone();
            asked.spawn(async move { (at, identify::ask(&addr, request, timeout).await) });
        }
        let mut met = asked.join_all().await;
        met.sort_by_key(|(at, _)| *at);
        met.into_iter().map(|(_, met)| met).collect()
    }

    /// Waits for this member's cluster. `write` saves a new cluster in the folder before any other member learns of it.
    async fn wait(
        &mut self,
        known: Option<Roster>,
        mut write: impl FnMut(&MemberList, &Roster) -> Result<Membership>,
    ) -> Result<Roster> {
        if let Some(roster) = known {
            self.state().roster = Some(roster.clone());
            let current = self.listed().with_changes(&roster);
            while let Some(why) =
                majority_is_foreign(&current, roster.cluster_id, &self.ask_all(&current, REPLY_TIMEOUT).await)
            {
                self.log_wait(&why);
                tokio::time::sleep(PAUSE).await;
            }
            return Ok(roster);
        }
        if self.listed().members.len() == 1 {
            return Ok(self
                .await_callers()
                .await?
                .unwrap_or_else(|| self.listed().begun(ClusterId(world::random_u64().max(1)))));
        }
        loop {
            match self.next().await? {
                Next::Join(roster) => return Ok(roster),
                Next::Begin => {
                    let listed = self.listed();
                    let roster = listed.begun(ClusterId(world::random_u64().max(1)));
                    write(&listed, &roster)?;
                    info!(cluster = format!("{:016x}", roster.cluster_id.0), "created a new cluster");
                    self.state().roster = Some(roster.clone());
                    self.linger().await;
                    return Ok(roster);
                }
                Next::Wait(why) => match self.successors().await {
                    Some(roster) => return Ok(roster),
                    None => self.log_wait(&why),
                },
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// The cluster of a member that looks for this one, and is not in the flags. Those in the flags may all have been replaced.
    async fn successors(&self) -> Option<Roster> {
        let listed = self.listed();
        // They call again every few seconds.
        let callers = std::mem::take(&mut self.state().callers);
        for caller in callers {
            let request = MeetRequest { name: listed.me().0.clone(), ..MeetRequest::default() };
            if listed.others().all(|(_, url)| url.addr != caller)
                && let Reply::Member(response) = identify::ask(&caller, request, REPLY_TIMEOUT).await
                && let Some(roster) = cluster_of_caller(&listed, &response).filter(|_| response.has_changed)
            {
                info!(cluster = %roster.cluster_id, by = response.name, "a cluster expects this member: rejoining it");
                return Some(roster);
            }
        }
        None
    }

    /// Waits for a cluster that expects this member. `None` if there is none.
    async fn await_callers(&mut self) -> Result<Option<Roster>, JoinError> {
        let (listed, begun) = (self.listed(), Instant::now());
        let mut known = BTreeSet::new();
        loop {
            let (callers, is_expected) = {
                let state = self.state();
                (state.callers.difference(&known).cloned().collect::<Vec<_>>(), state.is_expected)
            };
            for caller in callers {
                let request = MeetRequest { name: listed.me().0.clone(), ..MeetRequest::default() };
                let Reply::Member(response) = identify::ask(&caller, request, REPLY_TIMEOUT).await else {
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

    /// Gives the others time to learn of the cluster now, rather than after this member has opened its folder.
    async fn linger(&self) {
        let deadline = Instant::now() + LINGER;
        let others = self.listed().others().count();
        while self.state().informed.len() < others && Instant::now() < deadline {
            tokio::time::sleep(PAUSE / 5).await;
        }
        // The last response is still being sent.
        tokio::time::sleep(PAUSE / 5).await;
    }

    fn state(&self) -> MutexGuard<'_, SharedState> {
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
fn introduction(listed: &MemberList, roster: Option<&Roster>, begins: bool) -> MeetResponse {
    let member = |(name, url): &(String, Url)| {
        let known = roster.and_then(|roster| roster.members.iter().find(|known| known.name == *name));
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
        cluster_id: roster.map_or(0, |roster| roster.cluster_id.0),
        members: listed.members.iter().map(member).collect(),
        begins,
        has_changed: roster.is_some_and(|roster| roster.has_changed),
        is_founded: roster.is_some_and(|roster| roster.is_founded),
        updated: Vec::new(),
    }
}

async fn starting() -> Response<Body> {
    Status::unavailable("braid: this process is waiting for the other members of its cluster").into_http()
}
