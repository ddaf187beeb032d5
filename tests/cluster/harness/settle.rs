//! Waits until a new cluster has stopped changing by itself.

use std::time::Instant;

use serde_json::Value;

use super::{POLL_INTERVAL, TestCluster, WAIT_TIMEOUT, must_run};

impl TestCluster {
    /// Waits until every replica has caught up, and no leader or replica has to move.
    pub(super) fn wait_settled(&mut self) {
        let started = Instant::now();
        while let Err(why) = self.check_settled() {
            self.processes.iter_mut().for_each(must_run);
            assert!(started.elapsed() < WAIT_TIMEOUT, "waited {WAIT_TIMEOUT:?} for the cluster to settle: {why}");
            // Each check starts several processes.
            std::thread::sleep(4 * POLL_INTERVAL);
        }
    }

    fn check_settled(&self) -> Result<(), String> {
        let regions = self.list("region")?;
        let peers = |region: &Value| region["peers"].as_array().cloned().unwrap_or_default();
        let is_current = |peer: &Value| ["learner", "down", "catching_up"].iter().all(|flag| peer[flag] == false);
        let is_ready = |region: &Value| region["leader_store"].is_u64() && peers(region).iter().all(is_current);
        if let Some(region) = regions.iter().find(|region| !is_ready(region)) {
            return Err(format!("a region is not ready: {region}"));
        }
        let servers = self.processes.iter().filter(|process| process.spec().args[0] == "server").count();
        if servers > 1 && regions.iter().all(|region| peers(region).len() == servers) {
            self.check_colocation()?;
        }
        self.try_admin(&["rebalance", "--status"])?;
        let layout = |region: &Value| (region["leader_store"].clone(), peers(region));
        let is_unchanged = self.list("region")?.iter().map(layout).eq(regions.iter().map(layout));
        is_unchanged.then_some(()).ok_or_else(|| "regions have changed during the check".to_owned())
    }

    /// If every server has every region, leaders move to the placement leader's store, unless that is slow or full. This starts only
    /// after its first CPU measurement, and until then the cluster looks balanced.
    fn check_colocation(&self) -> Result<(), String> {
        let schedulers = Value::from(self.list("scheduler")?).to_string();
        let all_can_lead = schedulers.contains("no store is much slower") && schedulers.contains("no store is full");
        let has_run = schedulers.contains("every region has its");
        let is_decided = has_run && (!all_can_lead || schedulers.contains("leaders are gathered"));
        is_decided.then_some(()).ok_or_else(|| format!("leaders are not gathered: {schedulers}"))
    }

    /// The rows of `braid admin NOUN list`.
    fn list(&self, noun: &str) -> Result<Vec<Value>, String> {
        Ok(self.try_admin(&[noun, "list"])?[format!("{noun}s")].as_array().expect("a list").clone())
    }

    /// Like [`Self::admin`], but returns the error message if the command fails.
    pub(super) fn try_admin(&self, args: &[&str]) -> Result<Value, String> {
        let output = self.admin_output(&[args, &["--output", "json"]].concat());
        match output.status.success() {
            true => Ok(serde_json::from_slice(&output.stdout).expect("the answer is JSON")),
            false => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
        }
    }
}
