//! The Backups screen says what was last saved, whether the last run failed, and when the next is due.

use std::path::Path;
use std::process::Command;

use braid_control::backup_status::SCHEDULED_SUFFIX;
use braid_control::pb::FollowedRequest;
use braid_control::pb::archival_client::ArchivalClient;
use braid_proto::pb::FollowingBackup;
use tokio::runtime::Runtime;

use super::browser::Browser;
use super::freshness::wait_for_refresh;
use super::{put_all, visit};
use crate::backups::point_in_time::{bucket_at, command, command_outcome, says};
use crate::harness::clients::RunningProgram;
use crate::harness::mock_s3::MockBucket;
use crate::harness::{TestCluster, cases};

fn backup(cluster: &TestCluster, args: &[&str]) -> Command {
    command(&[&["backup", "--endpoints", &cluster.endpoints[0]], args].concat())
}

/// The path of a destination's row.
fn row(name: &str) -> String {
    format!("//section[h2='Destinations']//tr[td[1]='{name}']")
}

fn health(cluster: &TestCluster) -> String {
    String::from_utf8_lossy(&cluster.admin_output(&["health"]).stdout).into_owned()
}

/// Reports what a job with `--next-within 2h` would have reported three hours ago.
fn make_late(cluster: &TestCluster, name: &str) {
    let place = format!("{name}{SCHEDULED_SUFFIX}");
    let backup = FollowingBackup { place, behind_ms: 10_800_000, next_ms: 7_200_000, ..FollowingBackup::default() };
    Runtime::new().expect("a runtime").block_on(async {
        let mut client = ArchivalClient::connect(cluster.endpoints[0].clone()).await.expect("a connection");
        client.followed(FollowedRequest { backup: Some(backup) }).await.expect("it is taken");
    });
}

#[test]
fn a_destinations_row_follows_its_runs() {
    let cluster = TestCluster::dev(&[]);
    let top = Path::new(&cluster.path("")).canonicalize().expect("it exists").display().to_string();
    let browser = Browser::start(Path::new(&top));
    visit(&browser, &cluster, "backups");
    cases!(
        the_schedule_is_a_deadline(&browser, &cluster, &top),
        a_relative_path_is_the_same_destination(&browser, &cluster, &top),
        a_backup_without_a_schedule_ends_the_warning(&browser, &cluster, &top),
        a_failed_run_is_shown_until_one_succeeds(&browser, &cluster, &top),
        a_forgotten_destination_has_not_caught_up(&browser, &cluster, &top),
    );
}

fn the_schedule_is_a_deadline(browser: &Browser, cluster: &TestCluster, top: &str) {
    let dest = format!("{top}/bk");
    says(&mut backup(cluster, &["create", &dest, "--next-within", "2h"]));
    let due = "td[4]='within 120 min' or td[4]='within 119 min'";
    browser.shows(&format!("{}[td='create, due within 2 h'][{due}][td/span='on time']", row(&dest)));
    browser.must_lack("every 2 h");
}

fn a_relative_path_is_the_same_destination(browser: &Browser, cluster: &TestCluster, top: &str) {
    for (written, hours) in [("./bk", 3), ("dev/../bk/", 4)] {
        says(backup(cluster, &["create", written, "--next-within", &format!("{hours}h")]).current_dir(top));
        let only = "[count(../tr)=1]";
        browser.shows(&format!("{}[td='create, due within {hours} h']{only}", row(&format!("{top}/bk"))));
    }
}

fn a_backup_without_a_schedule_ends_the_warning(browser: &Browser, cluster: &TestCluster, top: &str) {
    let dest = format!("{top}/bk");
    make_late(cluster, &dest);
    browser.shows(&format!("{}[td='3 h ago'][td='overdue'][td/span='late']", row(&dest)));
    assert!(health(cluster).contains(" behind"));
    put_all(cluster, [("later", "")]);
    let made = says(&mut backup(cluster, &["create", &dest]));
    browser.shows(&format!("{}[contains(td[3], ' s ago')][td/span='on time']", row(&dest)));
    assert!(!health(cluster).contains(" behind"));
    let (_, revision) = made.split_once("changes since the last backup, up to revision ").expect("an increment");
    let (revision, _) = revision.split_once(':').expect("a revision");
    browser.reads(&format!("the backup to {dest} is complete, up to revision {revision}"));
}

