//! Tests both screens as text, and scrolling.

use std::time::Duration;

use braid_control::pb::{DrainProgress, OperatorState, RegionState, StoreState};
use braid_proto::key::user_key;
use braid_proto::pb::{CallSeries, CallSummary, CallsResponse, Peer, Region, RegionReport, Store, StoreStats};

use super::*;
use crate::operator::view::OperatorView;
use crate::recent::calls::CallsReport;
use crate::store::view::StoreStateView;
use crate::top::last_state::tests::somebody;
use crate::top::poll::{OverviewStats, RegionsScreenStats, ScreenStats, TopQueryResult};

const SIZE: (usize, usize) = (80, 24);
/// A cluster may have this many regions.
const REGIONS: usize = 10_000;

fn store(id: u64, state: &str, drain: Option<DrainProgress>) -> StoreStateView {
    StoreStateView::from(StoreState {
        store: Some(Store { id, ..Store::default() }),
        stats: Some(StoreStats { used_bytes: 3 << 30, available_bytes: 40 << 30, ..StoreStats::default() }),
        state: state.to_owned(),
        seconds_since_heartbeat: 75,
        name: format!("n{id}"),
        replicas: 9,
        leaders: 3,
        ops_per_second: 1_200,
        drain,
        ..StoreState::default()
    })
}

fn overview(waits_for: &[&str]) -> ScreenStats {
    let stores = vec![store(1, "up", None), store(2, "up", None), store(3, "down", None)];
    let waits_for = waits_for.iter().map(|why| (*why).to_owned()).collect();
    let total = Some(CallSummary { requests: 900, errors: 2, refused: 0, p50_micros: 500, p99_micros: 20_000 });
    let series = vec![CallSeries { kind: "all".to_owned(), total, ..CallSeries::default() }];
    let calls =
        Ok(Box::new(CallsReport::new(CallsResponse { series, ..CallsResponse::default() }, &Default::default())));
    ScreenStats::Overview(OverviewStats { stores, revision: 1042, operators: 1, waits_for, calls })
}

/// The start of region `at`, from 0 on.
fn start(at: usize) -> Bytes {
    if at == 0 { Bytes::new() } else { user_key(format!("/key/{at:05}").as_bytes()) }
}

/// The response of a cluster with `count` regions to `query`.
fn places(query: &TopQuery, count: usize) -> ScreenStats {
    let TopQuery::Regions { from, limit } = query else { panic!("the second screen is shown") };
    let region = |at: usize| {
        let end = if at + 1 == count { Bytes::new() } else { start(at + 1) };
        let peers = (1..=3).map(|store| Peer::voter(10 * at as u64 + store, store)).collect();
        let region = Some(Region { id: at as u64 + 1, start: start(at), end, peers, ..Region::default() });
        let report =
            RegionReport { region, approximate_bytes: 5 << 20, approximate_keys: 900, ..RegionReport::default() };
        RegionState { report: Some(report), leader_store: 2, operator: None }
    };
    let number = from.len().checked_sub(5).map(|at| String::from_utf8_lossy(&from[at..]).parse::<usize>());
    let first = number.map_or(0, |number| number.expect("a start of ours")).min(count - 1);
    let regions = (first..count).take(*limit as usize).map(region).collect();
    let operator = OperatorState {
        id: 7,
        region_id: 5,
        by: "repair".to_owned(),
        why: "s3 is down".to_owned(),
        steps: vec!["add learner on s4".to_owned()],
        state: "running".to_owned(),
        ..OperatorState::default()
    };
    let drain = DrainProgress { replicas_at_start: 9, replicas_left: 4, ..DrainProgress::default() };
    let stores = vec![store(1, "up", None), store(2, "up", Some(drain)), store(3, "down", None)];
    ScreenStats::Regions(RegionsScreenStats { stores, operators: vec![OperatorView::from(operator)], regions })
}

