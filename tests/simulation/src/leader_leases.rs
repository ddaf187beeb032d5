//! Checks that two stores never have leader leases for the same key at once (rules O7, O8, S2). Clients would hardly ever notice it.

use std::sync::Arc;
use std::time::Duration;

use braid_proto::id::RegionId;
use braid_proto::pb::Region;

use crate::computers::Computers;
use crate::net::ComputerId;
use crate::server::{SimMachine, name};

/// Time between two checks.
const PAUSE: Duration = Duration::from_millis(50);

/// Checks the leases of all stores from time to time, until two of them overlap.
#[derive(Default)]
pub struct LeaderLeaseChecker {
    next: Duration,
    found: Option<String>,
}

impl LeaderLeaseChecker {
    /// Checks, if a check is due.
    pub fn check(&mut self, computers: &Computers<'_>, machines: &[Arc<SimMachine>]) {
        let now = computers.elapsed();
        if now < self.next || self.found.is_some() {
            return;
        }
        self.next = now + PAUSE;
        let mut held = Vec::new();
        for machine in machines {
            let leases = computers.inspect(machine.number, || machine.leases.lock().as_ref().map(|leases| leases()));
            held.extend(leases.flatten().into_iter().flatten().map(|region| (machine.number, region)));
        }
        self.found = find_overlap(held).map(|text| format!("after {now:?} {text}"));
    }

    /// The violation, if there was one.
    pub fn found(self) -> Option<String> {
        self.found
    }
}

/// Two leases for the same keys, if there are any.
fn find_overlap(mut held: Vec<(ComputerId, Arc<Region>)>) -> Option<String> {
    held.sort_by(|(_, one), (_, other)| one.start.cmp(&other.start));
    let (one, other) =
        held.iter().zip(held.iter().skip(1)).find(|(one, other)| one.1.range().overlaps(&other.1.range()))?;
    let text = |(server, region): &(ComputerId, Arc<Region>)| format!("{} for {}", name(*server), RegionId(region.id));
    Some(format!("two stores have leases for the same keys: {} and {}", text(one), text(other)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn held(server: ComputerId, start: &str, end: &str) -> (ComputerId, Arc<Region>) {
        let region =
            Region { id: server, start: start.to_owned().into(), end: end.to_owned().into(), ..Region::default() };
        (server, Arc::new(region))
    }

    #[test]
    fn leases_may_adjoin_and_not_overlap() {
        assert_eq!(find_overlap(vec![held(2, "m", ""), held(1, "", "m")]), None);
        let text = "two stores have leases for the same keys: n1 for r1 and n2 for r2";
        assert_eq!(find_overlap(vec![held(2, "m", ""), held(1, "", "")]).as_deref(), Some(text));
    }
}
