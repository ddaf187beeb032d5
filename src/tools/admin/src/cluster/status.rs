//! `braid admin status`.

use anyhow::Result;
use braid_proto::id::{Revision, Term};
use braid_proto::pb::StatusRequest;
use serde::Serialize;

use crate::connection::AdminSession;
use crate::output::CommandOutput;
use crate::table::TextTable;

/// The cluster as placement's leader sees it.
#[derive(Serialize)]
pub struct ClusterStatusView {
    cluster_id: String,
    bootstrapped: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    waiting_for: String,
    placement_leader: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    placement_leader_name: String,
    placement_term: u64,
    placement_applied_index: u64,
    revision: i64,
    revision_window_end: i64,
    sequencer_epoch: u64,
    compacted_revision: i64,
}

pub async fn run(connection: &mut AdminSession) -> Result<ClusterStatusView> {
    let answer = connection.query(StatusRequest {}).await?;
    Ok(ClusterStatusView {
        cluster_id: format!("{:016x}", answer.header.map_or(0, |header| header.cluster_id)),
        bootstrapped: answer.bootstrapped,
        waiting_for: answer.waiting_for,
        placement_leader: format!("{:016x}", answer.leader_member),
        placement_leader_name: answer.leader_name,
        placement_term: answer.term,
        placement_applied_index: answer.applied_index,
        revision: answer.revision,
        revision_window_end: answer.window_end,
        sequencer_epoch: answer.sequencer_epoch,
        compacted_revision: answer.compacted,
    })
}

impl CommandOutput for ClusterStatusView {
    fn text(&self) -> String {
        let mut table = TextTable::details();
        let mut say = |what: &str, now: String| table.add_field(what, now);
        say("cluster", self.cluster_id.clone());
        say("state", if self.bootstrapped { "running".to_owned() } else { format!("starting: {}", self.waiting_for) });
        say(
            "placement leader",
            format!("{} {}", self.placement_leader_name, self.placement_leader).trim_start().to_owned(),
        );
        say(
            "placement term, applied index",
            format!("{}, {}", Term(self.placement_term), self.placement_applied_index),
        );
        say("newest revision", Revision(self.revision).to_string());
        say("revisions reserved up to", Revision(self.revision_window_end).to_string());
        say("sequencer epoch", self.sequencer_epoch.to_string());
        say(
            "compacted",
            if self.compacted_revision > 0 {
                Revision(self.compacted_revision).to_string()
            } else {
                "never".to_owned()
            },
        );
        table.to_string()
    }
}
