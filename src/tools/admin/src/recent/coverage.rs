//! What an answer about the last hour is based on.

use braid_proto::id::StoreId;
use braid_proto::pb::{Coverage, Reporter};
use serde::Serialize;

use super::{clock, timestamp};
use crate::table::plain;

/// The period of an answer, and what it lacks.
#[derive(Serialize)]
pub struct CoverageView {
    pub from_ms: u64,
    until_ms: u64,
    /// Earlier figures may be too low.
    complete_from_ms: u64,
    /// How many proxies and stores report, and how many do not.
    reporting: u32,
    missing_count: u32,
    /// The first of those that do not.
    missing: Vec<String>,
    /// Keys or names were left out, because the user may not see them.
    redacted: bool,
}

impl CoverageView {
    pub fn new(coverage: Option<Coverage>, redacted: bool) -> Self {
        let Coverage { from_ms, until_ms, complete_from_ms, reporting, missing_count, missing, .. } =
            coverage.unwrap_or_default();
        let title = |reporter: &Reporter| match reporter.store_id {
            0 => format!("proxy {}", reporter.name),
            id => format!("store {}", StoreId(id).with_name(&reporter.name)),
        };
        let missing = missing.iter().map(title).collect();
        Self { from_ms, until_ms, complete_from_ms, reporting, missing_count, missing, redacted }
    }

    pub fn ms(&self) -> u64 {
        self.until_ms.saturating_sub(self.from_ms)
    }

    /// What the answer lacks, in sentences.
    pub fn gaps(&self) -> Vec<String> {
        let mut gaps = Vec::new();
        if self.missing_count > 0 {
            let unnamed = (self.missing_count as usize).saturating_sub(self.missing.len());
            let more = if unnamed > 0 { format!(" and {unnamed} more") } else { String::new() };
            gaps.push(format!("No reports from {}{more}.", plain(&self.missing.join(", "))));
        }
        if self.complete_from_ms > self.from_ms {
            gaps.push(format!("Figures before {} UTC may be incomplete.", clock(self.complete_from_ms)));
        }
        if self.redacted {
            gaps.push("Keys and users that you lack permission to see are hidden.".to_owned());
        }
        gaps
    }

    /// The line that names the period.
    pub fn period(&self) -> String {
        if self.ms() == 0 {
            return "Only the last hour is kept, and this period is not in it.\n".to_owned();
        }
        format!("From {} to {}.\n", timestamp(self.from_ms), timestamp(self.until_ms))
    }

    /// The lines below a list of events, which say if the period begins before the oldest event that placement has.
    pub fn events_footer(&self) -> String {
        if self.complete_from_ms <= self.from_ms {
            return self.period();
        }
        let oldest = timestamp(self.complete_from_ms);
        format!("{}Events before {oldest} are unknown, because placement keeps them only in memory.\n", self.period())
    }

    /// The lines below an answer.
    pub fn footer(&self) -> String {
        self.gaps().iter().fold(format!("\n{}", self.period()), |text, gap| text + gap + "\n")
    }
}
