//! Every way to ask how full the cluster is gives the share of the store that limits it.

use braid_loadtest::process::{ChildProcess, ProcessSpec};

use crate::api::etcdctl::Etcdctl;
use crate::faults::kill::counted;
use crate::harness::{TestCluster, stop, texts, wait_for};

const SMALL: u64 = 64 << 20;

#[test]
fn smallest_of_three_stores_limits_the_room_everywhere() {
    let mut cluster = TestCluster::split(1, 3, 1, &[], &[]);
    let small = cluster.process("store-3");
    stop(small);
    let args = [&small.spec().args[..], &texts(&["--quota-backend-bytes", &SMALL.to_string()])].concat();
    *small = ChildProcess::start(ProcessSpec { args, ..small.spec().clone() }).expect("it starts again");
    cluster.wait_healthy();

    let limit = format!("store store-3 (s{})", cluster.store_id("store-3"));
    wait_for("store list to name the store and its quota", || {
        let room = cluster.admin(&["store", "list"])["room"].clone();
        let size = room["used_bytes"].as_u64()? + room["available_bytes"].as_u64()?;
        (size == SMALL && room["limited_by"] == limit.as_str()).then_some(())
    });
    let listed = String::from_utf8_lossy(&cluster.admin_output(&["store", "list"]).stdout).into_owned();
    assert!(listed.contains(&format!("% full), limited by {limit}\n")), "{listed}");

    let (proxy, placement) = (cluster.endpoints[0].clone(), cluster.metrics_of("placement-1"));
    wait_for("the metrics to agree", || {
        let used = counted(&placement, "braid_placement_room_used_bytes")?;
        let size = used + counted(&placement, "braid_placement_room_available_bytes")?;
        let quota = counted(&proxy, "etcd_server_quota_backend_bytes")?;
        let limits = counted(&placement, "braid_placement_room_limited")?;
        ((size, quota, limits) == (SMALL as f64, SMALL as f64, 1.0)).then_some(())
    });
    let size = Etcdctl::of(&cluster).json(&["endpoint", "status"])[0]["Status"]["dbSize"].as_u64();
    assert!(size.is_some_and(|size| size < SMALL), "{size:?}");
}
