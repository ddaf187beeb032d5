//! The member list that clients see never forgets proxies that are down, and always contains a leader. Broken invariants and delayed
//! watches that proxies and stores report are shown by `health`.

use tokio::time::Instant;

use braid_control::backup_status::announced;
use braid_control::pb::admin_server::Admin as _;
use braid_control::pb::backup_state_server::BackupState as _;
use braid_control::pb::destination_hold_request::Change as HoldChange;
use braid_control::pb::{DestinationHoldRequest, HealthRequest, HealthResponse};
use braid_insight::STEP_MS;
use braid_proto::error;
use braid_proto::pb::{
    ClientBound, FollowingBackup, InsightReportRequest, InsightStep, ProcessVitals, ProxyHeartbeatRequest,
    ProxyHeartbeatResponse, ProxyMember, Reporter, RunningDelete, StoreFigures, StoreStats, StoreVitals, StoresSize,
};

use super::*;
use crate::stores::liveness::PROXY_DOWN;

fn proxy(member_id: u64) -> ProxyHeartbeatRequest {
    ProxyHeartbeatRequest {
        cluster_id: CLUSTER.0,
        member_id,
        name: format!("x{member_id}"),
        client_urls: vec![format!("http://x{member_id}:2379")],
        ..Default::default()
    }
}

impl Group {
    pub(super) async fn proxy_beat(&self, beat: ProxyHeartbeatRequest) -> ProxyHeartbeatResponse {
        self.ask(async |leader| {
            let answer = leader.service().proxy_heartbeat(Request::new(beat.clone())).await.expect("answered");
            let answer = answer.into_inner();
            (answer.header.clone(), answer)
        })
        .await
    }

    /// The cluster's health according to the leader.
    async fn health(&self) -> HealthResponse {
        self.ask(async |leader| {
            let answer = health(leader).await;
            (answer.header.clone(), answer)
        })
        .await
    }

    /// Pretends that the leader's last contact with a proxy was so long ago that it counts as down.
    async fn silence(&self, member_id: u64) {
        let leader = self.leader().await;
        let term = leader.context.leader_term().expect("it leads");
        let then = Instant::now().checked_sub(PROXY_DOWN).expect("the machine runs for longer");
        leader.context.leader_cache(term).liveness.on_proxy_heartbeat(&proxy(member_id), then);
    }

    /// Reports the last two steps of a separate proxy with eight cores.
    async fn report_vitals(&self, member_id: u64, figures: [StoreFigures; 2]) {
        let leader = self.leader().await;
        leader.insight.last_hour.with(leader.context.leader_term().expect("it leads"), |view, now_ms| {
            let step = |(number, figures): (u64, StoreFigures)| {
                let vitals = Some(StoreVitals { figures: Some(figures), cpu_percent_limit: 800, ..Default::default() });
                let process = Some(ProcessVitals { role: "proxy".to_owned(), name: String::new(), vitals });
                InsightStep { number, end_ms: now_ms - (2 - number) * STEP_MS, process, ..Default::default() }
            };
            let reporter = Some(Reporter { store_id: 0, member_id, name: format!("x{member_id}") });
            let mut report =
                InsightReportRequest { reporter, steps: (1..).zip(figures).map(step).collect(), ..Default::default() };
            report.view = view.add(&report, now_ms).view;
            view.add(&report, now_ms);
        });
    }

    async fn founded(&self) {
        let founded = async || {
            let leader = self.leader().await;
            leader.context.replica.read(|state| state.cluster_id().is_valid()).then_some(())
        };
        eventually("the cluster is founded", founded).await;
    }
}

async fn health(member: &PlacementDriver) -> HealthResponse {
    let admin = member.admin_service();
    admin.health(Request::new(HealthRequest {})).await.expect("answered").into_inner()
}

fn ids(members: &[ProxyMember]) -> Vec<u64> {
    members.iter().map(|member| member.member_id).collect()
}

