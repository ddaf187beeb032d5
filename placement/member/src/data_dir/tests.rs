//! Which processes a directory accepts.

use braid_proto::cluster_version::Release;
use braid_proto::id::{ClusterId, StoreId};
use tempfile::tempdir;

use super::identity::{DataDirRole, FORMAT, IDENTITY_FILE, IdentityClaim};
use super::*;

fn claim() -> IdentityClaim {
    IdentityClaim {
        role: DataDirRole::Server,
        name: "n1".into(),
        cluster_id: Some(ClusterId(0xfeed_0000_0000_0001)),
        member_id: Some(7),
        store_id: None,
        stores: None,
    }
}

fn must_refuse(path: &Path, claim: IdentityClaim) -> String {
    let before = fs::read_to_string(path.join(IDENTITY_FILE)).unwrap();
    let error = DataDir::open(path).unwrap().claim(claim).unwrap_err().to_string();
    assert_eq!(fs::read_to_string(path.join(IDENTITY_FILE)).unwrap(), before, "nothing is overwritten");
    assert_eq!(error.lines().count(), 1);
    error
}

#[test]
fn a_folder_remembers_whose_it_is_and_learns_what_was_unknown() {
    let dir = tempdir().unwrap();
    let path = dir.path().join("deep/data");
    DataDir::open(&path).unwrap().claim(claim()).unwrap();
    let mut data_dir = DataDir::open(&path).unwrap();
    let known = data_dir.claim(IdentityClaim { store_id: Some(StoreId(3)), ..claim() }).unwrap();
    assert_eq!(known.cluster_id(), Some(ClusterId(0xfeed_0000_0000_0001)));
    drop(data_dir);
    // A start without the store's id does not delete it from the directory.
    DataDir::open(&path).unwrap().claim(claim()).unwrap();
    assert!(
        must_refuse(&path, IdentityClaim { store_id: Some(StoreId(4)), ..claim() }).contains("belongs to store s3")
    );
}

/// The rest of the directory may have the vote of a placement member, which must not be lost with the store.
#[test]
fn a_folder_that_has_lost_its_store_gets_another_one_when_the_id_is_deleted() {
    let dir = tempdir().unwrap();
    let with_store = |id| IdentityClaim { store_id: Some(StoreId(id)), ..claim() };
    DataDir::open(dir.path()).unwrap().claim(with_store(3)).unwrap();
    assert!(must_refuse(dir.path(), with_store(4)).contains("delete the store-id line from identity.toml"));
    let path = dir.path().join(IDENTITY_FILE);
    let text = fs::read_to_string(&path).unwrap();
    let kept: Vec<&str> = text.lines().filter(|line| !line.starts_with("store-id")).collect();
    fs::write(&path, kept.join("\n")).unwrap();
    let mut data_dir = DataDir::open(dir.path()).unwrap();
    assert_eq!(data_dir.registered(), None);
    assert_eq!(data_dir.claim(with_store(4)).unwrap().store_id(), Some(StoreId(4)));
}

#[test]
fn every_mismatch_is_named_and_changes_nothing() {
    let dir = tempdir().unwrap();
    DataDir::open(dir.path()).unwrap().claim(IdentityClaim { stores: Some(3), ..claim() }).unwrap();
    let cases = [
        (IdentityClaim { role: DataDirRole::Store, ..claim() }, "belongs to `braid server`, not to `braid store`"),
        (IdentityClaim { name: "n2".into(), ..claim() }, "belongs to \"n1\", not to \"n2\""),
        (
            IdentityClaim { cluster_id: Some(ClusterId(5)), ..claim() },
            "would join cluster 0000000000000005; correct --initial-cluster",
        ),
        (IdentityClaim { member_id: Some(8), ..claim() }, "makes this process member 0000000000000008"),
        (IdentityClaim { stores: Some(1), ..claim() }, "was created with --stores 3"),
    ];
    for (claim, expect) in cases {
        let error = must_refuse(dir.path(), claim);
        assert!(error.contains(expect), "{error}");
    }
}

#[test]
fn a_new_folder_and_a_new_member_have_names_that_somebody_means() {
    let dir = tempdir().unwrap();
    for name in ["data\r", "data ", "data\"", "a\nb"] {
        let path = dir.path().join(name);
        let error = DataDir::open(&path).unwrap_err().to_string();
        assert!(error.contains("correct --data-dir") && error.lines().count() == 1, "{error}");
        assert!(!path.exists(), "{name:?}");
        // An existing directory has data, whatever its name.
        fs::create_dir(&path).unwrap();
        DataDir::open(&path).unwrap().claim(claim()).unwrap();
    }
    let data_dir = DataDir::open(&dir.path().join("new")).unwrap();
    let error = data_dir.check_identity(IdentityClaim { name: "\"n1\"".into(), ..claim() }).unwrap_err().to_string();
    assert!(error.starts_with("--name is ") && error.contains("ends with a quote"), "{error}");
}

#[test]
fn two_processes_cannot_share_a_folder() {
    let dir = tempdir().unwrap();
    let held = DataDir::open(dir.path()).unwrap();
    assert!(matches!(DataDir::open(dir.path()), Err(DataDirError::InUse(_))));
    drop(held);
    DataDir::open(dir.path()).unwrap();
}

