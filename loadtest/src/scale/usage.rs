//! What the processes of a cluster do between two moments: CPU time by role and thread, socket writes and syncs.

use std::collections::BTreeMap;

use serde::Serialize;

/// What a cluster has done.
#[derive(Debug, Clone, Default, Serialize)]
pub struct ClusterActivity {
    /// The time between both moments.
    pub seconds: f64,
    /// CPU usage of each process, in percent of one CPU.
    pub cpu_percent: BTreeMap<String, f64>,
    /// For each role, the name of its busiest thread and its percentage of one CPU.
    pub busiest_threads: BTreeMap<String, (String, f64)>,
    /// Socket writes and syncs by role.
    pub counts: BTreeMap<&'static str, u64>,
}

impl ClusterActivity {
    /// Cores used by the processes whose names begin with `role`.
    pub fn cores(&self, role: &str) -> f64 {
        self.cpu_percent.iter().filter(|(name, _)| name.starts_with(role)).map(|(_, percent)| percent / 100.0).sum()
    }

    /// Cores used by the busiest of these processes.
    pub fn busiest_cores(&self, role: &str) -> f64 {
        let processes = self.cpu_percent.iter().filter(|(name, _)| name.starts_with(role));
        processes.map(|(_, percent)| percent / 100.0).fold(0.0, f64::max)
    }
}
