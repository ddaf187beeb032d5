//! Orders from the console: it shows placement's verdict before, and the outcome afterwards.

use std::path::Path;

use serde_json::Value;

use super::browser::Browser;
use super::{MOCK, noise, put_all, visit};
use crate::faults::kill::wait_fully_replicated;
use crate::harness::{TestCluster, WAIT_TIMEOUT, cases, free_url, texts, wait_for};

const CONSENT: &str = "//dialog//input[@type='checkbox']";

fn open_store(browser: &Browser, cluster: &TestCluster, name: &str) {
    visit(browser, cluster, &format!("stores?id={}", cluster.store_id(name)));
}

/// Finds the region of a key, and chooses an action for it. Returns the region's name.
pub fn choose(browser: &Browser, cluster: &TestCluster, key: &str, action: &str) -> String {
    visit(browser, cluster, "regions");
    browser.types("//input[@name='key']", key);
    browser.button("Show");
    browser.click(&format!("//tr[td/mark='has the key']//option[.='{action}']"));
    let name = browser.run("return document.querySelector('td mark').parentNode.firstChild.textContent");
    name.as_str().expect("a region's name").to_owned()
}

fn drain_of(cluster: &TestCluster, name: &str) -> Value {
    cluster.admin(&["store", "show", name])["store"]["drain"].take()
}

#[test]
fn region_orders_apply_to_the_region_that_they_name() {
    let cluster = TestCluster::dev(&[]);
    wait_fully_replicated(&cluster, 1);
    let browser = Browser::start(Path::new(&cluster.path("")));
    cases!(
        a_stale_split_dialog_splits_no_other_region(&browser, &cluster),
        a_search_marks_the_region_and_shows_its_neighbours(&browser, &cluster),
        a_double_click_pauses_a_scheduler_and_health_says_how_to_resume_it(&browser, &cluster),
    );
}

fn a_stale_split_dialog_splits_no_other_region(browser: &Browser, cluster: &TestCluster) {
    let region = choose(browser, cluster, "a", "Split");
    cluster.admin(&["region", "split", "--key", &"m".repeat(200)]);
    browser.types("//dialog//input", "x");
    browser.button("Split");
    browser.reads(&format!("that key is not in {region}"));
    wait_fully_replicated(cluster, 2);
    browser.types("//dialog//input", "c");
    browser.button("Split");
    browser.reads(&format!("Split {region}: its keys from c on"));
    wait_fully_replicated(cluster, 3);

    choose(browser, cluster, "x", "Split");
    browser.check_layout("split");
    choose(browser, cluster, "x", "Move");
    browser.reads("No store can take a replica");
    assert_eq!(browser.find("//dialog//button[.='Move']"), None);
}

fn a_search_marks_the_region_and_shows_its_neighbours(browser: &Browser, cluster: &TestCluster) {
    visit(browser, cluster, "regions?key=c&sort=Keys");
    browser.shows("//tbody[count(tr[td/mark])=1]/tr[td/mark][td[2]='c'][starts-with(td[3], 'mmm')]");
    browser.click("//tr[td[3]='c']//option[.='Merge']");
    browser.shows("//dialog");
    let title = browser.run("return document.querySelector('dialog h1').textContent");
    let (source, target) = title.as_str().and_then(|title| title[6..].split_once(" into ")).expect("two regions");
    browser.button("Merge");
    browser.reads("Merging r");
    browser.tab("Events");
    browser.reads(&format!("{source} was merged into {target}"));
    visit(browser, cluster, &format!("regions?id={}", &source[1..]));
    browser.reads(&format!("Placement knows no region {source}. A region ends when it is merged"));
}

fn a_double_click_pauses_a_scheduler_and_health_says_how_to_resume_it(browser: &Browser, cluster: &TestCluster) {
    visit(browser, cluster, "regions");
    browser.click("//tr[td='hot']//button[.='Pause']");
    browser.shows("//tr[td='hot']//button[.='Resume']");
    // The second click arrives after the button has changed.
    let orders = browser.run(
        "const [original, paths] = [fetch, []];
         window.fetch = (path, options) => (paths.push(path), original(path, options));
         const button = document.querySelector('tr[data-key=hot] button');
         button.dispatchEvent(new MouseEvent('click', { bubbles: true, detail: 2 }));
         return paths.length;",
    );
    assert_eq!(orders, 0);
    browser.tab("Health");
    browser.reads("`braid admin scheduler resume hot` resumes them");
    cluster.admin(&["scheduler", "resume", "hot"]);
}

#[test]
fn dev_starts_again_after_a_store_was_drained_and_removed() {
    let mut cluster = TestCluster::dev(&["--stores", "4", "--split-keys", "b,c,d"]);
    wait_fully_replicated(&cluster, 4);
    let browser = Browser::start(Path::new(&cluster.path("")));
    visit(&browser, &cluster, "stores");
    browser.click("//tbody/tr[4]/td/a");
    browser.button("Drain");
    browser.shows("//dialog//button[.='Drain'][not(@disabled)]");
    assert_eq!(browser.find(CONSENT), None);
    browser.button("Drain");
    browser.reads("The drain has finished.");
    browser.shows("//h1/span[.='drained']");
    browser.button("Remove");
    browser.shows("//dialog//button[.='Remove permanently'][not(@disabled)]");
    browser.run("document.querySelector('dialog input')?.click()");
    browser.button("Remove permanently");
    browser.shows("//h1/span[.='removed']");

    let dev = cluster.process("dev");
    dev.stop(WAIT_TIMEOUT).expect("it stops");
    dev.restart().expect("it starts");
    cluster.wait_healthy();
    visit(&browser, &cluster, "");
    browser.reads("All stores, regions and members are healthy.");
}

