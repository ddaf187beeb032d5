//! Which plan may replace which operator.

/// The priority of a plan. An operator can be replaced by a plan of a higher priority.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PlanPriority {
    /// Housekeeping that can always wait: merges.
    Low,
    /// Balancing bytes, leaders and load.
    Balance,
    /// Draining and relieving stores, splits, scattering, placement by labels.
    Wanted,
    /// Too few replicas.
    Repair,
    Admin,
}
