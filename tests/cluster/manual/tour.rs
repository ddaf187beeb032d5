//! The scripts that `make run` shows, run as they are. Every command of `braid admin region` in `docs/tour.md` is one of theirs.

use std::path;
use std::process::Command;

use tempfile::tempdir;

use crate::api::etcdctl::program;
use crate::harness::clients::output;
use crate::harness::{acquire_permit, free_url};

#[test]
fn the_tour_works_twice_on_the_same_folder() {
    let _turn = acquire_permit();
    let dir = tempdir().unwrap();
    for round in 1..=2 {
        let mut tour = Command::new(path::absolute("docs/operations/tour.sh").expect("a path"));
        tour.arg(env!("CARGO_BIN_EXE_braid")).arg(dir.path().join("data"));
        tour.env("BRAID_LISTEN_CLIENT_URLS", free_url()).env("BRAID_TOUR", "once").env("ETCDCTL", program());
        let output = output(&mut tour, b"");
        let said = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success(), "round {round}: {said}\n{}", String::from_utf8_lossy(&output.stderr));
        let page = include_str!("../../../docs/tour.md");
        for command in page.lines().filter(|line| line.starts_with("$ braid admin region")) {
            assert!(round > 1 || said.contains(&format!("{command}\n")), "the tour lacks {command:?}:\n{said}");
        }
        assert_eq!(String::from_utf8_lossy(&output.stderr), "", "round {round}: the log has its own file");
        assert!(
            ["unknown", "about 0 ", " 1 B "].iter().all(|stale| !said.contains(stale)),
            "round {round} has figures from before its puts:\n{said}"
        );
        for expect in
            ["with about 6 keys", "\nSUCCESS\n", "/registry/pods/default/e\n", "REGION  LEADER\nr4      s", "# Done"]
        {
            assert!(said.contains(expect), "round {round} lacks {expect:?}:\n{said}");
        }
    }
}

#[test]
fn the_demo_of_growth_moves_regions_under_a_client() {
    let _turn = acquire_permit();
    let mut demo = Command::new(path::absolute("docs/operations/grow.sh").expect("a path"));
    demo.arg(env!("CARGO_BIN_EXE_braid")).args((0..5).map(|_| free_url())).env("ETCDCTL", program());
    let output = output(&mut demo, b"");
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{said}\n{}", String::from_utf8_lossy(&output.stderr));
    assert!(said.contains("None failed, and all are there"), "{said}");
}
