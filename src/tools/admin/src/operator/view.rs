//! An operator as shown in the output of admin commands.

use anyhow::{Result, bail};
use braid_control::pb::OperatorState;
use braid_proto::id::RegionId;
use serde::Serialize;

use crate::output::CommandOutput;
use crate::table::{TextTable, span};

/// A change of a region, as a sequence of steps.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct OperatorView {
    pub id: u64,
    pub region: u64,
    /// The scheduler that started it, or "admin".
    pub by: String,
    pub why: String,
    pub steps: Vec<String>,
    pub steps_done: u32,
    pub seconds: u64,
    /// "running", "done", "failed", "cancelled" or "replaced".
    pub state: String,
    /// What it is waiting for; once it has ended, how it ended.
    pub said: String,
}

impl From<OperatorState> for OperatorView {
    fn from(state: OperatorState) -> Self {
        Self {
            id: state.id,
            region: state.region_id,
            by: state.by,
            why: state.why,
            steps: state.steps,
            steps_done: state.at,
            seconds: state.seconds,
            state: state.state,
            said: state.said,
        }
    }
}

impl OperatorView {
    pub fn table() -> TextTable {
        TextTable::new(&["OPERATOR", "REGION", "STATE", "TIME", "WHAT"])
    }

    pub fn row(&self, table: &mut TextTable) {
        table.row(vec![
            self.name(),
            RegionId(self.region).to_string(),
            self.state.clone(),
            span(self.seconds),
            self.what(),
        ]);
    }

    /// Who started it and why, its current step, and what it is waiting for or how it ended.
    fn what(&self) -> String {
        let begun = format!("{}: {}", self.by, self.why);
        let step = self.is_running().then(|| self.at_step());
        // The state already says that it is done.
        let said = Some(self.said.clone()).filter(|said| !said.is_empty() && *said != self.state);
        [Some(begun), step, said].into_iter().flatten().collect::<Vec<_>>().join("; ")
    }

    /// `step 2 of 3, remove peer on s3`.
    fn at_step(&self) -> String {
        let (at, all) = (self.steps_done as usize, self.steps.len());
        format!("step {} of {all}, {}", all.min(at + 1), self.step())
    }

    pub fn on(&self, sheet: &mut TextTable) {
        sheet.add_field(
            "under way",
            format_args!("{} by {} for {}: {}", self.name(), self.by, span(self.seconds), self.why),
        );
        let steps = self.steps.iter().enumerate().map(|(at, step)| match at < self.steps_done as usize {
            true => format!("{step} (done)"),
            false => step.clone(),
        });
        sheet.add_field_lines("steps", steps, "none");
        sheet.add_field_lines("status", (!self.said.is_empty()).then(|| self.said.clone()), "nothing");
    }

    /// `o7`, as in the logs.
    pub fn name(&self) -> String {
        format!("o{}", self.id)
    }

    /// The current step; empty once the operator has ended.
    pub fn step(&self) -> String {
        self.steps.get(self.steps_done as usize).filter(|_| self.is_running()).cloned().unwrap_or_default()
    }

    /// The share that is done, 0 to 1.
    pub fn share(&self) -> f64 {
        if self.steps.is_empty() { 0.0 } else { f64::from(self.steps_done) / self.steps.len() as f64 }
    }

    pub fn progress(&self) -> String {
        let waits = if self.said.is_empty() { String::new() } else { format!(": {}", self.said) };
        format!("{} on {}, {}{waits}", self.name(), RegionId(self.region), self.at_step())
    }

    /// Whether both are the same operator, perhaps at different times. The id alone does not tell, because each leader of placement counts
    /// its operators from 1.
    pub fn is_same_as(&self, other: &Self) -> bool {
        let Self { id, region, by, steps, .. } = self;
        (id, region, by, steps) == (&other.id, &other.region, &other.by, &other.steps)
    }

    pub fn is_running(&self) -> bool {
        self.state == "running"
    }

    /// Fails unless the operator succeeded.
    pub fn verdict(&self) -> Result<()> {
        match self.state.as_str() {
            "done" => Ok(()),
            _ => bail!("{} on {} {}", self.name(), RegionId(self.region), self.said),
        }
    }
}

/// An operator that was started and, if it was followed, how it ended.
#[derive(Serialize)]
pub struct OperatorOutcomeView {
    pub operator: OperatorView,
}

impl CommandOutput for OperatorOutcomeView {
    fn text(&self) -> String {
        let mut table = OperatorView::table();
        self.operator.row(&mut table);
        table.to_string()
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// An operator with one of two steps done.
    pub fn operator(state: &str, said: &str) -> OperatorView {
        OperatorView::from(OperatorState {
            id: 7,
            region_id: 5,
            by: "repair".to_owned(),
            why: "s3 is down".to_owned(),
            steps: vec!["add learner on s4".to_owned(), "remove peer on s3".to_owned()],
            at: 1,
            seconds: 130,
            said: said.to_owned(),
            state: state.to_owned(),
        })
    }

    #[test]
    fn an_operator_says_where_it_is() {
        let running = operator("running", "the peer catches up");
        assert_eq!(running.progress(), "o7 on r5, step 2 of 2, remove peer on s3: the peer catches up");
        assert_eq!((running.share(), running.step().as_str()), (0.5, "remove peer on s3"));
        let text = OperatorOutcomeView { operator: running.clone() }.text();
        assert_eq!(
            text,
            "OPERATOR  REGION  STATE    TIME   WHAT\n\
             o7        r5      running  2 min  repair: s3 is down; step 2 of 2, remove peer on s3; \
             the peer catches up\n"
        );
        let ended = |state, said| operator(state, said).what();
        assert_eq!(ended("done", "done"), "repair: s3 is down");
        assert_eq!(ended("failed", "failed: s4 is full"), "repair: s3 is down; failed: s4 is full");
        let json = serde_json::to_value(OperatorOutcomeView { operator: running }).unwrap();
        assert_eq!(json["operator"]["steps_done"], 1);
        assert_eq!(json["operator"]["region"], 5);
    }

    #[test]
    fn an_operator_of_the_next_leader_may_have_the_same_id() {
        let begun = operator("running", "the peer catches up");
        let ended = OperatorView { steps_done: 2, seconds: 140, ..operator("done", "done") };
        assert!(ended.is_same_as(&begun));
        let by_admin = OperatorView { by: "admin".to_owned(), ..begun.clone() };
        assert!(!ended.is_same_as(&by_admin), "the repair scheduler has removed what was left of it");
        let elsewhere = OperatorView { steps: vec!["add learner on s5".to_owned()], ..begun.clone() };
        assert!(!elsewhere.is_same_as(&begun));
    }

    #[test]
    fn only_one_that_is_done_has_ended_well() {
        assert!(operator("done", "done").verdict().is_ok());
        let failed = operator("failed", "failed: s4 is full").verdict().unwrap_err().to_string();
        assert_eq!(failed, "o7 on r5 failed: s4 is full");
        assert!(operator("cancelled", "cancelled: x").verdict().is_err());
        assert_eq!(operator("failed", "").step(), "", "it is at no step any more");
    }
}