#[tokio::test(start_paused = true)]
async fn who_was_listed_once_stays_listed_whoever_leads() {
    let mut group = Group::start(3).await;
    group.founded().await;
    // Three servers, whose proxies have the ids of placement's members, and two proxies that came later.
    for id in [1, 2, 3, 50, 60] {
        group.proxy_beat(proxy(id)).await;
    }
    let moved = ProxyHeartbeatRequest { client_urls: vec!["http://elsewhere:1".to_owned()], ..proxy(60) };
    assert_eq!(ids(&group.proxy_beat(moved).await.members), [1, 2, 3, 50, 60]);

    let first = group.leader().await.id();
    group.kill(first).await;
    // The next leader has only heard from the proxy that sends this request.
    let answer = group.proxy_beat(proxy(50)).await;
    assert_eq!(ids(&answer.members), [1, 2, 3, 50, 60]);
    assert_eq!(answer.members[0].client_urls, ["http://x1:2379"], "its address is known, too");
    assert_eq!(answer.members[4].client_urls, ["http://elsewhere:1"]);

    // All members stop. A proxy may be the first to contact them again.
    group.stop_all().await;
    for id in 1..=3 {
        group.open(id).await;
    }
    let disk: Vec<Vec<u64>> = group.members.values().map(|member| ids(&member.proxies())).collect();
    assert!(disk.iter().any(|known| known[..] == [1, 2, 3, 50, 60]), "{disk:?}");
    assert_eq!(ids(&group.proxy_beat(proxy(50)).await.members), [1, 2, 3, 50, 60]);
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_silent_proxy_is_removed_and_nobody_else() {
    let mut group = Group::start(1).await;
    group.founded().await;
    for id in [1, 50, 60] {
        group.proxy_beat(proxy(id)).await;
    }
    let context = Arc::clone(&group.leader().await.context);
    let remove =
        async |id| crate::membership::proxies::remove(&context, context.leader_term().expect("it leads"), id).await;
    let why = async |id| remove(id).await.expect_err("refused").message;
    assert_eq!(why(7).await, error::MEMBER_NOT_FOUND.message);
    assert!(why(60).await.contains("stop it first"));
    group.silence(60).await;
    group.silence(1).await;
    assert!(why(1).await.contains("x1 is a member of the placement group"));
    assert_eq!(remove(60).await, Ok(()));
    assert_eq!(ids(&group.proxy_beat(proxy(50)).await.members), [1, 50]);
    // To be in the list again, it just has to come back.
    assert_eq!(ids(&group.proxy_beat(proxy(60)).await.members), [1, 50, 60]);
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_client_chooses_who_leads() {
    let mut group = Group::start(3).await;
    group.founded().await;
    for id in [1, 2, 3, 50] {
        group.proxy_beat(proxy(id)).await;
    }
    let lead = async |lead_member| group.proxy_beat(ProxyHeartbeatRequest { lead_member, ..proxy(50) }).await;
    // Each time the leader is new, and may not have heard from the next one yet.
    for _ in 0..6 {
        let successor = group.leader().await.id() % 3 + 1;
        let answer = lead(successor).await;
        // The new leader's own proxy has not contacted it yet, but clients still see it as the leader.
        assert_eq!((answer.not_led, answer.leader_member), (None, successor));
        assert_eq!(group.leader().await.id(), successor);
    }
    assert_eq!(lead(50).await.not_led, Some(error::BAD_LEADER_TRANSFEREE.into()));
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn clients_are_told_a_leader_that_they_find_and_the_stores_size() {
    let mut group = Group::start(1).await;
    assert_eq!(group.proxy_beat(proxy(60)).await.leader_member, 60, "placement's member serves no clients");
    assert_eq!(group.proxy_beat(proxy(50)).await.leader_member, 50);
    assert_eq!(group.proxy_beat(proxy(60)).await.leader_member, 50, "the same to all");
    assert_eq!(group.proxy_beat(proxy(1)).await.leader_member, 1);

    let mut stores = Vec::new();
    for name in ["n1", "n2"] {
        stores.push(group.register(newcomer(name)).await.store_id);
    }
    let beat = async |store, used_bytes| {
        let stats = StoreStats { used_bytes, capacity_bytes: 100, ..Default::default() };
        group.beat(StoreHeartbeatRequest { stats: Some(stats), ..group.stores.full_beat(store) }).await;
        group.proxy_beat(proxy(50)).await.stores
    };
    assert_eq!(beat(stores[0], 7).await, None, "the other one has not said it yet");
    assert_eq!(beat(stores[1], 5).await, Some(StoresSize { used_bytes: 12, capacity_bytes: 200 }));
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn health_knows_servers_without_users_and_limits_that_differ() {
    let group = Group::start(1).await;
    group.register(newcomer("n1")).await;
    let member = group.leader().await.context.member;
    let seen = async |lacks_users_ms| {
        group.proxy_beat(ProxyHeartbeatRequest { lacks_users_ms, txn_ops_max: 128, ..proxy(member) }).await;
        let health = group.health().await;
        (health.members[0].lacks_users, health.findings.iter().any(|finding| finding.kind == "users_not_loaded"))
    };
    assert_eq!(seen(Some(500)).await, (true, false), "it may have just started");
    assert_eq!(seen(Some(10_000)).await, (true, true));
    assert_eq!(seen(None).await, (false, false));
    group.proxy_beat(ProxyHeartbeatRequest { txn_ops_max: 5_000, ..proxy(member + 50) }).await;
    let notices = group.health().await.notices;
    assert!(notices.iter().any(|notice| notice.text.starts_with("--max-txn-ops is 128 at x")), "{notices:?}");
    for (client_cert_auth, differs) in [(None, false), (Some(true), false), (Some(false), true)] {
        group.proxy_beat(ProxyHeartbeatRequest { client_cert_auth: Some(true), ..proxy(member) }).await;
        group.proxy_beat(ProxyHeartbeatRequest { client_cert_auth, ..proxy(member + 50) }).await;
        let notices = group.health().await.notices;
        assert_eq!(notices.iter().any(|notice| notice.text.starts_with("--client-cert-auth is false at x")), differs);
    }
}

#[tokio::test(start_paused = true)]
async fn health_knows_broken_invariants_and_watches_that_wait() {
    let mut group = Group::start(1).await;
    let store = group.register(newcomer("n1")).await.store_id;
    let findings = async || {
        let found = group.health().await.findings;
        found.into_iter().map(|finding| (finding.severity, finding.text)).collect::<Vec<_>>()
    };
    let about = |found: &[(String, String)], what: &str| found.iter().filter(|(_, text)| text.contains(what)).count();
    group.beat(group.stores.full_beat(store)).await;
    let moment = ProxyHeartbeatRequest { held_back_region: 7, held_back_ms: 900, ..proxy(50) };
    group.proxy_beat(moment).await;
    let quiet = findings().await;
    assert_eq!((about(&quiet, "invariant"), about(&quiet, "watches")), (0, 0), "{quiet:?}");

    group.beat(StoreHeartbeatRequest { broken_invariants: 2, ..group.stores.full_beat(store) }).await;
    let ill = ProxyHeartbeatRequest { held_back_region: 7, held_back_ms: 42_300, broken_invariants: 1, ..proxy(50) };
    group.proxy_beat(ill).await;
    let unanswered = ProxyHeartbeatRequest { unanswering_stores: vec![store, 99], ..proxy(52) };
    group.proxy_beat(unanswered).await;
    let crowded = vec![ClientBound::Requests.into(), ClientBound::RestingOfOne.into(), ClientBound::Connections.into()];
    let leaking_client = "10.0.0.7:4711".to_owned();
    group.proxy_beat(ProxyHeartbeatRequest { bounds_reached: crowded, leaking_client, ..proxy(51) }).await;
    group.proxy_beat(ProxyHeartbeatRequest { drops_audit_records: true, ..proxy(53) }).await;
    let (bounds_reached, slowest_reader) = (vec![ClientBound::Memory.into()], "10.0.0.8:4712".to_owned());
    group.proxy_beat(ProxyHeartbeatRequest { bounds_reached, slowest_reader, ..proxy(54) }).await;
    let found = findings().await;
    assert_eq!(about(&found, "the client at 10.0.0.8:4712 has left the most responses unread"), 1, "{found:?}");
    assert_eq!((about(&found, "x53 has dropped audit records"), about(&found, "audit")), (1, 1), "{found:?}");
    assert_eq!(about(&found, "check 10.0.0.7:4711 for a leak"), 1, "{found:?}");
    assert_eq!(
        (
            about(&found, "x51 rejects requests, because it has reached its limit"),
            about(&found, "x51 rejects watches, keep-alives and locks from a client")
        ),
        (1, 1),
        "{found:?}"
    );
    let error = |text: &str| found.iter().any(|(severity, message)| severity == "error" && message.contains(text));
    assert!(error("x51 rejects new connections"), "{found:?}");
    assert!(error("n1 (s1) has found 2 broken invariants"), "{found:?}");
    assert!(error("proxy x50 has found 1 broken invariant"), "{found:?}");
    assert!(error("watches at x50 have waited 42 s for region r7"), "{found:?}");
    assert!(error("x52 gets no responses from n1 (s1), which is up"), "{found:?}");
    assert_eq!(about(&found, "gets no responses"), 1, "{found:?}");

    let backup = |place: &str, behind_ms| FollowingBackup { place: place.to_owned(), behind_ms, ..Default::default() };
    let failing = announced("/three", Duration::ZERO);
    for report in [backup("s3://one", 420_000), backup("/two", 20_000), failing] {
        let request = DestinationHoldRequest { change: Some(HoldChange::Report(report)), ..Default::default() };
        group.leader().await.backup_service().hold_for_destination(Request::new(request)).await.expect("it is stored");
    }
    let found = findings().await;
    assert_eq!(about(&found, "\"s3://one\" is 7 min behind"), 1, "{found:?}");
    assert_eq!((about(&found, "/two"), about(&found, "/three")), (0, 0), "{found:?}");

    for restoring in [true, false] {
        group.proxy_beat(ProxyHeartbeatRequest { restoring, ..proxy(50) }).await;
        assert_eq!(group.proxy_beat(proxy(51)).await.restoring, restoring);
        assert_eq!(about(&findings().await, "a backup is being restored"), usize::from(restoring));
    }
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn health_misses_members_that_are_gone_though_nothing_is_written_and_nobody_leads() {
    let mut group = Group::start(3).await;
    let about_members = |health: &HealthResponse| -> Vec<String> {
        let texts = health.findings.iter().map(|finding| format!("{}: {}", finding.severity, finding.text));
        texts.filter(|text| text.contains("placement member") || text.contains("no leader:")).collect()
    };
    let health_now = group.health().await;
    assert_eq!(about_members(&health_now), [""; 0]);
    let leader = group.leader().await.id();
    let leading: Vec<u64> =
        health_now.members.iter().filter(|member| member.leads).map(|member| member.member_id).collect();
    assert_eq!(leading, [leader]);
    assert!(health_now.members.iter().all(|member| member.votes && !member.lags && member.silent.is_empty()));

    let victim = group.members.keys().copied().find(|id| *id != leader).expect("a follower");
    group.kill(victim).await;
    let found = about_members(&group.health().await);
    let begins = format!("warning: n{victim} is down. Restart it; ");
    let named =
        format!("placement member n{victim} does not respond at n{victim}:1 (no response); reachable members: 2 of 3");
    assert!(found.len() == 1 && found[0].starts_with(&begins) && found[0].contains(&named), "{found:?}");

    group.kill(leader).await;
    let last = group.members.values().next().expect("the third");
    let nobody_leads = async || {
        let answer = health(last).await;
        answer.header.as_ref().is_some_and(|header| !header.refused).then_some(answer)
    };
    let answer = eventually("it says that nobody leads", nobody_leads).await;
    let found = about_members(&answer);
    let named = format!("placement has no leader: 1 of 3 members respond to n{}, 2 are needed", last.id());
    assert!(found.len() == 1 && found[0].starts_with("error: ") && found[0].contains(&named), "{found:?}");
    assert_eq!(answer.members.iter().filter(|member| !member.silent.is_empty()).count(), 2);
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_proxy_that_shuts_down_leaves_the_list_until_it_starts_again() {
    let mut group = Group::start(3).await;
    group.founded().await;
    let is_listed = |answer: ProxyHeartbeatResponse| ids(&answer.members).contains(&60);
    assert!(is_listed(group.proxy_beat(proxy(60)).await));
    assert!(!is_listed(group.proxy_beat(ProxyHeartbeatRequest { has_stopped: true, ..proxy(60) }).await));
    let first = group.leader().await.id();
    group.kill(first).await;
    assert!(!is_listed(group.proxy_beat(proxy(50)).await));
    assert!(is_listed(group.proxy_beat(proxy(60)).await));
}

#[tokio::test(start_paused = true)]
async fn health_names_a_running_delete_and_advises_no_restart() {
    let mut world = super::scheduling::World::start(1, 3, super::scheduling::paused).await;
    world.until_ready().await;
    let mut beats = world.ids.iter().map(|store| world.group.stores.full_beat(*store));
    let mut beat = beats.find(|beat| !beat.leaders.is_empty()).expect("a leader");
    beat.leaders[0].running_delete = Some(RunningDelete { revision: 7, keys_left: Some(900) });
    let held_back_region = beat.leaders[0].region.as_ref().expect("a region").id;
    world.group.beat(beat).await;
    world.group.proxy_beat(ProxyHeartbeatRequest { held_back_region, held_back_ms: 42_000, ..proxy(50) }).await;
    let health = world.group.health().await;
    for (list, kind) in [(&health.notices, "large_delete"), (&health.findings, "watches_delayed")] {
        let found = list.iter().find(|finding| finding.kind == kind).expect(kind);
        assert!(found.text.contains("large delete of revision 7 (up to 900 keys left)"), "{found:?}");
        assert!(found.severity != "error" && !found.text.contains("restart"), "{found:?}");
    }
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn health_advises_no_restart_while_the_events_of_a_delete_are_awaited() {
    let mut world = super::scheduling::World::start(1, 3, super::scheduling::paused).await;
    world.until_ready().await;
    let mut beats = world.ids.iter().map(|store| world.group.stores.full_beat(*store));
    let mut beat = beats.find(|beat| !beat.leaders.is_empty()).expect("a leader");
    beat.leaders[0].running_delete = Some(RunningDelete { revision: 7, keys_left: Some(900) });
    let held_back_region = beat.leaders[0].region.as_ref().expect("a region").id;
    world.group.beat(beat).await;
    tokio::time::sleep(std::time::Duration::from_secs(2)).await;
    world.beat_all().await;
    // The longer wait began before the delete.
    for (held_back_ms, severity, text) in [(6_000, "warning", "delete of revision 7"), (42_000, "error", "restart")] {
        world.group.proxy_beat(ProxyHeartbeatRequest { held_back_region, held_back_ms, ..proxy(50) }).await;
        let health = world.group.health().await;
        assert!(health.notices.iter().all(|notice| notice.kind != "large_delete"), "the delete has ended");
        let found = health.findings.iter().find(|finding| finding.kind == "watches_delayed").expect("a finding");
        assert!(found.severity == severity && found.text.contains(text), "{found:?}");
    }
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn health_gives_notice_of_saturated_proxies_but_not_of_a_burst_or_a_busy_machine() {
    let mut world = super::scheduling::World::start(1, 3, super::scheduling::paused).await;
    world.until_ready().await;
    let busy = StoreFigures { cpu_percent: 770, ..StoreFigures::default() };
    let throttled = StoreFigures { cpu_percent: 400, throttled_percent: 60, ..StoreFigures::default() };
    let late = StoreFigures { cpu_percent: 100, wake_micros: 80_000, ..StoreFigures::default() };
    for (member_id, figures, named, advice) in [
        (50, [busy, busy], "proxy x50 has", ": add proxies"),
        (51, [throttled, busy], "proxies x50, x51 have", ": add proxies"),
        (52, [late, late], "proxies x50, x51 have", ": spread clients over all proxies, or add proxies"),
        (53, [late, busy], "proxies x50, x51 have", ": spread clients over all proxies, or add proxies"),
    ] {
        world.group.report_vitals(member_id, figures).await;
        let health = world.group.health().await;
        let text = &health.notices.iter().find(|notice| notice.kind == "proxies_saturated").expect("a notice").text;
        assert!(text.starts_with(named) && text.ends_with(advice), "{text}");
    }
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn health_names_the_failing_tasks_of_stores_and_members_until_they_succeed() {
    let group = Group::start(1).await;
    let store = group.register(newcomer("disk")).await.store_id;
    let failing = async || {
        let found = group.health().await.findings.into_iter();
        found.filter(|finding| finding.kind == "task_failing").map(|finding| finding.text).collect::<Vec<_>>()
    };
    let monitor = braid_common::task_monitor::TaskMonitor::new("sweep");
    // This thread counts as a simulation, in which nothing is reported.
    std::thread::scope(|scope| _ = scope.spawn(|| monitor.give_up(&"no broom")));
    let task = braid_proto::pb::FailingTask { action: "purge".to_owned(), error: "bad byte".to_owned(), seconds: 40 };
    group.beat(StoreHeartbeatRequest { failing_tasks: vec![task], ..group.stores.full_beat(store) }).await;
    let found = failing().await;
    assert_eq!(found.len(), 2, "{found:?}");
    assert!(found[0].starts_with("disk (s1) has been unable to purge for 40 s (bad byte)"), "{found:?}");
    assert!(found[1].starts_with("placement member") && found[1].contains("(no broom)"), "{found:?}");

    monitor.clear();
    group.beat(group.stores.full_beat(store)).await;
    assert_eq!(failing().await, [""; 0]);
}
