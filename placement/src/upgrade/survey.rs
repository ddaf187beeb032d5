//! The release of every process at one moment, and what a pending cluster version waits for.
//!
//! | Process | Counts |
//! |---|---|
//! | member, also a learner | once it has been started |
//! | store | unless it is removed and silent: a removed store that runs may still have data that regions need |
//! | separate proxy | while it runs and is not refused, because the rise would lock it out |

use std::time::Duration;

use braid_common::version_tracker::PeerRelease;
use braid_control::pb::{PendingUpgrade, ProcessRelease, UpgradeStatus};
use braid_proto::cluster_version::{ClusterVersion, Release};
use braid_proto::id::StoreId;
use braid_proto::text::counted;
use tokio::time::Instant;

use super::countdown::{RISE_AFTER, UpgradeReadiness};
use crate::context::{LeaderCache, PlacementContext};
use crate::state::PlacementState;
use crate::stores::release_reports::ReleaseReport;

/// How many processes a text names.
const NAMED_MAX: usize = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Member,
    Store,
    Proxy,
}

impl Role {
    fn name(self) -> &'static str {
        match self {
            Self::Member => "member",
            Self::Store => "store",
            Self::Proxy => "proxy",
        }
    }
}

#[derive(Clone, Debug)]
struct Process {
    role: Role,
    name: String,
    id: u64,
    /// The last known one.
    release: Option<PeerRelease>,
    /// The oldest release that can open its data directory, if it has one and has reported that.
    min_release: Option<Release>,
    is_up: bool,
}

impl Process {
    fn new(role: Role, name: &str, id: u64, report: Option<ReleaseReport>, is_up: bool) -> Self {
        let (release, min_release) = (report.map(|it| it.release), report.map(|it| it.min_release));
        Self { role, name: name.to_owned(), id, release, min_release, is_up }
    }

    fn title(&self) -> String {
        format!("{} {}", self.role.name(), self.name)
    }
}

/// Why a version waits for a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Obstacle {
    Down,
    Old(PeerRelease),
    /// The rise has begun, and the previous release can still open its data directory.
    Open,
}

impl Obstacle {
    fn text(self, role: Role) -> String {
        match self {
            Self::Down if role == Role::Proxy => "has not reported to the new placement leader yet".to_owned(),
            Self::Down => "is down".to_owned(),
            Self::Old(release) => format!("runs {release}"),
            Self::Open => "has not closed its data directory to the previous release yet".to_owned(),
        }
    }
}

#[derive(Debug)]
pub struct Survey {
    pub version: ClusterVersion,
    pub pending: PendingUpgrade,
    /// The newest release that takes part, at least that of this leader. The version is pending while it is lower.
    target: Release,
    processes: Vec<Process>,
}

impl Survey {
    /// What the leader knows. With `heard_after`, a store is up only if it has reported since then.
    pub fn take(context: &PlacementContext, leader_cache: &LeaderCache, heard_after: Option<Instant>) -> Self {
        let mut processes = members(context);
        context.replica.read(|state| {
            let mut proxies = proxies(state, leader_cache);
            proxies.retain(|proxy| processes.iter().all(|member| member.id != proxy.id));
            processes.extend(stores(state, leader_cache, heard_after));
            processes.extend(proxies);
            let version = state.version_state().map_or_else(|| context.founding_version(), |known| known.version);
            Self::new(version, state.upgrade(), processes)
        })
    }

    fn new(version: ClusterVersion, pending: PendingUpgrade, processes: Vec<Process>) -> Self {
        let running = processes.iter().filter(|process| process.is_up).filter_map(|process| process.release);
        let admitted = running.map(PeerRelease::newest).filter(|release| version.admits(*release));
        Self { version, pending, target: admitted.fold(Release::CURRENT, Release::max), processes }
    }

    pub fn is_pending(&self) -> bool {
        self.target > self.version.0
    }

    /// Whether some data directory is closed to the release of the cluster version.
    pub fn has_closed_directory(&self) -> bool {
        self.processes.iter().any(|process| process.min_release > Some(self.version.0))
    }

