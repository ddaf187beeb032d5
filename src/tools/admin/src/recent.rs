//! `braid admin calls`, `slow`, `load`, `events` and `vitals`: the last hour, as placement's leader has collected it.

use anyhow::Result;
use braid_proto::id::StoreId;
use braid_proto::pb::{CallsRequest, EventsRequest, LoadRequest, SlowRequestsRequest, VitalsRequest};
use time::OffsetDateTime;

use super::connection::AdminSession;
use super::output::print;
use super::store::{self, list::StoreList};
use crate::args::recent::RecentCommand;
use crate::args::store::StoreSelector;
use crate::args::types::OutputFormat;
use crate::key_text::escape;
use crate::redact::HIDDEN;

pub mod calls;
pub mod coverage;
pub mod events;
pub mod load;
pub mod slow;
pub mod vitals;

/// A table over time has at most this many rows. JSON has every step.
const TIME_ROWS_MAX: usize = 12;

pub async fn run(connection: &mut AdminSession, output: OutputFormat, command: RecentCommand) -> Result<()> {
    // The role braid-monitor may see the load, but not the stores.
    let needs_stores = !matches!(command, RecentCommand::Load { .. });
    let stores = if needs_stores { store::list::run(connection).await? } else { Default::default() };
    let id_of =
        |store: Option<StoreSelector>| store.map_or(Ok(0), |store| stores.resolve(&store).map(|store| store.id));
    match command {
        RecentCommand::Calls(period) => {
            let answer = connection.query(CallsRequest { period: Some(period.into()) }).await?;
            print(output, &calls::CallsReport::new(answer, &stores))
        }
        RecentCommand::Slow { list, method, slowest } => {
            let request = SlowRequestsRequest {
                period: Some(list.period.into()),
                limit: list.limit,
                store_id: id_of(list.store)?,
                method: method.unwrap_or_default(),
                slowest_first: slowest,
            };
            print(output, &slow::SlowList::from(connection.query(request).await?))
        }
        RecentCommand::Load { period, limit } => {
            let answer = connection.query(LoadRequest { period: Some(period.into()) }).await?;
            print(output, &load::LoadView::new(answer, limit as usize))
        }
        RecentCommand::Events(list) => {
            let request =
                EventsRequest { period: Some(list.period.into()), limit: list.limit, store_id: id_of(list.store)? };
            print(output, &events::EventList::from(connection.query(request).await?))
        }
        RecentCommand::Vitals { store, period } => {
            let store_id = id_of(store)?;
            let answer = connection.query(VitalsRequest { store_id, period: Some(period.into()) }).await?;
            match store_id {
                0 => print(output, &vitals::VitalsList::new(answer, &stores)),
                id => print(output, &vitals::StoreDetail::new(answer, stores.by_id(id)?.clone(), &stores)),
            }
        }
    }
}

/// The time of day in UTC, as in log lines.
fn clock(unix_ms: u64) -> String {
    let seconds = unix_ms / 1_000;
    format!("{:02}:{:02}:{:02}", seconds / 3_600 % 24, seconds / 60 % 60, seconds % 60)
}

/// Date and time, as `--until` takes them.
pub fn timestamp(unix_ms: u64) -> String {
    let time = OffsetDateTime::from_unix_timestamp_nanos(i128::from(unix_ms) * 1_000_000);
    time.map_or_else(|_| unix_ms.to_string(), |time| format!("{}T{}Z", time.date(), clock(unix_ms)))
}

/// A duration for people. 0 means that nothing was timed.
fn latency(micros: impl Into<u64>) -> String {
    match micros.into() {
        0 => "-".to_owned(),
        micros @ 1..10_000 => format!("{:.2} ms", micros as f64 / 1e3),
        micros @ 10_000..1_000_000 => format!("{} ms", micros / 1_000),
        micros => format!("{:.1} s", micros as f64 / 1e6),
    }
}

/// How many per second `count` in `ms` are.
fn rate(count: u64, ms: u64) -> String {
    let rate = count as f64 * 1e3 / ms.max(1) as f64;
    if count == 0 || rate >= 10.0 { format!("{rate:.0}") } else { format!("{rate:.2}") }
}

/// `part` of `whole`, rounded.
fn percent(part: u64, whole: u64) -> String {
    if whole == 0 { "-".to_owned() } else { format!("{:.0} %", part as f64 * 100.0 / whole as f64) }
}

/// Messages have 0 for no id.
fn some_id(id: u64) -> Option<u64> {
    (id != 0).then_some(id)
}

/// Messages have an empty key for none, and for one that the user may not read.
fn some_key(key: &[u8]) -> Option<String> {
    (!key.is_empty()).then(|| escape(key))
}

/// A key or a range for people.
fn keys(key: Option<&str>, range_end: Option<&str>, hidden: bool) -> String {
    match (key, range_end) {
        (None, _) if hidden => HIDDEN.to_owned(),
        (None, _) => "-".to_owned(),
        (Some(key), None) => format!("\"{key}\""),
        (Some(key), Some("\\x00")) => format!("from \"{key}\""),
        (Some(key), Some(end)) => format!("\"{key}\" to \"{end}\""),
    }
}

fn client_name(user: &str, host: &str) -> String {
    if user.is_empty() { host.to_owned() } else { format!("{user} at {host}") }
}

/// The last line of a list that `--limit` has cut.
fn more(omitted: u32) -> String {
    if omitted == 0 { String::new() } else { format!("({omitted} more: see --limit)\n") }
}

/// A store's name, or its id if it is not in the list.
fn store_name(stores: &StoreList, id: u64) -> String {
    stores.by_id(id).map_or_else(|_| StoreId(id).to_string(), |store| store.name.clone())
}

#[cfg(test)]
mod tests;