#[test]
fn a_folder_of_something_else_is_left_alone() {
    let dir = tempdir().unwrap();
    fs::create_dir(dir.path().join(STORE)).unwrap();
    assert!(matches!(DataDir::open(dir.path()), Err(DataDirError::Nameless { found: STORE, .. })));
    fs::create_dir_all(dir.path().join("member/wal")).unwrap();
    assert!(matches!(DataDir::open(dir.path()), Err(DataDirError::Etcds(_))));
    assert!(!dir.path().join(LOCK_FILE).exists());

    let file = dir.path().join("file");
    fs::write(&file, "").unwrap();
    assert!(matches!(DataDir::open(&file), Err(DataDirError::File(_))));
}

#[test]
fn a_link_to_a_disk_that_is_not_mounted_is_named() {
    let dir = tempdir().unwrap();
    let (link, target) = (dir.path().join("data"), dir.path().join("disk/data"));
    std::os::unix::fs::symlink(&target, &link).unwrap();
    assert!(matches!(DataDir::open(&link), Err(DataDirError::Dangling { target: named, .. }) if named == target));
    fs::create_dir_all(&target).unwrap();
    DataDir::open(&link).unwrap();
}

#[test]
fn a_new_data_directory_may_contain_unrelated_files() {
    let dir = tempdir().unwrap();
    let files = ["braid.log", ".bashrc", "config"].map(|name| dir.path().join(name));
    files.iter().for_each(|file| fs::write(file, "kept").unwrap());
    fs::create_dir(dir.path().join(".snapshot")).unwrap();
    DataDir::open(dir.path()).unwrap().claim(claim()).unwrap();
    assert!(files.iter().all(|file| fs::read_to_string(file).unwrap() == "kept"));
}

#[test]
fn parent_of_a_data_directory_is_rejected() {
    let dir = tempdir().unwrap();
    let inner = dir.path().join("braid");
    DataDir::open(&inner).unwrap().claim(claim()).unwrap();
    assert!(matches!(DataDir::open(dir.path()), Err(DataDirError::Nested(named)) if named == inner));
}

#[test]
fn a_restored_etcd_member_directory_stops_a_restart() {
    for name in ["member/wal", "member/snap"] {
        let dir = tempdir().unwrap();
        DataDir::open(dir.path()).unwrap().claim(claim()).unwrap();
        fs::create_dir_all(dir.path().join(name)).unwrap();
        let error = DataDir::open(dir.path()).unwrap_err().to_string();
        assert!(error.contains("`braid restore`"), "{error}");
    }
}

#[test]
fn a_damaged_or_newer_identity_stops_the_start() {
    let dir = tempdir().unwrap();
    let refuse = |content: &[u8]| {
        fs::write(dir.path().join(IDENTITY_FILE), content).unwrap();
        DataDir::open(dir.path()).unwrap_err().to_string()
    };
    for damaged in
        [&b"format = "[..], b"", b"format = 1\n", b"format = 1\nrole = \"king\"\nname = \"a\"\n", b"\xff\xfe"]
    {
        let error = refuse(damaged);
        assert!(error.contains("is damaged") && error.lines().count() == 1, "{error}");
    }
    let error = refuse(format!("format = {}\nwhatever = 1\n", FORMAT + 1).as_bytes());
    assert!(error.contains("start it with the newer version"), "{error}");
}

#[test]
fn a_full_disk_is_said_before_anything_is_written() {
    let error = check_space(Path::new("/data"), 3 << 20, free_space::STORE.puts).unwrap_err().to_string();
    assert_eq!(
        error,
        "the disk of the data directory /data has 3 MiB free and braid needs 256 MiB to start; free some space"
    );
    assert!(check_space(Path::new("/data"), free_space::RESTART, free_space::RESTART).is_ok());
}

#[test]
fn an_identity_of_an_older_release_is_closed_and_gets_a_checksum_that_allows_only_edits_of_the_store_id() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join(IDENTITY_FILE);
    let old = "format = 1\nrole = \"store\"\nname = \"s1\"\ncluster-id = \"00000000000000c7\"\nstore-id = 4\n";
    fs::write(&path, old).expect("written");
    let claim = IdentityClaim::new(identity::DataDirRole::Store, "s1");
    DataDir::open_without_reserve(dir.path()).expect("it opens").claim(claim).expect("it is its own");
    let sealed = fs::read_to_string(&path).expect("it exists");
    let closed = format!("format = 2\nmin-release = \"{0}\"\ncluster-version = \"{0}\"", Release::PREVIOUS);
    let new = old.replace("format = 1", &closed);
    assert!(sealed.strip_suffix(&new).is_some_and(|head| head.lines().all(|line| line.starts_with('#'))), "{sealed}");

    fs::write(&path, sealed.replace("store-id = 4\n", "")).expect("written");
    assert_eq!(DataDir::open_without_reserve(dir.path()).expect("it opens").registered(), None);
    fs::write(&path, sealed.replace("0000c7\"", "0000c6\"")).expect("written");
    let error = DataDir::open_without_reserve(dir.path()).expect_err("it is damaged").to_string();
    assert!(error.contains("identity.toml is damaged (its checksum does not match)"), "{error}");
}
