//! `braid admin events`: what has happened in the cluster.

use braid_proto::pb::{ClusterEvent, EventsResponse};
use serde::Serialize;

use super::coverage::CoverageView;
use super::{more, some_id, timestamp};
use crate::output::CommandOutput;
use crate::table::TextTable;

/// Events, the newest first.
#[derive(Serialize)]
pub struct EventList {
    coverage: CoverageView,
    events: Vec<EventView>,
    omitted: u32,
}

#[derive(Serialize)]
struct EventView {
    unix_ms: u64,
    kind: String,
    /// How many events this stands for.
    count: u64,
    is_warning: bool,
    region: Option<u64>,
    store: Option<u64>,
    other_store: Option<u64>,
    text: String,
}

impl From<EventsResponse> for EventList {
    fn from(answer: EventsResponse) -> Self {
        Self {
            coverage: CoverageView::new(answer.coverage, false),
            events: answer.events.into_iter().map(EventView::from).collect(),
            omitted: answer.omitted,
        }
    }
}

impl From<ClusterEvent> for EventView {
    fn from(event: ClusterEvent) -> Self {
        Self {
            unix_ms: event.at_ms,
            kind: event.kind().as_str_name().to_lowercase(),
            count: event.count,
            is_warning: event.is_warning,
            region: some_id(event.region_id),
            store: some_id(event.store_id),
            other_store: some_id(event.other_store_id),
            text: event.text,
        }
    }
}

impl CommandOutput for EventList {
    /// Placement notices events itself, so it does not matter who reports.
    fn text(&self) -> String {
        if self.events.is_empty() {
            return format!("No events are recorded.\n\n{}", self.coverage.events_footer());
        }
        let mut table = TextTable::new(&["TIME", "EVENT", "WHAT"]);
        for event in &self.events {
            let warning = if event.is_warning { "warning: " } else { "" };
            table.row(vec![timestamp(event.unix_ms), event.kind.clone(), format!("{warning}{}", event.text)]);
        }
        format!("{table}{}\n{}", more(self.omitted), self.coverage.events_footer())
    }
}
