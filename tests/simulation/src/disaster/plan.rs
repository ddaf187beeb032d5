//! What a seed decides about its disaster. Each seed has only some kinds of fault, because one fault often excuses or hides another.

use braid_judges::Random;

use super::faults::DisasterFault;
use super::site::SiteShape;
use super::writer::Workload;

#[derive(Debug)]
pub struct DisasterPlan {
    pub source: SiteShape,
    pub target: SiteShape,
    /// Whether the source enables authentication, at its start or later.
    pub has_auth: bool,
    pub has_jwt: bool,
    pub workload: Workload,
    /// Whether `backup follow` runs. `backup create` runs in any case.
    pub follows: bool,
    /// If the target reads a replica of the bucket: the longest time until a file arrives there, in milliseconds.
    pub replica_lag_ms: Option<u64>,
    pub faults: Vec<DisasterFault>,
}

impl DisasterPlan {
    pub fn of(seed: u64) -> Self {
        let mut random = Random::new(seed, 40_000);
        let mut below = |bound: u64| random.below(bound) as usize;
        Self {
            source: [SiteShape::ONE_SERVER, SiteShape::THREE_SERVERS, SiteShape::SEPARATE_STORES][below(3)],
            target: [SiteShape::ONE_SERVER, SiteShape::THREE_SERVERS][below(2)],
            has_auth: below(3) > 0,
            has_jwt: below(2) == 0,
            workload: [Workload::Mixed, Workload::Mixed, Workload::Overwrites, Workload::Creates][below(4)],
            follows: below(2) == 0,
            replica_lag_ms: [None, None, Some(500), Some(8_000)][below(4)],
            faults: DisasterFault::ALL.into_iter().filter(|_| below(3) == 0).collect(),
        }
    }
}