fn a_failed_run_is_shown_until_one_succeeds(browser: &Browser, cluster: &TestCluster, top: &str) {
    let fails = |args: &[&str]| assert!(!command_outcome(&mut backup(cluster, args)).0, "{args:?} works");
    let (dest, aside, never) = (format!("{top}/bk"), format!("{top}/aside"), format!("{top}/file/sub"));
    std::fs::write(format!("{top}/file"), "").expect("there is room");
    fails(&["create", &never, "--next-within", "1h"]);
    browser.shows(&format!("{}[td='nothing yet'][td/span='last run failed'][not(td/span='on time')]", row(&never)));
    fails(&["follow", &never]);
    browser.shows(&format!("{}[td='follow, continuous'][td/span='last run failed']", row(&never)));

    std::fs::rename(&dest, &aside).expect("it can be moved");
    std::fs::write(&dest, "").expect("there is room");
    fails(&["create", &dest, "--next-within", "2h"]);
    browser.shows(&format!("{}[contains(td[3], ' ago')][td/span='last run failed']", row(&dest)));
    let finding = format!("the last backup in \"{dest}{SCHEDULED_SUFFIX}\" has failed: \"cannot use {dest}");
    browser.reads(&finding);
    assert!(health(cluster).contains(&finding));
    browser.check_layout("backups-failed");
    std::fs::remove_file(&dest).and_then(|()| std::fs::rename(&aside, &dest)).expect("it can be moved");
    says(&mut backup(cluster, &["create", &dest, "--next-within", "2h"]));
    browser.shows(&format!("{}[td/span='on time']", row(&dest)));
    browser.must_lack(&finding);
}

fn a_forgotten_destination_has_not_caught_up(browser: &Browser, cluster: &TestCluster, top: &str) {
    let dest = format!("{top}/gone");
    make_late(cluster, &dest);
    browser.reads(&format!("{dest}{SCHEDULED_SUFFIX} is late"));
    says(backup(cluster, &["forget", "gone"]).current_dir(top));
    browser.reads(&format!("backups to {dest} are no longer expected"));
    wait_for_refresh(browser);
    browser.must_lack(&format!("{dest}{SCHEDULED_SUFFIX} is no longer late"));
    assert_eq!(browser.find(&row(&dest)), None);
}

#[test]
fn a_bucket_and_its_standby_are_shown() {
    let (runtime, dest) = (Runtime::new().expect("a runtime"), "s3://backups/of/braid");
    let env = bucket_at(runtime.block_on(MockBucket::default().serve()));
    let (primary, standby) = (TestCluster::dev(&[]), TestCluster::dev(&[]));
    let browser = Browser::start(Path::new(&primary.path("")));
    put_all(&primary, [("first", "")]);
    let _backup = RunningProgram::start(backup(&primary, &["follow", &format!("{dest}/")]).envs(env.clone()));
    visit(&browser, &primary, "backups");
    browser.shows(&format!("{}[td='follow, continuous'][td/span='on time'][contains(., 'from revision')]", row(dest)));
    browser.check_layout("backups-bucket");

    let restore = ["restore", dest, "--follow", "--endpoints", &standby.endpoints[0]];
    let _restore = RunningProgram::start(command(&restore).envs(env));
    put_all(&primary, [("second", "")]);
    let status = primary.admin(&["status"]);
    let (revision, source) = (&status["revision"], status["cluster_id"].as_str().expect("an id"));
    visit(&browser, &standby, "backups");
    browser.shows(&format!(
        "//section[h2='Standby']/div[div[span='revision'][b='{revision}']][div[span='lag'][contains(b, ' s')]]\
         [div[span='source cluster'][contains(b, '{source}')]]"
    ));
    browser.check_layout("backups-standby");
    browser.tab("Health");
    browser.shows("//section[starts-with(@class, 'verdict')][contains(p, 'until `braid restore` promotes it')]");
}
