//! One server on a real disk that other files fill. Mounting it needs root or `unshare --map-root-user --mount`; without that, these
//! tests only say so.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;

use braid_loadtest::disk::{Disk, Medium};
use braid_loadtest::process::Process;
use braid_scripts::dice::Dice;

use crate::etcdctl::Etcdctl;
use crate::harness::{free_url, must_run, spec, texts, turn, wait_for};

/// Runs `test` with a server that has so many keys under `k/`, each with a megabyte that does not compress.
fn with_server(keys: usize, test: impl FnOnce(&Disk, &Path, &mut Process, &Etcdctl)) {
    let _turn = turn();
    let dir = tempfile::tempdir().expect("a temporary folder");
    if let Some(why) = Disk::lacks(dir.path(), Medium::Memory) {
        return eprintln!("not tested: {why}");
    }
    let disk = Disk::mount(&dir.path().join("disk"), Medium::Memory).expect("mounted");
    let (url, data) = (free_url(), dir.path().join("disk/data"));
    let args = texts(&["dev", "--listen-client-urls", &url, "--data-dir", &data.display().to_string()]);
    let mut server = Process::start(spec(dir.path(), "dev", args)).expect("the program starts");
    let etcdctl = Etcdctl::at(&url);
    let value = Dice::new(1).bytes(1 << 20);
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        (0..keys).for_each(|key| succeed(&mut server, &etcdctl, &["put", &format!("k/{key:03}")], &value));
        test(&disk, &data, &mut server, &etcdctl);
    }));
    if let Err(panic) = outcome {
        eprintln!("{}", server.log_tail(100));
        resume_unwind(panic);
    }
}

fn succeed(server: &mut Process, etcdctl: &Etcdctl, args: &[&str], input: &[u8]) {
    wait_for(&args.join(" "), || {
        must_run(server);
        etcdctl.output(args, input).status.success().then_some(())
    });
}

#[test]
fn a_delete_of_more_than_is_free_ends_after_its_compaction() {
    with_server(200, |disk, _, server, etcdctl| {
        disk.fill(120 << 20).expect("filled");
        succeed(server, etcdctl, &["del", "k/", "--prefix"], b"");
        let revision = etcdctl.json(&["get", "other"])["header"]["revision"].to_string();
        etcdctl.lines(&["compaction", &revision]);
        succeed(server, etcdctl, &["put", "k/199", "again"], b"");
        assert_eq!(etcdctl.lines(&["get", "k/", "--prefix"]), ["k/199", "again"]);
    });
}

#[test]
fn without_a_free_byte_a_server_goes_on_and_starts_again() {
    with_server(20, |disk, data, server, etcdctl| {
        let reserve = || data.join("RESERVE").metadata().map_or(0, |file| file.len() >> 20);
        wait_for("the reserve", || (reserve() == 160).then_some(()));
        // Paused, so that the filler cannot take what the reserve releases.
        server.pause().expect("paused");
        disk.fill(0).expect("filled");
        server.resume().expect("resumed");
        // It may be accepted before the disk is measured again.
        etcdctl.output(&["put", "late"], &vec![b'v'; 1 << 20]);
        wait_for("its release", || (reserve() < 160).then_some(()));
        succeed(server, etcdctl, &["get", "k/000"], b"");

        server.kill().expect("killed");
        disk.clear().and_then(|()| disk.fill(0)).expect("filled again");
        server.restart().expect("started");
        succeed(server, etcdctl, &["get", "k/019"], b"");
        assert_eq!(etcdctl.json(&["get", "k/", "--prefix", "--keys-only"])["count"], 20);
        assert!(etcdctl.error(&["put", "a", "1"], b"").contains("database space exceeded"));
        assert!(server.log_tail(1_000).contains("remove other files from the disk"));

        disk.clear().expect("cleared");
        succeed(server, etcdctl, &["put", "a", "1"], b"");
    });
}

#[test]
fn the_reserve_is_released_for_deletes() {
    with_server(1, |disk, data, server, etcdctl| {
        wait_for("the reserve", || data.join("RESERVE").metadata().ok().filter(|file| file.len() == 160 << 20));
        disk.fill(30 << 20).expect("filled");
        wait_for("a refused put", || (!etcdctl.output(&["put", "a", "1"], b"").status.success()).then_some(()));
        succeed(server, etcdctl, &["del", "k/000"], b"");
    });
}

#[test]
fn a_server_that_was_killed_while_it_wrote_serves_reads_from_a_full_disk() {
    with_server(0, |disk, data, server, etcdctl| {
        wait_for("the reserve", || data.join("RESERVE").metadata().ok().filter(|file| file.len() == 160 << 20));
        disk.fill(30 << 20).expect("filled");
        let kept =
            wait_for("its release", || data.join("RESERVE").metadata().ok().filter(|file| file.len() < 160 << 20));
        disk.clear().expect("cleared");
        // The delete makes a second batch, before which the disk is measured.
        (0..5).for_each(|key| succeed(server, etcdctl, &["put", &format!("k/{key}")], &vec![b'v'; 1 << 20]));
        succeed(server, etcdctl, &["del", "k/2"], b"");
        server.kill().expect("killed");
        let reserve = std::fs::File::options().write(true).open(data.join("RESERVE")).expect("the reserve");
        reserve.set_len(kept.len()).expect("only the part for a start is left");
        disk.fill(0).expect("filled again");
        server.restart().expect("started");
        succeed(server, etcdctl, &["get", "k/4"], b"");
    });
}
