//! The Prefixes screen agrees with `braid admin usage`, or shows no size.

use std::path::Path;

use super::browser::Browser;
use super::{noise, put_all, visit};
use crate::harness::{TestCluster, cases};

#[test]
fn prefixes_have_exact_sizes_or_none() {
    let cluster = TestCluster::dev(&[]);
    let browser = Browser::start(Path::new(&cluster.path("")));
    cases!(
        sizes_agree_with_the_command(&browser, &cluster),
        quotas_are_refreshed(&browser, &cluster),
        the_largest_of_many_prefixes_comes_first(&browser, &cluster),
        much_data_is_read_only_on_request(&browser, &cluster),
        measured_sizes_outlast_paging_sorting_and_searching(&browser, &cluster),
    );
}

fn sizes_agree_with_the_command(browser: &Browser, cluster: &TestCluster) {
    // The first keys of each prefix are unlike the others.
    put_all(cluster, (0..30).map(|number| (format!("/shop/config/{number}"), "on")));
    put_all(cluster, (0..60).map(|number| (format!("/shop/images/{number}"), [b'i'; 100_000])));
    put_all(cluster, [("/mail/ca-bundle", vec![b'c'; 200_000])]);
    put_all(cluster, (0..1_000).map(|number| (format!("/mail/queue/{number}"), "q")));
    visit(browser, cluster, "growth");
    browser.shows("//tbody[tr[1][td='/shop/'][td='90'][td='5.7 MiB']][tr[2][td='/mail/'][td='1,001'][td='211 KiB']]");
    let usage = cluster.admin(&["usage", "--bytes"]);
    let live_kib = |row: usize| usage["prefixes"][row]["live_bytes"].as_u64().expect("a size").div_ceil(1_024);
    assert_eq!((live_kib(0), live_kib(1)), (5_861, 211), "{usage}");
    browser.click("//td/a[.='/mail/']");
    browser.shows("//tbody[tr[1][td='Keys directly here'][td='195 KiB']][tr[2][td='/mail/queue/'][td='1,000']]");
}

fn quotas_are_refreshed(browser: &Browser, cluster: &TestCluster) {
    cluster.admin(&["quota", "set", "/shop/", "--bytes", "100MiB"]);
    visit(browser, cluster, "growth");
    browser.shows("//section[h2='Quotas']//tr[td='/shop/'][td='100 MiB']");
    cluster.admin(&["quota", "set", "/shop/", "--bytes", "0"]);
    browser.shows("//section[h2='Quotas']//tr[td='/shop/']/td/span[.='blocked']");
    browser.shows("//span[@id='age'][starts-with(., 'Updated')]");
    browser.check_layout("prefixes");
    visit(browser, cluster, "growth/%2Fshop%2Fimages%2F");
    browser.reads("Puts are rejected here, because /shop/ has reached its quota.");
    browser.check_layout("prefix-blocked");
}

fn the_largest_of_many_prefixes_comes_first(browser: &Browser, cluster: &TestCluster) {
    let size = |number| if number == 115 { 50_000 } else { 1 };
    put_all(cluster, (0..120).map(|number| (format!("/tenants/t{number:03}/key"), vec![b't'; size(number)])));
    visit(browser, cluster, "growth/%2Ftenants%2F");
    browser.shows("//tbody/tr[1][td='/tenants/t115/']");
    for page in ["51 to 100 of 120", "101 to 120 of 120"] {
        browser.click("//a[.='Next']");
        browser.reads(page);
    }
}

fn much_data_is_read_only_on_request(browser: &Browser, cluster: &TestCluster) {
    let value = noise(1, 500_000);
    put_all(cluster, (0..48).map(|number| (format!("/large/videos/{number}"), &value)));
    put_all(cluster, [("/large/a/small", "v")]);
    visit(browser, cluster, "growth/%2Flarge%2F");
    browser.reads("Sizes are not shown");
    browser.shows("//tbody[count(tr[td[3]='–'])=2]");
    browser.button("Measure sizes");
    browser.shows("//tbody/tr[1][td='/large/videos/'][td='22.9 MiB']");
}

fn measured_sizes_outlast_paging_sorting_and_searching(browser: &Browser, cluster: &TestCluster) {
    // The more keys a prefix has, the smaller it is.
    let keys = |prefix: usize| (0..110 - prefix).map(move |key| (format!("/many/p{prefix:02}/{key:03}"), key, prefix));
    let size = |key, prefix| if key == 0 { 1_000 * prefix } else { 0 };
    put_all(cluster, (0..85).flat_map(keys).map(|(name, key, prefix)| (name, vec![b'v'; size(key, prefix)])));
    visit(browser, cluster, "growth/%2Fmany%2F");
    browser.button("Measure sizes");
    browser.shows("//tbody/tr[1][td='/many/p84/']");
    browser.click("//a[.='Next']");
    browser.shows("//tbody[count(tr)=35][tr[1]/td='/many/p34/'][tr[35]/td='/many/p00/'][not(tr/td='–')]");
    browser.click("//th/a[.='Keys']");
    browser.shows("//tbody[count(tr)=50][tr[1]/td='/many/p00/'][not(tr/td='–')]");
    browser.types("//input[@name='search']", "p7");
    browser.button("Show");
    browser.shows("//tbody[count(tr)=10][tr[1]/td='/many/p70/'][not(tr/td='–')]");
}