/// A user who is looking at a cluster.
struct Viewer {
    view: Viewport,
    known: LastState,
    size: (usize, usize),
}

impl Viewer {
    fn at(seen: [TopQueryResult; 2]) -> Self {
        let mut known = LastState::default();
        known.take_all(seen, Instant::now());
        Self { view: Viewport::default(), known, size: SIZE }
    }

    /// Presses `keys`. After each one, the cluster with `regions` regions answers the new request.
    fn press(&mut self, keys: &[KeyPress], regions: usize) {
        for key in keys {
            assert!(!self.view.on_key(*key, &self.known, self.size), "{key:?} ends it");
            if let query @ TopQuery::Regions { .. } = self.view.query(self.size) {
                self.known.take_all(somebody(&[], Ok(places(&query, regions))), Instant::now());
            }
        }
    }

    fn lines(&self) -> Vec<String> {
        let lines = self.view.render(&self.known, Instant::now(), self.size);
        assert!(lines.len() <= self.size.1, "{lines:#?}");
        assert!(lines.iter().all(|line| line.text.chars().count() <= self.size.0), "{lines:#?}");
        lines.into_iter().map(|line| line.text.trim_end().to_owned()).collect()
    }

    fn text(&self) -> String {
        self.lines().join("\n")
    }
}

#[test]
fn a_cluster_that_is_well_says_so_first() {
    let viewer = Viewer::at(somebody(&[], Ok(overview(&[]))));
    assert_eq!(
        viewer.lines(),
        [
            "braid top  [1 Health]  2 Regions    ? help, q quit",
            "Healthy",
            "All stores, regions and members are healthy.",
            "",
            "The last 30 s",
            "CALL  REQUESTS  ERRORS  REFUSED  P50      P99",
            "all   900       2       0        0.50 ms  20 ms",
            "",
            "The cluster",
            "WHAT              NOW",
            "stores up         2 of 3",
            "reads and writes  3600 per second",
            "data, all copies  9.0 GiB",
            "least free        40.0 GiB on n1 (s1)",
            "newest revision   @1042",
            "in progress       1 operator",
            "",
            "Placement members",
            "MEMBER            NAME  ADDRESS        ROLE    STATE",
            "0000000000000001  n1    10.0.0.1:2380  leader  answers",
            "0000000000000002  n2    10.0.0.2:2380  voter   answers",
            "0000000000000003  n3    10.0.0.3:2380  voter   answers",
        ]
    );
}

#[test]
fn the_one_reason_and_the_cure_stand_on_top() {
    let down =
        "n3 (s3) has been silent for 75 s: start it again, or `braid admin store remove s3` if it is lost for good";
    let findings = [("error", down), ("warning", "n2\x1b[2J is much slower than the others")];
    let viewer = Viewer::at(somebody(&findings, Ok(overview(&["repair: s3 may still come back"]))));
    assert_eq!(
        viewer.lines(),
        [
            "braid top  [1 Health]  2 Regions    ? help, q quit",
            "Something is wrong",
            "n3 (s3) has been silent for 75 s: start it again, or `braid admin store remove",
            "s3` if it is lost for good",
            "",
            "And 1 more",
            "warning: n2\\x1b[2J is much slower than the others",
            "",
            "The last 30 s",
            "CALL  REQUESTS  ERRORS  REFUSED  P50      P99",
            "all   900       2       0        0.50 ms  20 ms",
            "",
            "The cluster",
            "WHAT              NOW",
            "stores up         2 of 3",
            "reads and writes  3600 per second",
            "data, all copies  9.0 GiB",
            "least free        40.0 GiB on n1 (s1)",
            "newest revision   @1042",
            "in progress       1 operator",
            "",
            "Waiting to move",
            "repair: s3 may still come back",
            "... more below: j, Down or Space",
        ]
    );
}