#[test]
fn orders_that_cannot_work_show_placements_verdict() {
    let mut cluster = TestCluster::split(1, 3, 1, &["--initial-split-keys", "m,y"], &[]);
    wait_fully_replicated(&cluster, 3);
    cluster.admin(&["scheduler", "pause", "balance-replicas", "hot"]);
    let browser = Browser::start(Path::new(&cluster.path("")));
    cases!(
        a_dead_store_is_noticed_and_its_removal_promises_no_rebuild(&browser, &mut cluster),
        a_drain_that_does_not_fit_needs_consent(&browser, &mut cluster),
        a_failed_move_is_reported(&browser, &mut cluster),
        a_drain_without_enough_stores_says_what_it_waits_for(&browser, &cluster),
        a_region_without_quorum_is_neither_moved_nor_split(&browser, &mut cluster),
    );
}

fn a_dead_store_is_noticed_and_its_removal_promises_no_rebuild(browser: &Browser, cluster: &mut TestCluster) {
    open_store(browser, cluster, "store-3");
    browser.button("Drain");
    browser.button("Cancel");
    cluster.process("store-3").kill().expect("it can be killed");
    browser.shows("//h1/span[@class='tag error']");
    assert_eq!(browser.run("return document.activeElement.textContent"), "Drain");

    browser.button("Remove");
    browser.reads("cannot be rebuilt until a store is added");
    browser.check_layout("remove");
    browser.button("Cancel");
    cluster.process("store-3").restart().expect("it starts");
    browser.shows("//h1/span[.='up']");
}

fn a_drain_that_does_not_fit_needs_consent(browser: &Browser, cluster: &mut TestCluster) {
    put_all(cluster, (0..50).map(|number| (format!("z{number}"), noise(number, 500_000))));
    put_all(cluster, (0..4).map(|number| (format!("a{number}"), noise(number, 500_000))));
    let mut args = texts(&["store", "--name", "small", "--placement-endpoints", &cluster.metrics_of("placement-1")]);
    args.extend(texts(&["--listen-peer-urls", &free_url(), "--data-dir", &cluster.path("small")]));
    args.extend(texts(&["--quota-backend-bytes", "20MiB"]));
    cluster.spawn("small", args);
    cluster.wait_stores(4);
    // Regions report their sizes a moment after the writes.
    wait_for("the verdict on the space", || {
        open_store(browser, cluster, "store-1");
        browser.button("Drain");
        browser.shows("//dialog//button[.='Drain'][not(@disabled)]");
        browser.text().contains("lack the space").then_some(())
    });
    browser.check_layout("drain");
    assert_eq!(browser.run("return document.querySelector('dialog form').checkValidity()"), false);
    browser.button("Drain");
    browser.button("Cancel");
    assert_eq!(drain_of(cluster, "store-1"), Value::Null);
}

fn a_failed_move_is_reported(browser: &Browser, cluster: &mut TestCluster) {
    cluster.admin(&["scheduler", "set", "move-bytes-per-second=20KiB", "snapshot-seconds-max=8"]);
    let region = choose(browser, cluster, "a", "Move");
    browser.button("Move");
    browser.reads("Running operators: 1");
    cluster.process("small").kill().expect("it can be killed");
    browser.shows(&format!(
        "//section[starts-with(h2, 'Operators that failed')]//tr[td='{region}'][contains(., 'has failed')]"
    ));
    browser.check_layout("failed-move");
    browser.tab("Events");
    browser.shows(&format!("//tr[td='operator failed'][td='{region}']"));
}

fn a_drain_without_enough_stores_says_what_it_waits_for(browser: &Browser, cluster: &TestCluster) {
    open_store(browser, cluster, "small");
    browser.shows("//h1/span[@class='tag error']");
    open_store(browser, cluster, "store-1");
    // The first verdict is from a time without risks, as in a dialog that has been open for long.
    browser.run(&format!("const real = fetch; {MOCK} mock('DryRun', () => (window.fetch = real, {{}}));"));
    browser.button("Drain");
    browser.shows("//dialog");
    browser.button("Drain");
    browser.reads("The cluster has changed since this was checked.");
    assert_eq!(drain_of(cluster, "store-1"), Value::Null);
    browser.reads("Only 2 other stores respond");
    browser.click(CONSENT);
    browser.button("Drain");
    browser.reads("The drain is waiting: ");
    browser.button("Stop draining");
    browser.shows("//dialog");
    browser.button("Stop draining");
    browser.reads("Stopped draining");
}

fn a_region_without_quorum_is_neither_moved_nor_split(browser: &Browser, cluster: &mut TestCluster) {
    // A region with an operator has no menu, and without a quorum the operator would not end.
    cluster.admin(&["scheduler", "pause", "all"]);
    wait_for("all operators to end", || {
        cluster.admin(&["operator", "list"])["operators"].as_array()?.is_empty().then_some(())
    });
    for name in ["store-2", "store-3"] {
        cluster.process(name).kill().expect("it can be killed");
    }
    cluster.process("small").restart().expect("it starts");
    visit(browser, cluster, "stores");
    browser.shows(
        "//tbody[count(tr[td/span[@class='tag error']][td[3]='0'])=2][tr[starts-with(td, 'small')][td/span='up']]",
    );
    choose(browser, cluster, "n", "Move");
    browser.reads("has no quorum");
    browser.shows("//dialog//button[.='Move'][@disabled]");
    choose(browser, cluster, "z", "Split");
    browser.button("Split");
    browser.reads("has no leader");
}
