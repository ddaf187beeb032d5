//! A cluster begins to speak TLS between its processes while clients go on.

use braid_loadtest::process::ChildProcess;

use crate::api::etcdctl::Etcdctl;
use crate::harness::certificates::CertificateDir;
use crate::harness::{TestCluster, stop};
use crate::membership::addresses::value_of;

const NAMES: [&str; 3] = ["n1", "n2", "n3"];
const OPTIONAL: &str = "--peer-tls-optional";

/// Starts the servers anew, one after the other, with arguments that `change` has changed. After each a write is served by
/// all of them.
fn roll(cluster: &mut TestCluster, round: &str, change: impl Fn(&str, &mut Vec<String>)) {
    for name in NAMES {
        let process = cluster.process(name);
        assert!(stop(process).success());
        let mut spec = process.spec().clone();
        change(name, &mut spec.args);
        *process = ChildProcess::start(spec).expect("the program starts");
        cluster.wait_healthy();
        let value = format!("{round} {name}");
        Etcdctl::at(&cluster.endpoints[0]).put("k", &value);
        for endpoint in &cluster.endpoints {
            assert_eq!(Etcdctl::at(endpoint).get("k"), ["k", &value]);
        }
    }
}

#[test]
fn servers_that_run_begin_to_speak_tls_one_after_the_other() {
    let files = CertificateDir::new();
    NAMES.iter().for_each(|name| drop(files.sign(name, 100)));
    let mut cluster = TestCluster::servers(&[]);
    let plain = value_of(&mut cluster, "n1", "--listen-peer-urls");

    roll(&mut cluster, "either", |name, args| {
        for flag in ["--initial-cluster", "--listen-peer-urls", "--initial-advertise-peer-urls"] {
            let at = args.iter().position(|arg| arg == flag).expect("the flag is given");
            args[at + 1] = args[at + 1].replace("http://", "https://");
        }
        args.extend(files.flags("peer-", name));
        args.push(OPTIONAL.to_owned());
    });
    let rejected = || cluster_speaks_plainly(&plain).expect_err("this port speaks TLS");
    cluster_speaks_plainly(&plain).expect("it takes both");

    roll(&mut cluster, "only", |_, args| args.retain(|arg| arg != OPTIONAL));
    assert!(rejected().contains("400"), "{}", rejected());
}

/// Whether a cluster port answers who speaks no TLS.
fn cluster_speaks_plainly(url: &str) -> Result<(), String> {
    match crate::harness::http_get(url, "/health") {
        Ok((400, text)) => Err(format!("400 {text}")),
        Ok(_) => Ok(()),
        Err(error) => Err(error.to_string()),
    }
}