#[test]
fn where_everything_is_fits_a_small_terminal() {
    let mut viewer = Viewer::at(somebody(&[], Ok(overview(&[]))));
    viewer.press(&[KeyPress::Letter('2')], 4);
    assert_eq!(
        viewer.lines(),
        [
            "braid top   1 Health  [2 Regions]   ? help, q quit",
            "Stores",
            "STORE  ID  STATE                 LEADERS  REPLICAS  OPS/S  USED     FREE",
            "n1     s1  up                    3        9         1200   3.0 GiB  40.0 GiB",
            "n2     s2  up, draining: 4 left  3        9         1200   3.0 GiB  40.0 GiB",
            "n3     s3  down for 75 s         3        9         1200   3.0 GiB  40.0 GiB",
            "",
            "Moving",
            "OPERATOR  REGION  STATE    TIME  WHAT",
            "o7        r5      running  0 s   repair: s3 is down; step 1 of 1, add learner on",
            "                                 s4",
            "",
            "Regions",
            "REGION  FROM          LEADER  STORES    SIZE      KEYS  OPS/S",
            "r1      (first)       s2      s1 s2 s3  ~5.0 MiB  900   0",
            "r2      \"/key/00001\"  s2      s1 s2 s3  ~5.0 MiB  900   0",
            "r3      \"/key/00002\"  s2      s1 s2 s3  ~5.0 MiB  900   0",
            "r4      \"/key/00003\"  s2      s1 s2 s3  ~5.0 MiB  900   0",
        ]
    );
}

#[test]
fn a_wide_terminal_has_whole_lines() {
    let mut viewer = Viewer::at(somebody(&[], Ok(overview(&[]))));
    viewer.size = (200, 60);
    viewer.press(&[KeyPress::Tab], 30);
    let lines = viewer.lines();
    assert!(
        lines.iter().any(|line| line.ends_with("repair: s3 is down; step 1 of 1, add learner on s4")),
        "{lines:#?}"
    );
    assert!(lines.last().is_some_and(|line| line.starts_with("r30 ")), "{lines:#?}");
    viewer.press(&[KeyPress::Down, KeyPress::PageDown], 30);
    assert_eq!(viewer.lines(), lines, "there is nothing below");
}

#[test]
fn ten_thousand_regions_are_passed_a_screen_at_a_time() {
    let mut viewer = Viewer::at(somebody(&[], Ok(overview(&[]))));
    viewer.press(&[KeyPress::Letter('2')], REGIONS);
    let top = viewer.lines();
    viewer.press(&[KeyPress::PageDown; 120], REGIONS);
    let TopQuery::Regions { from, limit } = viewer.view.query(viewer.size) else {
        panic!("the second screen is shown")
    };
    assert!(from > start(2_000) && limit == 120, "{from:?} {limit}");
    let below = viewer.lines();
    assert!(below[1] == "Regions" && below[2].starts_with("REGION") && below[3].starts_with("r2"), "{below:#?}");

    viewer.press(&[KeyPress::Down, KeyPress::Up], REGIONS);
    assert_eq!(viewer.lines(), below);
    viewer.press(&[KeyPress::PageUp; 130], REGIONS);
    assert_eq!(viewer.lines(), top);

    viewer.press(&[KeyPress::PageDown; 600], REGIONS);
    let last = viewer.lines();
    assert!(last.last().is_some_and(|line| line.starts_with("r10000 ")), "{last:#?}");
    viewer.press(&[KeyPress::Home], REGIONS);
    assert_eq!(viewer.lines(), top);
}

#[test]
fn paging_passes_no_region_without_showing_it() {
    // In the narrow terminal each region takes several lines.
    for size in [SIZE, (44, 24), (80, 8)] {
        let mut viewer = Viewer::at(somebody(&[], Ok(overview(&[]))));
        viewer.size = size;
        viewer.press(&[KeyPress::Letter('2')], 60);
        for key in [KeyPress::PageDown, KeyPress::PageUp] {
            let mut missing: Vec<String> = (1..=60).map(|id| format!("r{id} ")).collect();
            for _ in 0..70 {
                let picture = viewer.view.render(&viewer.known, Instant::now(), size);
                missing.retain(|id| !picture.iter().any(|line| line.text.starts_with(id)));
                viewer.press(&[key], 60);
            }
            assert!(missing.is_empty(), "{key:?} at {size:?} never shows {missing:?}");
        }
    }
}