    pub fn readiness(&self) -> UpgradeReadiness {
        let obstacles = || self.processes.iter().filter_map(|process| self.obstacle(process));
        match obstacles().next() {
            None => UpgradeReadiness::Ready,
            Some(_) if obstacles().any(|obstacle| matches!(obstacle, Obstacle::Old(_))) => UpgradeReadiness::Old,
            Some(_) => UpgradeReadiness::Down,
        }
    }

    /// What the pending version waits for, and what to do; `None`: nothing.
    pub fn obstacles(&self) -> Option<String> {
        let found: Vec<_> = self.processes.iter().filter_map(|it| Some((it, self.obstacle(it)?))).collect();
        if found.is_empty() {
            return None;
        }
        let named =
            found.iter().take(NAMED_MAX).map(|(it, obstacle)| format!("{} {}", it.title(), obstacle.text(it.role)));
        let mut text = named.collect::<Vec<_>>().join(", ");
        if found.len() > NAMED_MAX {
            text += &format!(
                ", and {}",
                counted(found.len() - NAMED_MAX, "more process is not ready", "more processes are not ready")
            );
        }
        if found.iter().any(|(_, obstacle)| matches!(obstacle, Obstacle::Down | Obstacle::Old(_))) {
            text += &format!(": run every process with braid {}, and remove those that are lost", self.target);
        }
        Some(text)
    }

    /// Why each running proxy that is refused must not take part. Refused members and stores count as down.
    pub fn refused_proxies(&self) -> impl Iterator<Item = String> {
        self.processes.iter().filter(|process| process.role == Role::Proxy).filter_map(|proxy| self.refusal(proxy))
    }

    pub fn status(&self) -> UpgradeStatus {
        let Self { version, target, pending, .. } = self;
        let left = RISE_AFTER.saturating_sub(Duration::from_secs(pending.ready_seconds));
        let hold = if pending.is_held { "; it is held until `braid admin upgrade finalize`" } else { "" };
        let (state, summary) = match self.obstacles() {
            _ if !self.is_pending() => {
                ("current", format!("the cluster version is {version}, and no upgrade is pending{hold}"))
            }
            obstacles if pending.is_finalizing => {
                let waits = obstacles.map(|obstacles| format!("; {obstacles}")).unwrap_or_default();
                (
                    "finalizing",
                    format!("the cluster version is rising from {version} to {target}, which cannot be undone{waits}"),
                )
            }
            Some(obstacles) => ("waiting", format!("the cluster version stays {version}, because {obstacles}{hold}")),
            None if pending.is_held => (
                "held",
                format!(
                    "all processes run braid {target}, and the cluster version is held at {version}: `braid admin upgrade finalize` \
                     raises it"
                ),
            ),
            None => (
                "scheduled",
                format!(
                    "all processes run braid {target}, and the cluster version rises from {version} within {}, after which a downgrade is \
                     impossible: `braid admin upgrade hold` prevents that, and `braid admin upgrade finalize` raises it now",
                    counted(left.as_secs().div_ceil(60 * 60).max(1), "hour", "hours")
                ),
            ),
        };
        UpgradeStatus {
            cluster_version: version.to_string(),
            pending_version: if self.is_pending() { target.to_string() } else { String::new() },
            state: state.to_owned(),
            is_held: pending.is_held,
            rises_in_seconds: (state == "scheduled").then_some(left.as_secs()),
            processes: self.processes.iter().map(|process| self.describe(process)).collect(),
            summary,
            ..UpgradeStatus::default()
        }
    }

    fn describe(&self, process: &Process) -> ProcessRelease {
        let obstacle = match (self.refusal(process), process.release) {
            (Some(_), Some(release)) => format!("runs {release}, and is refused"),
            _ => self.obstacle(process).map(|obstacle| obstacle.text(process.role)).unwrap_or_default(),
        };
        ProcessRelease {
            role: process.role.name().to_owned(),
            name: process.name.clone(),
            id: process.id,
            release: process.release.map(|release| release.to_string()).unwrap_or_default(),
            is_up: process.is_up,
            obstacle,
        }
    }

    fn refusal(&self, process: &Process) -> Option<String> {
        process.release.filter(|_| process.is_up)?.refusal(&process.title(), self.version)
    }

