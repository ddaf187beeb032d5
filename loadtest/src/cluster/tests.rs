use super::binary::is_program;
use super::*;

fn flags(system: System) -> Vec<String> {
    let line = MemberCommandLine {
        role: ProcessRole::Server,
        name: "n1",
        data_dir: Path::new("/d"),
        client: "http://c",
        listen: "http://l",
        advertised: Some("http://p"),
        placement: &[],
        quota_bytes: Some(ClusterSetup::default().quota_bytes),
    };
    let setup = ClusterSetup { flags: vec!["--more".into()], ..ClusterSetup::default() };
    [line.args(system), setup.flags_of(line.role, "n1=http://p", "t")].concat()
}

#[test]
fn each_version_gets_the_name_that_it_knows_for_progress_notifications() {
    assert_eq!(progress_flag("etcd Version: 3.5.1", 1), "--experimental-watch-progress-notify-interval=1s");
    for version in ["etcd Version: 3.7.1", "braid 0.2.0"] {
        assert_eq!(progress_flag(version, 5), "--watch-progress-notify-interval=5s");
    }
}

#[test]
fn both_systems_take_the_same_flags() {
    let (braid, etcd) = (flags(System::Braid), flags(System::Etcd));
    assert_eq!(braid[0], "server");
    assert_eq!(braid[1..], etcd[..]);
    assert_eq!(etcd.last().unwrap(), "--more");
    assert!(etcd.windows(2).any(|pair| pair == ["--quota-backend-bytes", "8589934592"]));
    assert!(etcd.windows(2).any(|pair| pair == ["--listen-peer-urls", "http://l"]));
    assert!(etcd.windows(2).any(|pair| pair == ["--initial-advertise-peer-urls", "http://p"]));
}

#[test]
fn a_script_is_no_program() {
    let dir = tempfile::tempdir().unwrap();
    let script = dir.path().join("etcd");
    fs::write(&script, "#!/bin/sh\nexec etcd\n").unwrap();
    assert!(Binary::new(System::Etcd, &script).is_err());
    assert!(Binary::new(System::Etcd, dir.path().join("absent")).is_err());
    assert!(Binary::new(System::Braid, std::env::current_exe().unwrap()).is_ok());
}

#[test]
fn equal_programs_are_the_same_wherever_they_are() {
    let dir = tempfile::tempdir().unwrap();
    let binary = |name: &str, rest: &str| {
        let path = dir.path().join(name);
        fs::write(&path, format!("\x7fELF{rest}")).unwrap();
        Binary::new(System::Braid, path).unwrap()
    };
    let (a, b, other) = (binary("a", "1"), binary("b", "1"), binary("other", "2"));
    assert!(a.is_same_as(&b).unwrap() && !a.is_same_as(&other).unwrap());
}

#[test]
fn a_folder_in_memory_is_refused() {
    let error = disk_dir(Some(Path::new("/dev/shm"))).unwrap_err().to_string();
    assert!(error.contains("in memory"), "{error}");
    assert!(disk_dir(Some(Path::new("/no/such/folder"))).is_err());
}

#[tokio::test]
async fn a_member_that_ends_at_once_is_not_awaited_and_its_last_words_are_shown() {
    let dir = tempfile::tempdir().unwrap();
    let echo = ["/bin/echo", "/usr/bin/echo"].into_iter().find(|path| is_program(Path::new(path))).unwrap();
    let binary = Binary::new(System::Braid, echo).unwrap();
    let setup = ClusterSetup { members: 1, ..ClusterSetup::default() };
    let mut cluster = ProcessCluster::start(&binary, &setup, dir.path()).unwrap();
    let error = format!("{:#}", cluster.ready(Duration::from_secs(60)).await.unwrap_err());
    assert!(error.contains("it exited") && error.contains("server --name n1"), "{error}");
    assert!(ProcessCluster::start(&binary, &setup, dir.path()).is_err(), "a second cluster in the same folder");
}
