//! `braid admin health`: reports problems, with an exit code for scripts.
//!
//! 0: no problems. 1: warnings only. 2: errors, or no endpoint answered, which scripts must not mistake for a mere warning.

use std::io;
use std::process::ExitCode;

use anyhow::Result;
use braid_control::pb::{HealthFinding, HealthRequest, HealthResponse};
use braid_proto::pb::ReplicaCheck;
use braid_world::world;
use serde::Serialize;

use crate::args::types::OutputFormat;
use crate::connection::AdminSession;
use crate::output::{CommandOutput, print};
use crate::recent::calls::name_callers;
use crate::stderr::{print_stderr, with_causes};
use crate::table::{TextTable, columns, plain, span, wrap};
use crate::tolerance::ToleranceView;

const ERROR: &str = "error";
/// The exit code when no endpoint answered.
pub const UNKNOWN: u8 = 2;

/// All problems, worst first.
#[derive(Serialize)]
pub struct HealthView {
    healthy: bool,
    pub findings: Vec<FindingView>,
    /// What leaves the cluster healthy, such as clients' own mistakes.
    pub notices: Vec<FindingView>,
    #[serde(skip_serializing_if = "Option::is_none")]
    replica_check: Option<CheckPassesView>,
    #[serde(skip_serializing_if = "Option::is_none")]
    tolerance: Option<ToleranceView>,
}

/// How far the comparison of replicas in the background is.
#[derive(Serialize)]
struct CheckPassesView {
    enabled: bool,
    running: bool,
    /// In milliseconds since 1970.
    full_pass_ended_ms: Option<u64>,
    /// By the last pass.
    skipped_regions: u64,
}

#[derive(Serialize)]
pub struct FindingView {
    /// "error" or "warning"; "notice" for a notice.
    pub severity: String,
    /// A name that scripts can rely on.
    pub kind: String,
    /// What is wrong, and what to do about it.
    pub text: String,
}

/// Asks and prints. The connection may have failed.
pub async fn run(connection: Result<AdminSession>, output: OutputFormat) -> ExitCode {
    let asked = async {
        let health = HealthView::from(connection?.query(HealthRequest {}).await?);
        print(output, &health)?;
        Ok::<_, anyhow::Error>(health.code())
    };
    let code = asked.await.unwrap_or_else(|error| {
        print_stderr(format_args!("braid: {}\n", with_causes(&error)));
        UNKNOWN
    });
    ExitCode::from(code)
}

impl FindingView {
    /// Data or availability is at risk.
    pub fn is_error(&self) -> bool {
        self.severity == ERROR
    }

    /// Whether it may be the first line. Of the notices, only rejected calls and the state of a standby may.
    pub fn is_headline(&self) -> bool {
        self.severity != "notice" || self.kind == "calls_refused" || self.is_healthy_standby()
    }

    pub fn is_healthy_standby(&self) -> bool {
        self.kind == "standby"
    }
}

impl From<HealthFinding> for FindingView {
    fn from(HealthFinding { severity, text, kind }: HealthFinding) -> Self {
        Self { severity, kind, text }
    }
}

impl HealthView {
    pub fn new(findings: Vec<HealthFinding>) -> Self {
        let findings: Vec<FindingView> = findings.into_iter().map(FindingView::from).collect();
        Self { healthy: findings.is_empty(), findings, notices: Vec::new(), replica_check: None, tolerance: None }
    }

    /// Notices and findings, in the order in which they are shown.
    pub fn shown(&self) -> Vec<&FindingView> {
        let (first, last): (Vec<_>, Vec<_>) = self.notices.iter().partition(|notice| notice.is_headline());
        let (standby, first): (Vec<_>, Vec<_>) = first.into_iter().partition(|notice| notice.is_healthy_standby());
        first.into_iter().chain(&self.findings).chain(standby).chain(last).collect()
    }

    pub fn code(&self) -> u8 {
        match self.findings.iter().any(FindingView::is_error) {
            true => 2,
            false => u8::from(!self.healthy),
        }
    }

    fn findings_text(&self) -> String {
        let shown = self.shown();
        let (first, others) = match shown.split_first() {
            Some((first, others)) if first.is_headline() => (first.text.as_str(), others),
            _ => ("healthy: nothing is wrong", &shown[..]),
        };
        let first = wrap(&plain(first), columns(io::stdout()).unwrap_or(usize::MAX)).join("\n");
        if others.is_empty() {
            return format!("{first}\n");
        }
        let mut table = TextTable::new(&["SEVERITY", "FINDING"]);
        others.iter().for_each(|finding| table.row(vec![finding.severity.clone(), finding.text.clone()]));
        format!("{first}\n\n{table}")
    }
}

