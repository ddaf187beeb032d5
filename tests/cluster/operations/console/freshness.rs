//! The console never shows old data as current.

use std::path::Path;
use std::time::{Duration, Instant};

use tokio::runtime::Runtime;

use super::browser::Browser;
use super::{put_all, visit};
use crate::harness::delays::SlowLink;
use crate::harness::{TestCluster, cases, wait_for};

/// The manual's promise.
const NOTICED_WITHIN: Duration = Duration::from_secs(10);

/// Waits until all data of the screen has been read again.
pub fn wait_for_refresh(browser: &Browser) {
    let read_at = || browser.run("return document.querySelector('#age span')?.title").as_str().map(str::to_owned);
    let before = wait_for("the age of the screen", read_at);
    wait_for("a refresh", || read_at().filter(|now| *now != before));
}

fn must_notice_silence(browser: &Browser, since: Instant) {
    browser.shows("//div[@id='stale'][contains(b, 'is not responding')][contains(., 'shows the state at')]");
    assert!(since.elapsed() < NOTICED_WITHIN, "it took {:?}", since.elapsed());
    browser.shows("//main[@class='stale']");
}

#[test]
fn old_data_is_never_shown_as_current() {
    let mut cluster = TestCluster::dev(&[]);
    put_all(&cluster, [("watched", "first")]);
    let browser = Browser::start(Path::new(&cluster.path("")));
    cases!(
        a_refresh_keeps_the_focus_and_the_selection(&browser, &cluster),
        a_dropped_connection_is_noticed_and_replaced(&browser, &cluster),
        a_server_that_hangs_is_noticed(&browser, &mut cluster),
        events_that_a_restart_has_lost_are_unknown(&browser, &mut cluster),
    );
}

fn a_refresh_keeps_the_focus_and_the_selection(browser: &Browser, cluster: &TestCluster) {
    visit(browser, cluster, "keys");
    browser.types("//input[@name='prefix']", "half typed");
    put_all(cluster, [("added", "")]);
    browser.shows("//td/a[.='added']");
    assert_eq!(browser.run("return document.activeElement.value"), "half typed");

    browser.click("//td/a[.='watched']");
    browser.reads("first");
    browser.run("getSelection().selectAllChildren(document.querySelector('pre'))");
    wait_for_refresh(browser);
    assert_eq!(browser.run("return String(getSelection())"), "first");

    // A cancelled dialog returns the focus to its button.
    browser.button("Delete");
    browser.button("Cancel");
    put_all(cluster, [("watched", "second")]);
    browser.reads("second");
    assert_eq!(browser.run("return document.activeElement.textContent"), "Delete");
}

fn a_dropped_connection_is_noticed_and_replaced(browser: &Browser, cluster: &TestCluster) {
    let runtime = Runtime::new().expect("threads");
    let _entered = runtime.enter();
    let link = SlowLink::to(&cluster.endpoints[0]);
    browser.open(&format!("{}/console/#/keys/=watched", link.url));
    browser.reads("second");
    // A connection that carries a request meanwhile stays open and silent, also after the delay has ended.
    link.set_delay(Duration::from_secs(3_600));
    must_notice_silence(browser, Instant::now());
    put_all(cluster, [("watched", "third")]);
    link.set_delay(Duration::ZERO);
    browser.shows("//main[not(contains(@class, 'stale'))]//pre[.='third']");
    browser.must_lack("not responding");
}

fn a_server_that_hangs_is_noticed(browser: &Browser, cluster: &mut TestCluster) {
    visit(browser, cluster, "");
    browser.reads("Placement members");
    browser.reads("stores up");
    cluster.process("dev").pause().expect("it runs");
    must_notice_silence(browser, Instant::now());
    browser.check_layout("not-responding");
    browser.tab("Stores");
    browser.must_lack("Placement members");
    cluster.process("dev").resume().expect("it is paused");
    browser.shows("//main[not(contains(@class, 'stale'))]//td/span[.='up']");
}

fn events_that_a_restart_has_lost_are_unknown(browser: &Browser, cluster: &mut TestCluster) {
    visit(browser, cluster, "events");
    browser.reads("has joined");
    cluster.process("dev").kill().expect("it can be killed");
    browser.reads("is not responding");
    cluster.process("dev").restart().expect("it starts");
    browser.reads("has started");
    browser.must_lack("has joined");
    let oldest = browser.run("return document.querySelector('tbody tr:last-child td').textContent");
    browser.reads(&format!("Events before {} are unknown", oldest.as_str().expect("a time")));
}
