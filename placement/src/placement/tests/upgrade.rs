//! The rise of the cluster version, and processes of other releases.

use braid_common::version_tracker::{RELEASE_HEADER, VersionState};
use braid_control::pb::admin_server::Admin as _;
use braid_control::pb::placement_command::Op;
use braid_control::pb::{
    HealthRequest, PendingUpgrade, RemoveStore, StoreListRequest, StoreSetRequest, UpgradeFinalizeRequest,
    UpgradeHoldRequest, UpgradeStatus, UpgradeStatusRequest,
};
use braid_proto::cluster_version::Release;
use braid_proto::pb::change_members_request::Change;
use braid_proto::pb::members_server::Members as _;
use braid_proto::pb::{AddMember, ChangeMembersRequest, JoinRequest, MemberResponse, ProxyHeartbeatRequest};
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::*;
use crate::upgrade::countdown::RISE_AFTER;

/// The header of a call by 0.6 or older, once it has passed a peer port.
const UNSTATED: &str = "";
const PREVIOUS: Release = Release::PREVIOUS;
const CURRENT: Release = Release::CURRENT;
const NEXT: Release = Release::new(CURRENT.major, CURRENT.minor + 1);
/// Long enough for the leader to notice anything, and to act on it.
const A_WHILE: Duration = Duration::from_secs(12);

/// What a simulated store runs, and whether it has closed its directory.
#[derive(Clone, Copy, PartialEq)]
enum Runs {
    Previous,
    Current,
    Closed,
}

fn stating<T>(release: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(RELEASE_HEADER, release.parse().expect("ASCII"));
    request
}

fn as_previous(says: &mut MemberResponse) {
    (says.release, says.min_release) = (PREVIOUS.to_wire(), PREVIOUS.to_wire());
}

fn as_0_6(says: &mut MemberResponse) {
    (says.release, says.min_release) = (0, 0);
}

/// A cluster of the previous version with one store, `s`.
struct Upgrade {
    group: Group,
    store: u64,
    /// `None`: the store is down.
    runs: Mutex<Option<Runs>>,
}

impl Upgrade {
    async fn start(members: u64) -> Self {
        let group = Group::start_with(members, |config, _| config.first_version = ClusterVersion::PREVIOUS).await;
        let store = group.register(newcomer("s")).await.store_id;
        let upgrade = Self { group, store, runs: Mutex::new(Some(Runs::Current)) };
        upgrade.wait().await;
        upgrade
    }

    fn store_runs(&self, runs: Option<Runs>) {
        *self.runs.lock() = runs;
    }

    async fn heartbeat(&self, release: &str, beat: StoreHeartbeatRequest) -> StoreHeartbeatResponse {
        let beat = StoreHeartbeatRequest { cluster_id: CLUSTER.0, store_id: self.store, incarnation: 1, ..beat };
        let send = async |leader: &PlacementDriver| {
            let answer = leader.service().store_heartbeat(stating(release, beat.clone())).await.expect("answered");
            (answer.get_ref().header.clone(), answer.into_inner())
        };
        self.group.ask(send).await
    }

    /// Runs `action` while the store sends heartbeats.
    async fn during<T>(&self, action: impl Future<Output = T>) -> T {
        let beating = async {
            loop {
                let runs = *self.runs.lock();
                if let Some(runs) = runs {
                    let min_release = if runs == Runs::Closed { CURRENT } else { PREVIOUS }.to_wire();
                    let release = if runs == Runs::Previous { PREVIOUS } else { CURRENT }.to_string();
                    self.heartbeat(&release, StoreHeartbeatRequest { min_release, ..Default::default() }).await;
                }
                sleep(Duration::from_secs(1)).await;
            }
        };
        tokio::select! {
            biased;
            () = beating => unreachable!("heartbeats do not end"),
            done = action => done,
        }
    }

    /// Lets simulated time pass.
    async fn wait(&self) {
        self.during(sleep(A_WHILE)).await;
    }

