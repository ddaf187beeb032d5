//! braid's goals beside etcd.

/// How many times as fast as etcd each row should be, by its `Yardstick`.
const SPEED: [(&str, f64); 18] = [
    ("get:1", 2.5),
    ("get:64", 3.0),
    ("get:256", 3.0),
    ("range-1000:16", 1.3),
    ("range-limit-1000-of-100000:16", 5.0),
    ("page-500-count:1", 20.0),
    ("count-only:1", 20.0),
    ("put:1", 1.7),
    ("put:64", 3.0),
    ("put:256", 3.0),
    ("txn:256", 3.0),
    ("watch-fanout:100", 3.0),
    ("watch-fanout:1000", 3.0),
    ("watch-keys:10000", 2.0),
    ("watch-latency:300", 0.83),
    ("watch-progress:1000", 1.0),
    ("lease-keepalive:1000", 3.0),
    ("restart:3", 1.0),
];

/// The most memory, and the most disk space, that a member should take beside one of etcd.
pub const FOOTPRINT: f64 = 0.5;

/// The goal for the speed of a row, if it has one.
pub fn speed(row: &str) -> Option<f64> {
    SPEED.iter().find(|(name, _)| *name == row).map(|(_, goal)| *goal)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compare::ALL;

    #[test]
    fn every_goal_is_that_of_a_standard_row() {
        assert!(SPEED.iter().all(|(row, _)| ALL.contains(row)));
        assert_eq!((speed("put:64"), speed("put:65")), (Some(3.0), None));
    }
}
