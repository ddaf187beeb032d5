//! `braid admin upgrade`: shows, holds and raises the cluster version. Placement decides when a rise is safe.

use anyhow::{Context as _, Result};
use braid_command::confirm::confirm_or_warn;
use braid_control::pb::{
    ProcessRelease, UpgradeFinalizeRequest, UpgradeHoldRequest, UpgradeStatus, UpgradeStatusRequest,
};
use braid_proto::id::StoreId;
use serde::Serialize;

use crate::args::types::OutputFormat;
use crate::args::upgrade::UpgradeCommand;
use crate::connection::AdminSession;
use crate::follow::{TaskState, follow};
use crate::output::{CommandOutput, print};
use crate::table::{TextTable, plain, span};

/// The state in which the rise has begun, and cannot be undone.
const FINALIZING: &str = "finalizing";

/// The cluster version, and the releases of the processes.
#[derive(Serialize)]
pub struct UpgradeView {
    cluster_version: String,
    pending_version: Option<String>,
    state: String,
    held: bool,
    rises_in_seconds: Option<u64>,
    processes: Vec<ProcessReleaseView>,
    summary: String,
    /// The replicas that will move or be added once the version has risen.
    moves: Vec<String>,
}

#[derive(Serialize)]
struct ProcessReleaseView {
    role: String,
    name: String,
    /// The id of a store.
    store: Option<u64>,
    /// The member id of a placement member or a proxy.
    member: Option<String>,
    release: Option<String>,
    up: bool,
    /// Why the pending version waits for this process, or why the process is refused.
    obstacle: Option<String>,
}

/// Runs one command, and then shows the status.
pub async fn run(connection: &mut AdminSession, output: OutputFormat, command: UpgradeCommand) -> Result<()> {
    let before = status(connection).await?;
    let after = match command {
        UpgradeCommand::Status => before,
        UpgradeCommand::Hold => {
            let what = "hold the cluster version";
            UpgradeView::of(connection.execute(UpgradeHoldRequest {}, what).await?.status)?
        }
        UpgradeCommand::Finalize { yes, timeout } => finalize(connection, output, &before, yes.yes, timeout).await?,
    };
    print(output, &after)
}

/// Asks placement for the status.
pub async fn status(connection: &mut AdminSession) -> Result<UpgradeView> {
    UpgradeView::of(connection.query(UpgradeStatusRequest {}).await?.status)
}

/// Returns once the version has risen.
async fn finalize(
    connection: &mut AdminSession,
    output: OutputFormat,
    before: &UpgradeView,
    yes: bool,
    timeout: Option<u64>,
) -> Result<UpgradeView> {
    let what = "finalize the upgrade";
    if before.pending_version.is_some() && before.state != FINALIZING {
        let risk = format!("Once the cluster version has risen, no process can return to {}.", before.cluster_version);
        let risk = before.moves.iter().fold(risk, |risk, moves| format!("{risk} Then {moves}."));
        confirm_or_warn(yes, what, &risk)?;
    }
    let after = UpgradeView::of(connection.execute(UpgradeFinalizeRequest {}, what).await?.status)?;
    if after.state != FINALIZING {
        return Ok(after);
    }
    let risen = follow(
        connection,
        output,
        timeout,
        "the rise of the cluster version",
        async |connection: &mut AdminSession| {
            let now = status(connection).await?;
            Ok(match now.pending_version {
                None => TaskState::Ended(now),
                Some(_) => TaskState::Running { share: 0.0, said: now.summary, has_estimate: false },
            })
        },
    );
    risen.await
}

impl UpgradeView {
    fn of(status: Option<UpgradeStatus>) -> Result<Self> {
        let status = status.context("the placement leader's response lacks the status of the upgrade")?;
        Ok(Self {
            cluster_version: status.cluster_version,
            pending_version: non_empty(status.pending_version),
            state: status.state,
            held: status.is_held,
            rises_in_seconds: status.rises_in_seconds,
            processes: status.processes.into_iter().map(ProcessReleaseView::from).collect(),
            summary: status.summary,
            moves: status.moves,
        })
    }
}

impl From<ProcessRelease> for ProcessReleaseView {
    fn from(ProcessRelease { role, name, id, release, is_up, obstacle }: ProcessRelease) -> Self {
        let is_store = role == "store";
        Self {
            role,
            name,
            store: is_store.then_some(id),
            member: (!is_store).then(|| format!("{id:016x}")),
            release: non_empty(release),
            up: is_up,
            obstacle: non_empty(obstacle),
        }
    }
}

fn non_empty(text: String) -> Option<String> {
    (!text.is_empty()).then_some(text)
}

impl CommandOutput for UpgradeView {
    fn text(&self) -> String {
        let mut details = TextTable::details();
        details.add_field("cluster version", &self.cluster_version);
        if let Some(pending) = &self.pending_version {
            details.add_field("pending version", format!("{pending} ({})", self.state));
        }
        if let Some(seconds) = self.rises_in_seconds {
            details.add_field("rises in", span(seconds));
        }
        if self.held {
            details.add_field("held", "until `braid admin upgrade finalize`");
        }
        let mut table = TextTable::new(&["PROCESS", "ROLE", "ID", "RELEASE", "STATE", "OBSTACLE"]);
        for process in &self.processes {
            let id = process.store.map(|id| StoreId(id).to_string()).or_else(|| process.member.clone());
            table.row(vec![
                process.name.clone(),
                process.role.clone(),
                id.unwrap_or_default(),
                process.release.clone().unwrap_or_else(|| "unknown".to_owned()),
                if process.up { "up" } else { "down" }.to_owned(),
                process.obstacle.clone().unwrap_or_default(),
            ]);
        }
        let summary = format!("{details}\n{table}\n{}\n", plain(&self.summary));
        self.moves.iter().fold(summary, |text, moves| format!("{text}after the rise, {}\n", plain(moves)))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_status_names_each_process_with_its_release_and_obstacle() {
        let process = |role: &str, id, release: &str, obstacle: &str| ProcessRelease {
            role: role.to_owned(),
            name: "n1".to_owned(),
            id,
            release: release.to_owned(),
            is_up: obstacle != "is down",
            obstacle: obstacle.to_owned(),
        };
        let status = UpgradeStatus {
            cluster_version: "0.7".to_owned(),
            pending_version: "0.8".to_owned(),
            state: "waiting".to_owned(),
            is_held: true,
            rises_in_seconds: None,
            processes: vec![process("member", 0xab, "0.8", ""), process("store", 3, "", "is down")],
            summary: "start n1".to_owned(),
            moves: vec!["replicas move".to_owned()],
        };
        let view = UpgradeView::of(Some(status)).unwrap();
        let lines: Vec<String> =
            view.text().lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        for line in [
            "n1 member 00000000000000ab 0.8 up",
            "n1 store s3 unknown down is down",
            "start n1",
            "after the rise, replicas move",
        ] {
            assert!(lines.iter().any(|shown| shown == line), "{line}: {lines:?}");
        }
        let listed = json!({
            "role": "store", "name": "n1", "store": 3, "member": null, "release": null, "up": false, "obstacle": "is down",
        });
        assert_eq!(serde_json::to_value(&view).unwrap()["processes"][1], listed);
    }
}