    async fn admin(&self) -> AdminService {
        self.group.leader().await.admin_service()
    }

    async fn status(&self) -> UpgradeStatus {
        let answer = self.during(self.admin().await.upgrade_status(Request::new(UpgradeStatusRequest {}))).await;
        answer.expect("answered").into_inner().status.expect("by the leader")
    }

    async fn hold(&self) -> String {
        let answer = self.during(self.admin().await.upgrade_hold(Request::new(UpgradeHoldRequest {}))).await;
        answer.expect("answered").into_inner().failed
    }

    async fn finalize(&self) -> String {
        let answer = self.during(self.admin().await.upgrade_finalize(Request::new(UpgradeFinalizeRequest {}))).await;
        answer.expect("answered").into_inner().failed
    }

    /// The texts of health's notices and findings of one kind, each after its severity.
    async fn health(&self, kind: &str) -> Vec<String> {
        let answer = self.during(self.admin().await.health(Request::new(HealthRequest {}))).await;
        let answer = answer.expect("answered").into_inner();
        let said = answer.notices.into_iter().chain(answer.findings).filter(|finding| finding.kind == kind);
        said.map(|finding| format!("{}: {}", finding.severity, finding.text)).collect()
    }

    async fn commit(&self, op: Op) {
        let context = &self.group.leader().await.context;
        context.commit(context.leader_term().expect("it leads"), op).await.expect("committed");
    }

    /// Each member saves what it has heard, as its data directory would.
    fn close_members(&self) {
        for member in self.group.members.values() {
            member.context.versions.note_saved(member.context.versions.known());
        }
    }

    async fn proxy_beat(&self, release: &str, has_stopped: bool) -> Result<(), String> {
        let beat = ProxyHeartbeatRequest { member_id: 50, name: "p".into(), has_stopped, ..Default::default() };
        let answer = self.group.leader().await.service().proxy_heartbeat(stating(release, beat)).await;
        answer.map(drop).map_err(|status| status.message().to_owned())
    }

    /// Registers a new store whose program has `version`. Returns why it is rejected.
    async fn register(&self, release: &str, version: &str) -> String {
        let request = RegisterStoreRequest { version: version.into(), ..newcomer(&format!("v{version}")) };
        let answer = self.group.leader().await.service().register_store(stating(release, request)).await;
        answer.expect("answered").into_inner().failed
    }

    /// Adds the member `n9`, which does not start yet.
    async fn add_member(&self, learner: bool) -> u64 {
        let change = Some(Change::Add(AddMember { peer_urls: vec!["http://n9:1".into()], learner }));
        let request = ChangeMembersRequest {
            cluster_id: CLUSTER.0,
            patience_ms: 9_000,
            learners_max: 1,
            change,
            unchecked: false,
        };
        let service = MembersService::new(Arc::clone(&self.group.leader().await.context));
        let answer = self.during(service.change_members(Request::new(request))).await.expect("answered").into_inner();
        assert_eq!(answer.error, None);
        answer.member_id
    }

