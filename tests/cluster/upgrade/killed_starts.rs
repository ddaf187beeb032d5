//! Clusters of several releases are killed at each step of their first start, one step at a time.

use super::fixtures::{START_STEPS, check_killed_starts};

#[test]
fn any_old_cluster_keeps_everything_if_it_is_killed_once_during_its_start() {
    let steps: Vec<&[&str]> = START_STEPS.chunks(1).collect();
    for (version, name) in [("0.2.0", "separate"), ("0.6.0", "separate"), ("0.7.0", "held"), ("0.7.0", "rising")] {
        check_killed_starts(version, name, &steps);
    }
}