impl From<HealthResponse> for HealthView {
    fn from(mut answer: HealthResponse) -> Self {
        name_callers(&mut answer);
        let notices = answer.notices.into_iter().map(FindingView::from).collect();
        let (replica_check, tolerance) =
            (answer.replica_check.map(CheckPassesView::new), answer.tolerance.map(Into::into));
        Self { notices, replica_check, tolerance, ..Self::new(answer.findings) }
    }
}

impl CheckPassesView {
    fn new(check: ReplicaCheck) -> Self {
        let full_pass_ended_ms = Some(check.full_pass_ended_ms).filter(|ms| *ms > 0);
        Self {
            enabled: !check.is_off,
            running: check.is_running,
            full_pass_ended_ms,
            skipped_regions: check.skipped_regions,
        }
    }

    /// Empty before the first pass has ended.
    fn text(&self, now_ms: u64) -> String {
        let ago = self.full_pass_ended_ms.map(|ended_ms| span(now_ms.saturating_sub(ended_ms) / 1_000));
        let full = ago.map(|ago| format!("the last full comparison of replicas ended {ago} ago\n")).unwrap_or_default();
        match self.skipped_regions {
            0 => full,
            count => format!("{full}the last comparison could not reach all replicas in {count} of the regions\n"),
        }
    }
}

impl CommandOutput for HealthView {
    fn text(&self) -> String {
        let passes = self.replica_check.as_ref().map(|passes| passes.text(world::unix_ms()));
        let tolerance = self.tolerance.as_ref().map(ToleranceView::line).unwrap_or_default();
        format!("{}{tolerance}{}", self.findings_text(), passes.unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finding(severity: &str, kind: &str, text: &str) -> HealthFinding {
        HealthFinding { severity: severity.to_owned(), kind: kind.to_owned(), text: text.to_owned() }
    }

    #[test]
    fn a_rejected_handshake_is_not_the_headline() {
        let text = |findings| {
            let notices = vec![finding("notice", "handshake_refused", "rejected")];
            HealthView::from(HealthResponse { findings, notices, ..HealthResponse::default() }).text()
        };
        let table = "\n\nSEVERITY  FINDING\nnotice    rejected\n";
        assert_eq!(text(vec![]), format!("healthy: nothing is wrong{table}"));
        assert_eq!(text(vec![finding("warning", "member_down", "n1 is down")]), format!("n1 is down{table}"));
    }

    #[test]
    fn a_standby_is_the_headline_unless_something_is_wrong() {
        let view = |findings| {
            let notices = vec![finding("notice", "large_delete", "deleting"), finding("notice", "standby", "lags 1 s")];
            HealthView::from(HealthResponse { findings, notices, ..HealthResponse::default() })
        };
        assert_eq!(view(vec![]).text(), "lags 1 s\n\nSEVERITY  FINDING\nnotice    deleting\n");
        assert!(view(vec![finding("warning", "member_down", "n1 is down")]).text().starts_with("n1 is down\n"));
    }

    #[test]
    fn rejected_calls_are_the_headline_and_leave_the_cluster_healthy() {
        let notices = vec![finding("notice", "calls_refused", "all calls are refused")];
        let alone = HealthView::from(HealthResponse { notices: notices.clone(), ..HealthResponse::default() });
        assert_eq!((alone.code(), alone.healthy, alone.text().as_str()), (0, true, "all calls are refused\n"));
        let findings = vec![finding("warning", "space", "s3")];
        let both = HealthView::from(HealthResponse { findings, notices, ..HealthResponse::default() });
        assert_eq!(both.text(), "all calls are refused\n\nSEVERITY  FINDING\nwarning   s3\n");
        let json = serde_json::to_value(both).unwrap();
        assert_eq!(json["notices"][0]["kind"], "calls_refused");
        assert_eq!(json["findings"], serde_json::json!([{"severity": "warning", "kind": "space", "text": "s3"}]));
    }

    #[test]
    fn the_worst_finding_decides() {
        let health = |severities: &[&str]| {
            HealthView::new(severities.iter().map(|severity| finding(severity, "space", "s3")).collect())
        };
        assert_eq!(health(&[]).code(), 0);
        assert_eq!(health(&["warning", "warning"]).code(), 1);
        assert_eq!(health(&["error", "warning"]).code(), 2);
        assert_eq!(health(&[]).text(), "healthy: nothing is wrong\n");
        assert_eq!(health(&["warning"]).text(), "s3\n");
        assert_eq!(health(&["error", "warning"]).text(), "s3\n\nSEVERITY  FINDING\nwarning   s3\n");
        let json = serde_json::to_value(health(&["error"])).unwrap();
        assert_eq!((json["healthy"].as_bool(), json["findings"][0]["severity"].as_str()), (Some(false), Some("error")));
    }

    #[tokio::test]
    async fn nobody_to_ask_is_an_error() {
        let refused = run(Err(anyhow::anyhow!("no endpoint answers")), OutputFormat::Json).await;
        assert_eq!(format!("{refused:?}"), format!("{:?}", ExitCode::from(2)));
    }
}