#[test]
fn regions_that_merge_meanwhile_do_not_lose_the_place() {
    let mut viewer = Viewer::at(somebody(&[], Ok(overview(&[]))));
    viewer.press(&[KeyPress::Letter('2')], REGIONS);
    viewer.press(&[KeyPress::PageDown; 3], REGIONS);
    // First a single region is left, then none is known.
    viewer.press(&[KeyPress::Down], 1);
    assert_eq!(viewer.lines().last().map(|line| &line[..3]), Some("r1 "), "{:#?}", viewer.lines());
    viewer.press(&[KeyPress::PageUp; 9], 1);
    assert!(viewer.text().contains("Stores\n"), "{}", viewer.text());
}

#[test]
fn silence_is_told_with_its_reason_and_the_age_of_what_is_shown() {
    let mut viewer = Viewer::at(somebody(&[], Ok(overview(&[]))));
    viewer
        .known
        .update(TopQueryResult::Unanswered("http://127.0.0.1:2379: Connection refused".to_owned()), Instant::now());
    let later = Instant::now() + Duration::from_secs(35);
    let text = |viewer: &Viewer| {
        let lines = viewer.view.render(&viewer.known, later, SIZE);
        lines.iter().skip(1).take(3).map(|line| line.text.clone()).collect::<Vec<_>>()
    };
    assert_eq!(
        text(&viewer),
        [
            "These figures are from 35 s ago: no endpoint responds",
            "No endpoint responds",
            "http://127.0.0.1:2379: Connection refused"
        ]
    );
    viewer.view.on_key(KeyPress::Tab, &viewer.known, SIZE);
    assert_eq!(text(&viewer), ["There are no figures yet: no endpoint responds"]);
}

#[test]
fn keys_end_it_or_help() {
    let mut viewer = Viewer::at(somebody(&[], Ok(overview(&[]))));
    let screen = viewer.lines();
    viewer.press(&[KeyPress::Letter('?')], 1);
    assert!(viewer.text().contains("q, Esc"), "{}", viewer.text());
    viewer.press(&[KeyPress::Escape], 1);
    assert_eq!(viewer.lines(), screen, "that leaves the help only");
    for key in [KeyPress::Escape, KeyPress::Letter('q'), KeyPress::Interrupt] {
        assert!(viewer.view.on_key(key, &viewer.known, SIZE), "{key:?}");
    }
}

#[test]
fn one_picture_has_both_screens() {
    let mut known = LastState::default();
    let now = Instant::now();
    known.take_all(somebody(&[], Ok(overview(&[]))), now);
    let query = TopQuery::Regions { from: Bytes::new(), limit: REGIONS_ONCE };
    known.take_all(somebody(&[], Ok(places(&query, REGIONS))), now);
    let text = both(&known, now, usize::MAX);
    let titles = ["Healthy\n", "\nStores\n", "\nRegions\n", "\nr20 ", "`braid admin region list` shows all regions.\n"];
    let at: Vec<Option<usize>> = titles.iter().map(|title| text.find(title)).collect();
    assert!(at.is_sorted() && at[0] == Some(0), "{at:?}\n{text}");

    known.take_all(somebody(&[("error", "placement has no leader")], Err("no leader".to_owned())), now);
    let text = both(&known, now, usize::MAX);
    assert!(text.ends_with("\nThese figures are from 0 s ago: no leader\n"), "{text}");

    known.take_all(somebody(&[], Err("n2\x1b[2J leads".to_owned())), now);
    let text = both(&known, now, usize::MAX);
    assert!(text.ends_with(": n2\\x1b[2J leads\n"), "{text:?}");
}
