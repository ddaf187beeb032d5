//! `braid admin scheduler list`: what each scheduler is doing, or why it does nothing.

use braid_control::pb::SchedulerState;
use serde::Serialize;

use crate::output::CommandOutput;
use crate::table::{TextTable, count, span};

/// All schedulers, in the order in which they run.
#[derive(Serialize)]
pub struct SchedulerList {
    pub schedulers: Vec<SchedulerView>,
}

#[derive(Debug, Serialize)]
pub struct SchedulerView {
    name: String,
    paused: bool,
    /// Operators that it has started since placement's leader was elected.
    started: u64,
    seconds_since: u64,
    said: String,
}

impl From<SchedulerState> for SchedulerView {
    fn from(state: SchedulerState) -> Self {
        Self {
            name: state.name,
            paused: state.paused,
            started: state.started,
            seconds_since: state.seconds_since,
            said: state.said,
        }
    }
}

impl SchedulerList {
    pub fn is_paused(&self, name: &str) -> bool {
        self.schedulers.iter().any(|scheduler| scheduler.name == name && scheduler.paused)
    }
}

impl SchedulerView {
    fn row(&self, table: &mut TextTable) {
        table.row(vec![
            self.name.clone(),
            if self.paused { "paused" } else { "on" }.to_owned(),
            count(self.started, "change"),
            format!("{} ago", span(self.seconds_since)),
            self.said.clone(),
        ]);
    }
}

impl CommandOutput for SchedulerList {
    fn text(&self) -> String {
        let mut table = TextTable::new(&["SCHEDULER", "STATE", "HAS BEGUN", "SAID", "WHAT"]);
        self.schedulers.iter().for_each(|scheduler| scheduler.row(&mut table));
        table.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_each_one_says_is_shown() {
        let state = |name: &str, paused, said: &str| SchedulerState {
            name: name.to_owned(),
            paused,
            said: said.to_owned(),
            seconds_since: 3,
            started: 12,
        };
        let states = [state("repair", false, "every region has its replicas"), state("merge", true, "paused")];
        let list = SchedulerList { schedulers: states.map(SchedulerView::from).into() };
        assert_eq!(
            list.text(),
            "SCHEDULER  STATE   HAS BEGUN   SAID     WHAT\n\
             repair     on      12 changes  3 s ago  every region has its replicas\n\
             merge      paused  12 changes  3 s ago  paused\n"
        );
        let json = serde_json::to_value(&list).unwrap();
        assert_eq!(json["schedulers"][1]["paused"], true);
        assert_eq!(json["schedulers"][0]["said"], "every region has its replicas");
    }
}
