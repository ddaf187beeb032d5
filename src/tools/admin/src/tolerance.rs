//! What the cluster survives, as `health` and `store list` show it.

use braid_control::pb::{DomainTolerance, FaultTolerance};
use serde::Serialize;

use crate::table::plain;

#[derive(Serialize)]
pub struct ToleranceView {
    summary: String,
    /// From the widest kind of failure domain to the narrowest.
    domains: Vec<DomainToleranceView>,
}

#[derive(Serialize)]
struct DomainToleranceView {
    kind: String,
    /// How many domains of this kind may fail at once.
    failures: u32,
    /// The one whose loss would stop the most regions.
    worst: Option<String>,
    regions_stopped: u32,
    stops_placement: bool,
}

impl From<FaultTolerance> for ToleranceView {
    fn from(FaultTolerance { summary, domains }: FaultTolerance) -> Self {
        let view = |DomainTolerance { kind, failures, worst, regions_stopped, stops_placement }: DomainTolerance| {
            let worst = (!worst.is_empty()).then_some(worst);
            DomainToleranceView { kind, failures, worst, regions_stopped, stops_placement }
        };
        Self { summary, domains: domains.into_iter().map(view).collect() }
    }
}

impl ToleranceView {
    pub fn line(&self) -> String {
        format!("the cluster {}\n", plain(&self.summary))
    }
}
