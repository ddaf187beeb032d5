//! A store on a real disk that other files fill.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;

use braid_loadtest::disk::testing::in_namespace;
use braid_loadtest::disk::{Medium, MountedDisk};
use braid_loadtest::process::ChildProcess;
use braid_scripts::rng::TestRng;

use crate::api::etcdctl::Etcdctl;
use crate::faults::kill::wait_fully_replicated;
use crate::harness::{TestCluster, acquire_permit, free_url, must_run, spec, texts, wait_for};

/// Runs `test` with a server that has so many keys under `k/`, each with a megabyte that does not compress.
fn with_server(keys: usize, test: impl FnOnce(&MountedDisk, &Path, &mut ChildProcess, &Etcdctl)) {
    let _turn = acquire_permit();
    in_namespace(|| run_with_server(keys, test));
}

fn run_with_server(keys: usize, test: impl FnOnce(&MountedDisk, &Path, &mut ChildProcess, &Etcdctl)) {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let disk = MountedDisk::mount(&dir.path().join("disk"), Medium::Memory).expect("mounted");
    let (url, data) = (free_url(), dir.path().join("disk/data"));
    let args = texts(&["dev", "--listen-client-urls", &url, "--data-dir", &data.display().to_string()]);
    let mut server = ChildProcess::start(spec(dir.path(), "dev", args)).expect("the program starts");
    let etcdctl = Etcdctl::at(&url);
    let value = TestRng::new(1).bytes(1 << 20);
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        (0..keys).for_each(|key| succeed(&mut server, &etcdctl, &["put", &format!("k/{key:03}")], &value));
        test(&disk, &data, &mut server, &etcdctl);
    }));
    if let Err(panic) = outcome {
        eprintln!("{}", server.log_tail(100));
        resume_unwind(panic);
    }
}

fn succeed(server: &mut ChildProcess, etcdctl: &Etcdctl, args: &[&str], input: &[u8]) {
    wait_for(&args.join(" "), || {
        must_run(server);
        etcdctl.output(args, input).status.success().then_some(())
    });
}

/// A delete that timed out may have committed. If it has paused for space, every retry waits behind it, so a read decides.
fn delete_all(server: &mut ChildProcess, etcdctl: &Etcdctl) {
    wait_for("the delete of k/", || {
        must_run(server);
        let is_acknowledged = etcdctl.output(&["del", "k/", "--prefix"], b"").status.success();
        let left = etcdctl.output(&["get", "k/", "--prefix", "--keys-only"], b"");
        assert!(!is_acknowledged || left.stdout.is_empty(), "deleted keys are still readable");
        (left.status.success() && left.stdout.is_empty()).then_some(())
    });
}

fn sst_bytes(data: &Path) -> u64 {
    let paths = data.join("store-1/store/kv").read_dir().expect("listed").flatten().map(|entry| entry.path());
    let tables = paths.filter(|path| path.extension().is_some_and(|extension| extension == "sst"));
    tables.filter_map(|path| path.metadata().ok()).map(|file| file.len()).sum()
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
fn the_reserve_for_a_start_is_released_if_deleted_keys_cannot_be_freed_otherwise() {
    with_server(150, |disk, data, server, etcdctl| {
        let reserve = || data.join("RESERVE").metadata().map_or(0, |file| file.len() >> 20);
        wait_for("the reserve", || (reserve() == 160).then_some(()));
        disk.fill(30 << 20).expect("filled");
        wait_for("its release", || (reserve() < 160).then_some(()));
        // A later flush could leave less than the 48 MiB that a delete needs to start.
        wait_for("the flush", || (sst_bytes(data) >= 150 << 20).then_some(()));
        // The filler takes most of the released space too.
        disk.fill(52 << 20).expect("filled again");
        delete_all(server, etcdctl);
        // A client's retry does not keep the space from being freed.
        delete_all(server, etcdctl);
        let revision = etcdctl.json(&["get", "other"])["header"]["revision"].to_string();
        etcdctl.lines(&["compaction", &revision]);
        wait_for("the space of the keys", || {
            (etcdctl.json(&["endpoint", "status"])[0]["Status"]["dbSize"].as_u64()? < 50 << 20).then_some(())
        });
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

/// A known limit: the part that is reserved for a restart is not released to start a delete.
#[test]
fn deletes_stall_if_the_released_space_is_taken_until_the_reserve_file_is_removed() {
    with_server(3, |disk, data, server, etcdctl| {
        let reserve = || data.join("RESERVE").metadata().map_or(0, |file| file.len() >> 20);
        wait_for("the reserve", || (reserve() == 160).then_some(()));
        // Paused, so that the store never sees the released space.
        server.pause().expect("paused");
        let file = std::fs::File::options().write(true).open(data.join("RESERVE"));
        file.and_then(|file| file.set_len(96 << 20)).expect("only the part for a restart is left");
        disk.fill(36 << 20).expect("filled");
        server.resume().expect("resumed");
        wait_for("a refused put", || (!etcdctl.output(&["put", "a", "1"], b"").status.success()).then_some(()));
        assert!(!etcdctl.output(&["del", "k/", "--prefix"], b"").status.success());
        assert_eq!(etcdctl.json(&["get", "k/", "--prefix", "--keys-only"])["count"], 3);
        assert_eq!(reserve(), 96);

        std::fs::remove_file(data.join("RESERVE")).expect("removed");
        delete_all(server, etcdctl);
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

#[test]
fn a_drain_names_the_store_that_was_full_until_that_has_128_mib_of_room() {
    let _turn = acquire_permit();
    in_namespace(|| {
        let mut cluster = TestCluster::servers(&["--initial-regions", "1"]);
        wait_fully_replicated(&cluster, 1);
        // The new store must get no replica before it is full.
        cluster.admin(&["scheduler", "pause", "all"]);
        let disk = MountedDisk::mount(Path::new(&cluster.path("disk")), Medium::Memory).expect("mounted");
        let (placement, data) = (cluster.metrics_of("n1"), cluster.path("disk/data"));
        let mut args = texts(&["store", "--name", "small", "--data-dir", &data]);
        args.extend(texts(&["--placement-endpoints", &placement, "--listen-peer-urls", &free_url()]));
        cluster.spawn("small", args);
        cluster.wait_stores(4);
        wait_for("the reserve", || {
            Path::new(&data).join("RESERVE").metadata().ok().filter(|file| file.len() == 160 << 20)
        });
        let store = |name: &str| cluster.admin(&["store", "show", name])["store"].clone();
        // A store keeps 256 MiB free.
        let leave_room = |mib: i64| {
            disk.fill((256 + mib).unsigned_abs() << 20).expect("filled");
            let is_reported =
                || ((store("small")["available_bytes"].as_i64()? >> 20) - mib.max(0)).abs().lt(&16).then_some(());
            wait_for(&format!("{mib} MiB of room"), is_reported);
        };
        leave_room(-50);
        leave_room(100);

        cluster.admin(&["scheduler", "resume", "drain"]);
        cluster.admin(&["store", "drain", "n3"]);
        let reason = format!("small (s{}) is full", store("small")["id"]);
        wait_for("the drain to say why it waits", || {
            let drain = store("n3")["drain"].clone();
            assert_eq!(drain["replicas_left"], 1);
            drain["waits_for"].as_str()?.contains(&reason).then_some(())
        });
        leave_room(150);
        wait_for("the drain to end", || (store("n3")["drain"]["replicas_left"] == 0).then_some(()));
    });
}