    async fn start_added(&mut self, id: u64) {
        let group = &mut self.group;
        group.dirs.insert(id, TempDir::new().expect("a directory"));
        group.config.members.push(MemberConfig { id, name: "n9".into(), peer_addr: "n9:1".into() });
        (group.config.new, group.config.added) = (false, true);
        group.open(id).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_version_rises_only_when_every_directory_is_closed_whoever_leads() {
    let mut upgrade = Upgrade::start(3).await;
    assert_eq!((upgrade.status().await.state.as_str(), upgrade.hold().await.as_str()), ("scheduled", ""));
    assert!(
        upgrade.health("upgrade_pending").await[0].starts_with(&format!("notice: all processes run braid {CURRENT}"))
    );
    assert_eq!(upgrade.finalize().await, "");
    assert!(upgrade.hold().await.contains("cannot be undone"));
    let header = upgrade.group.status().await.header.expect("a header");
    let rising = VersionState { version: ClusterVersion::PREVIOUS, min_release: Release::CURRENT };
    assert_eq!(VersionState::of_header(&header), rising);

    // The store is downgraded before it has heard of the rise, and the leader crashes.
    upgrade.store_runs(Some(Runs::Previous));
    let leader = upgrade.group.leader().await.id();
    upgrade.group.kill(leader).await;
    upgrade.group.open(leader).await;
    upgrade.wait().await;
    upgrade.close_members();
    upgrade.wait().await;
    let status = upgrade.status().await;
    assert!(
        status.state == "finalizing" && status.summary.contains(&format!("; store s runs {PREVIOUS}:")),
        "{status:?}"
    );
    upgrade.store_runs(Some(Runs::Current));
    upgrade.wait().await;
    let status = upgrade.status().await;
    assert!(status.summary.contains("; store s has not closed its data directory"), "{status:?}");

    upgrade.store_runs(Some(Runs::Closed));
    upgrade.wait().await;
    let status = upgrade.status().await;
    assert_eq!((&*status.state, &*status.cluster_version, status.is_held), ("current", &*CURRENT.to_string(), false));
    assert_eq!(upgrade.health("upgrade_pending").await, [""; 0]);
    assert!(upgrade.group.members.values().all(|it| it.context.versions.known().version == ClusterVersion::CURRENT));
    upgrade.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn finalize_changes_nothing_while_a_process_is_down_or_runs_the_previous_release() {
    let mut upgrade = Upgrade::start(3).await;
    let refusal = async |upgrade: &Upgrade, expected: &str| {
        let failed = upgrade.finalize().await;
        assert!(failed.starts_with(&format!("the cluster version stays {PREVIOUS}, because {expected}:")), "{failed}");
        assert!(!upgrade.group.leader().await.context.replica.read(|state| state.upgrade().is_finalizing));
    };
    // Its last heartbeat is less than a second old.
    upgrade.store_runs(None);
    refusal(&upgrade, "store s is down").await;
    upgrade.store_runs(Some(Runs::Previous));
    refusal(&upgrade, &format!("store s runs {PREVIOUS}")).await;
    upgrade.store_runs(Some(Runs::Current));

    assert_eq!(upgrade.proxy_beat(&PREVIOUS.to_string(), false).await, Ok(()));
    refusal(&upgrade, &format!("proxy p runs {PREVIOUS}")).await;
    assert_eq!(upgrade.proxy_beat(&PREVIOUS.to_string(), true).await, Ok(()));

    let follower = upgrade.group.follower().await;
    upgrade.group.kill(follower).await;
    refusal(&upgrade, &format!("member n{follower} is down")).await;
    upgrade.group.open(follower).await;
    upgrade.wait().await;

    let learner = upgrade.add_member(true).await;
    assert_eq!(upgrade.status().await.state, "scheduled", "a member that was never started has no directory");
    upgrade.group.net.disguise(learner, Some(as_previous));
    upgrade.start_added(learner).await;
    upgrade.wait().await;
    refusal(&upgrade, &format!("member n9 runs {PREVIOUS}")).await;
    upgrade.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_new_cluster_has_the_version_of_its_oldest_founder() {
    let mut group = Group::start(3).await;
    let version = async |group: &Group| {
        let stated = async || Some(group.status().await.header?.cluster_version).filter(|version| *version != 0);
        ClusterVersion::from_wire(eventually("the founding entry", stated).await)
    };
    assert_eq!(version(&group).await, ClusterVersion::CURRENT);
    group.stop_all().await;
    for id in 1..=3 {
        group.dirs.insert(id, TempDir::new().expect("a directory"));
        // Whichever member leads, it meets one of these.
        group.net.disguise(id, (id > 1).then_some(as_previous as net::Disguise));
        group.open(id).await;
    }
    assert_eq!(version(&group).await, ClusterVersion::PREVIOUS);
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_removed_store_delays_the_version_only_while_it_runs() {
    let mut upgrade = Upgrade::start(1).await;
    upgrade.store_runs(None);
    upgrade.wait().await;
    assert_eq!(upgrade.status().await.state, "waiting");
    upgrade.commit(Op::RemoveStore(RemoveStore { store_id: upgrade.store, why: "lost".into() })).await;
    assert_eq!(upgrade.status().await.state, "scheduled");
    // No region is known, so some may depend on the store.
    upgrade.store_runs(Some(Runs::Previous));
    assert!(upgrade.status().await.summary.contains(&format!("store s runs {PREVIOUS}")));
    upgrade.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn the_version_rises_at_the_end_of_the_day_unless_it_is_held_or_a_store_was_downgraded() {
    let mut upgrade = Upgrade::start(1).await;
    let nearly = PendingUpgrade { ready_seconds: RISE_AFTER.as_secs() - 3, ..PendingUpgrade::default() };
    upgrade.commit(Op::SetUpgrade(nearly)).await;
    assert_eq!(upgrade.hold().await, "");
    upgrade.group.kill(1).await;
    upgrade.group.open(1).await;
    upgrade.wait().await;
    assert_eq!(upgrade.status().await.state, "held");

    upgrade.store_runs(Some(Runs::Previous));
    upgrade.wait().await;
    upgrade.commit(Op::SetUpgrade(nearly)).await;
    upgrade.wait().await;
    upgrade.store_runs(Some(Runs::Current));
    upgrade.wait().await;
    assert_eq!(upgrade.status().await.rises_in_seconds, Some(RISE_AFTER.as_secs()));

    upgrade.commit(Op::SetUpgrade(nearly)).await;
    upgrade.wait().await;
    assert_eq!(upgrade.status().await.state, "finalizing");
    upgrade.group.stop_all().await;
}

/// As after `--force-new-cluster` on a copy of placement's state from before the rise.
#[tokio::test(start_paused = true)]
async fn a_closed_directory_makes_a_placement_that_has_forgotten_the_rise_repeat_it() {
    let mut upgrade = Upgrade::start(1).await;
    assert_eq!(upgrade.hold().await, "");
    upgrade.store_runs(Some(Runs::Closed));
    upgrade.wait().await;
    assert!(upgrade.status().await.summary.contains("member n1 has not closed its data directory"));
    upgrade.close_members();
    upgrade.wait().await;
    assert_eq!(upgrade.status().await.cluster_version, CURRENT.to_string());
    upgrade.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn stores_and_proxies_of_other_releases_are_refused_by_name_and_leave_no_record() {
    let mut upgrade = Upgrade::start(1).await;
    let listed = async |upgrade: &Upgrade| {
        upgrade.group.leader().await.context.replica.read(|state| (state.stores().count(), state.proxies().len()))
    };
    assert!(upgrade.register(UNSTATED, "0.4.0+abc").await.starts_with("store v0.4.0+abc runs braid 0.6 or older, but"));
    assert!(upgrade.register(&NEXT.to_string(), &NEXT.to_string()).await.contains("one release at a time"));
    let running = upgrade.heartbeat(UNSTATED, StoreHeartbeatRequest::default()).await.failed;
    assert!(running.starts_with("store s runs braid 0.6 or older"), "{running}");
    let why = upgrade.proxy_beat(UNSTATED, false).await.expect_err("it is too old");
    assert!(why.starts_with("proxy p runs braid 0.6 or older"), "{why}");
    assert_eq!(upgrade.health("wrong_release").await, [format!("warning: {why}")]);
    assert_eq!(listed(&upgrade).await, (1, 0));

    assert_eq!(upgrade.finalize().await, "", "a proxy that is refused already delays nothing");
    upgrade.store_runs(Some(Runs::Closed));
    upgrade.close_members();
    upgrade.wait().await;
    let why = upgrade.register(&PREVIOUS.to_string(), &PREVIOUS.to_string()).await;
    assert!(why.contains(&format!("runs braid {PREVIOUS}, but the cluster version is {CURRENT}")), "{why}");
    assert!(upgrade.proxy_beat(&PREVIOUS.to_string(), false).await.is_err());
    assert_eq!(listed(&upgrade).await, (1, 0));
    assert_eq!(upgrade.register(&NEXT.to_string(), &NEXT.to_string()).await, "");

    assert_eq!((upgrade.hold().await.as_str(), upgrade.status().await.is_held), ("", true));
    assert_eq!((upgrade.finalize().await.as_str(), upgrade.status().await.is_held), ("", false));
    upgrade.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_new_member_of_another_release_is_refused_before_its_name_is_stored() {
    let mut upgrade = Upgrade::start(3).await;
    let member_id = upgrade.add_member(true).await;
    // It answers the leader, and this test makes its requests.
    upgrade.group.net.deafen(member_id);
    upgrade.group.net.disguise(member_id, Some(as_0_6));
    upgrade.start_added(member_id).await;
    let leader = &upgrade.group.leader().await.context;
    let next = NEXT.to_string();
    let answers = join_all([UNSTATED, next.as_str()].map(async |release| {
        let request = JoinRequest { cluster_id: CLUSTER.0, member_id, name: "n9".into(), ..Default::default() };
        MembersService::new(Arc::clone(leader)).join(stating(release, request)).await.expect("answered").into_inner()
    }));
    for (answer, release) in answers.await.iter().zip(["0.6 or older", next.as_str()]) {
        assert!(answer.waits.starts_with(&format!("member n9 runs braid {release}, but")), "{answer:?}");
    }
    assert_eq!(leader.members().len(), 3);
    upgrade.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_member_that_restarts_with_too_old_a_release_counts_as_down() {
    let mut upgrade = Upgrade::start(3).await;
    let old = upgrade.group.follower().await;
    upgrade.group.net.disguise(old, Some(as_0_6));
    upgrade.wait().await;
    let findings = upgrade.health("member_down").await;
    assert!(findings[0].contains(&format!("n{old} runs braid 0.6 or older")), "{findings:?}");
    upgrade.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_version_below_the_previous_release_rises_to_it_and_no_further() {
    let mut group = Group::start_with(3, |config, _| config.first_version = ClusterVersion::INITIAL).await;
    assert_eq!(group.register(newcomer("s")).await.failed, "");
    sleep(A_WHILE).await;
    for member in group.members.values() {
        assert_eq!(member.context.replica.read(|state| state.cluster_version()), ClusterVersion::PREVIOUS);
        assert_eq!(member.context.versions.known(), VersionState::at(ClusterVersion::PREVIOUS));
    }
    group.stop_all().await;
}

/// `Gate::Since0_8`
#[tokio::test(start_paused = true)]
async fn an_eviction_is_also_a_label_for_commands_of_the_previous_release() {
    let mut upgrade = Upgrade::start(1).await;
    let labels = [("evict-leaders".to_owned(), "true".to_owned())].into();
    let request = Request::new(StoreSetRequest { store_id: upgrade.store, labels, ..Default::default() });
    assert_eq!(upgrade.admin().await.store_set(request).await.expect("answered").into_inner().failed, "");
    let listed = async || {
        let answer = upgrade.admin().await.store_list(Request::new(StoreListRequest {})).await;
        let state = answer.expect("answered").into_inner().stores.remove(0);
        (state.evicts_leaders, state.store.expect("it has one").labels.contains_key("evict-leaders"))
    };
    assert_eq!(listed().await, (Some(true), true));
    upgrade.commit(Op::RaiseVersion(CURRENT.to_wire())).await;
    assert_eq!(listed().await, (Some(true), true), "they keep working after the rise");
    upgrade.group.stop_all().await;
}