    fn obstacle(&self, process: &Process) -> Option<Obstacle> {
        match process.release.filter(|_| process.is_up) {
            _ if !self.is_pending() => None,
            None => Some(Obstacle::Down),
            Some(_) if process.role == Role::Proxy && self.refusal(process).is_some() => None,
            Some(release) if release.newest() != self.target => Some(Obstacle::Old(release)),
            Some(_) => {
                let is_open = process.min_release.is_some_and(|oldest| oldest < self.target);
                (self.pending.is_finalizing && is_open).then_some(Obstacle::Open)
            }
        }
    }
}

fn members(context: &PlacementContext) -> Vec<Process> {
    let own = ReleaseReport { release: PeerRelease::CURRENT, min_release: context.versions.saved_min_release() };
    let members = context.members().into_iter().map(|member| {
        let known = if member.id == context.member { Some((own, true)) } else { context.member_reports.get(member.id) };
        let (report, is_up) = known.unzip();
        Process::new(Role::Member, &member.name, member.id, report, is_up == Some(true))
    });
    members.collect()
}

fn stores(state: &PlacementState, leader_cache: &LeaderCache, heard_after: Option<Instant>) -> Vec<Process> {
    let now = Instant::now();
    let stores = state.stores().filter_map(|record| {
        let id = StoreId(record.store.id);
        let heard = leader_cache.releases.stores.get(&id).filter(|_| leader_cache.liveness.is_up(id, now));
        let is_up = heard.is_some_and(|(_, at)| heard_after.is_none_or(|after| *at > after));
        let mut process = Process::new(Role::Store, &record.name, id.0, heard.map(|(report, _)| *report), is_up);
        process.release = process.release.or(Release::parse(&record.store.version).map(PeerRelease::Exactly));
        (record.removed.is_none() || heard.is_some()).then_some(process)
    });
    stores.collect()
}

/// The proxies that run, and those that may run although this leader has not heard them yet.
fn proxies(state: &PlacementState, leader_cache: &LeaderCache) -> Vec<Process> {
    let now = Instant::now();
    let mut proxies: Vec<Process> = (leader_cache.releases.proxies(now))
        .map(|(id, proxy)| Process {
            release: Some(proxy.release),
            ..Process::new(Role::Proxy, &proxy.name, id, None, true)
        })
        .collect();
    for listed in state.proxies().filter(|listed| listed.peer_urls.is_empty()) {
        let id = listed.member_id;
        if leader_cache.liveness.may_be_up_unheard(id, now) && proxies.iter().all(|proxy| proxy.id != id) {
            proxies.push(Process::new(Role::Proxy, &listed.name, id, None, false));
        }
    }
    proxies
}

#[cfg(test)]
mod tests {
    use super::*;

    fn running(role: Role, name: &str, minor: u16) -> Process {
        let release = Some(PeerRelease::Exactly(Release::new(0, minor)));
        Process { release, ..Process::new(role, name, 1, None, true) }
    }

    #[test]
    fn a_leader_of_the_older_release_knows_that_a_version_is_pending() {
        let processes = vec![running(Role::Member, "n1", 70), running(Role::Store, "s1", 71)];
        let survey = Survey::new(ClusterVersion(Release::new(0, 70)), PendingUpgrade::default(), processes);
        let status = survey.status();
        assert_eq!((&*status.state, &*status.pending_version), ("waiting", "0.71"));
        assert!(
            status.summary.contains("because member n1 runs 0.70: run every process with braid 0.71"),
            "{status:?}"
        );
    }

    #[test]
    fn a_text_names_only_the_first_processes() {
        let mut processes = vec![running(Role::Store, "old", Release::PREVIOUS.minor); 1_000];
        processes.push(running(Role::Member, "n1", Release::CURRENT.minor));
        let obstacles =
            Survey::new(ClusterVersion::PREVIOUS, PendingUpgrade::default(), processes).obstacles().unwrap();
        assert_eq!(obstacles.matches(&format!("store old runs {}", Release::PREVIOUS)).count(), NAMED_MAX);
        assert!(obstacles.contains("995 more processes"), "{obstacles}");
    }
}
