//! Stop and start: what was there is there again, and the revision goes on.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use crate::api::etcdctl::Etcdctl;
use crate::harness::{TestCluster, WAIT_TIMEOUT, stop, wait_for};

#[test]
fn graceful_shutdown_loses_no_write_or_revision() {
    let mut cluster = TestCluster::dev(&["--stores", "3", "--regions", "4"]);
    let etcdctl = Etcdctl::of(&cluster);
    for key in ["a", "b", "z"] {
        etcdctl.put(key, "before");
    }
    let before = etcdctl.revision_of("z");
    assert!(stop(cluster.process("dev")).success(), "a graceful stop is a success");
    cluster.process("dev").restart().unwrap();
    cluster.wait_healthy();
    assert_eq!(etcdctl.get("a"), ["a", "before"]);
    etcdctl.put("m", "after");
    assert_eq!(etcdctl.revision_of("m"), before + 1, "the planned stop kept the numbers dense");
}

#[test]
fn everything_killed_at_once_comes_back_with_every_acknowledged_write() {
    let mut cluster = TestCluster::servers(&["--initial-regions", "4"]);
    let etcdctl = Etcdctl::of(&cluster);
    for i in 0..40 {
        etcdctl.put(&format!("{}-key-{i}", char::from(b'0' + i)), &format!("value {i}"));
    }
    let newest = etcdctl.revision_of(&format!("{}-key-39", char::from(b'0' + 39)));
    cluster.processes.iter_mut().for_each(|process| process.kill().unwrap());
    cluster.processes.iter_mut().for_each(|process| process.restart().unwrap());
    cluster.wait_healthy();
    for i in 0..40 {
        let key = format!("{}-key-{i}", char::from(b'0' + i));
        assert_eq!(etcdctl.get(&key), [key.clone(), format!("value {i}")]);
    }
    etcdctl.put("after", "1");
    assert!(etcdctl.revision_of("after") > newest, "no revision is given out twice");
}

#[test]
fn a_second_signal_ends_at_once() {
    const UNDER_WAY: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";
    let mut cluster = TestCluster::dev(&[]);
    let address = cluster.endpoints[0].strip_prefix("http://").expect("a URL of ours").to_owned();
    // A graceful stop waits for this request, whose body never comes, and then ends with 0.
    let mut request = TcpStream::connect(&address).expect("it listens");
    let head =
        format!("POST /v3/kv/put HTTP/1.1\r\nHost: {address}\r\nContent-Length: 9\r\nExpect: 100-continue\r\n\r\n");
    request.write_all(head.as_bytes()).unwrap();
    let mut response = [0; UNDER_WAY.len()];
    request.read_exact(&mut response).unwrap();
    assert_eq!(response, UNDER_WAY);

    let dev = cluster.process("dev");
    dev.terminate().unwrap();
    // Two signals that have not been seen yet are one.
    wait_for("the stop to begin", || TcpStream::connect(&address).is_err().then_some(()));
    dev.terminate().unwrap();
    assert_eq!(dev.wait(WAIT_TIMEOUT).unwrap().code(), Some(130));
}
