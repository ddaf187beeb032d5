//! `braid admin quota`.

use anyhow::{Result, bail};
use braid_command::confirm::confirm_or_warn;
use braid_command::key_text::escape;
use braid_control::pb::{QuotaListRequest, QuotaListResponse, RegionListRequest, SchedulerSetRequest};
use braid_proto::pb::Quota;
use braid_proto::pb::quota::State;
use braid_proto::quota::{QUOTA, QUOTA_NAME, key_range, setting_of};
use serde::Serialize;

use crate::args::quota::QuotaCommand;
use crate::args::types::{KeyArg, OutputFormat};
use crate::connection::AdminSession;
use crate::output::{CommandOutput, print};
use crate::stderr::print_stderr;
use crate::table::{TextTable, size};

/// Below this, the unflushed writes of a few stores are a large part of a quota.
const PRECISE_BYTES_MIN: u64 = 256 << 20;

#[derive(Serialize)]
struct QuotaList {
    quotas: Vec<QuotaView>,
    /// Always empty, because every release that can take part enforces quotas. The manual shows the field.
    not_enforced_by: [String; 0],
    auto_compaction: bool,
}

#[derive(Serialize)]
struct QuotaView {
    prefix: String,
    used_bytes: u64,
    /// The two parts of `used_bytes`.
    live_bytes: u64,
    history_bytes: u64,
    limit_bytes: u64,
    state: &'static str,
    /// Its label in metrics, which is the name if it has one.
    id: String,
    name: Option<String>,
}

/// Runs one command, and shows the quotas that it is about.
pub async fn run(connection: &mut AdminSession, output: OutputFormat, command: QuotaCommand) -> Result<()> {
    let before = connection.query(QuotaListRequest {}).await?;
    let (prefix, value, name, verb, yes) = match command {
        QuotaCommand::List => return print(output, &QuotaList::from(before)),
        QuotaCommand::Set { prefix: KeyArg(prefix), bytes, name, yes } => (prefix, bytes, name, "set", yes),
        QuotaCommand::Remove { prefix: KeyArg(prefix) } => (prefix, None, None, "remove", true),
    };
    let what = format!("{verb} the quota of {}", escape(&prefix));
    if value.is_none() && before.quotas.iter().all(|quota| quota.prefix != prefix) {
        bail!("cannot {what}: there is none; `braid admin quota list` shows them");
    }
    if let Some(limit) = value.filter(|_| !yes) {
        let known = before.quotas.iter().find(|quota| quota.prefix == prefix && quota.state() != State::Unknown);
        let usage = match known {
            Some(quota) => Usage::Measured(quota),
            None => Usage::AtMost(bytes_of_regions(connection, &prefix).await?),
        };
        if let Some(risk) = risk(limit, &usage) {
            confirm_or_warn(false, &what, &risk)?;
        }
    }
    // An empty limit removes the quota.
    let limit = value.map(|bytes| bytes.to_string()).or_else(|| name.is_none().then(String::new));
    let changes = [(QUOTA, limit), (QUOTA_NAME, name)].into_iter();
    let settings = changes.filter_map(|(kind, value)| Some((setting_of(kind, &prefix), value?))).collect();
    connection.execute(SchedulerSetRequest { settings, ..Default::default() }, what).await?;
    if value.is_some_and(|bytes| (1..PRECISE_BYTES_MIN).contains(&bytes)) {
        print_stderr(format_args!(
            "warning: writes count only once they are flushed, so a quota below {} may be exceeded by far\n",
            size(PRECISE_BYTES_MIN)
        ));
    }
    let mut after = connection.query(QuotaListRequest {}).await?;
    after.quotas.retain(|quota| quota.prefix == prefix);
    print(output, &QuotaList::from(after))
}

/// What is known of the size of a prefix.
enum Usage<'q> {
    Measured(&'q Quota),
    /// Stores measure only prefixes with a quota. This is the size of the regions that overlap the prefix.
    AtMost(u64),
}

async fn bytes_of_regions(connection: &mut AdminSession, prefix: &[u8]) -> Result<u64> {
    let range = key_range(prefix);
    let listed =
        connection.query(RegionListRequest { start: range.start, end: range.end, ..Default::default() }).await?;
    Ok(listed.regions.into_iter().filter_map(|region| region.report).map(|report| report.approximate_bytes).sum())
}

/// A sentence for the confirmation, if `limit` would block a prefix that accepts puts now.
fn risk(limit: u64, usage: &Usage<'_>) -> Option<String> {
    match usage {
        _ if limit == 0 => Some("A limit of 0 rejects all puts; `braid admin quota remove` lifts a quota.".to_owned()),
        Usage::Measured(quota) => (quota.state() != State::Blocked && quota.used_bytes >= limit)
            .then(|| format!("The prefix uses {}, so its puts will be rejected.", size(quota.used_bytes))),
        Usage::AtMost(bytes) => (*bytes >= limit).then(|| {
            format!(
                "The regions with its keys hold {}, so its puts may be rejected; `braid admin usage --bytes` shows its size.",
                size(*bytes)
            )
        }),
    }
}

impl From<QuotaListResponse> for QuotaList {
    fn from(response: QuotaListResponse) -> Self {
        let view = |quota: &Quota| QuotaView {
            prefix: escape(&quota.prefix),
            id: quota.id.clone(),
            name: Some(quota.name.clone()).filter(|name| !name.is_empty()),
            used_bytes: quota.used_bytes,
            live_bytes: quota.used_bytes.saturating_sub(quota.history_bytes),
            history_bytes: quota.history_bytes,
            limit_bytes: quota.limit_bytes,
            state: match quota.state() {
                State::Unknown => "unknown",
                State::Ok => "ok",
                State::NearlyFull => "nearly-full",
                State::Blocked => "blocked",
            },
        };
        Self {
            quotas: response.quotas.iter().map(view).collect(),
            not_enforced_by: [],
            auto_compaction: response.has_auto_compaction,
        }
    }
}

impl CommandOutput for QuotaList {
    fn text(&self) -> String {
        let mut table = TextTable::new(&["PREFIX", "LIVE", "HISTORY", "USED", "LIMIT", "STATE", "ID"]);
        for quota in &self.quotas {
            table.row(vec![
                quota.prefix.clone(),
                size(quota.live_bytes),
                size(quota.history_bytes),
                size(quota.used_bytes),
                size(quota.limit_bytes),
                quota.state.into(),
                quota.id.clone(),
            ]);
        }
        let mut text = table.to_string();
        if !self.auto_compaction && !self.quotas.is_empty() {
            text += "\nAutomatic compaction is off, so usage only grows until root compacts: see --auto-compaction-retention.\n";
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_limit_that_would_block_at_once_needs_a_confirmation() {
        let [ok, blocked] =
            [State::Ok, State::Blocked].map(|state| Quota { used_bytes: 100, state: state.into(), ..Quota::default() });
        let asks = |usage: Usage<'_>| [0, 100, 101].map(|limit| risk(limit, &usage).is_some());
        assert_eq!([asks(Usage::Measured(&ok)), asks(Usage::AtMost(100))], [[true, true, false]; 2]);
        assert_eq!(asks(Usage::Measured(&blocked)), [true, false, false]);
    }

    #[test]
    fn the_list_names_what_keeps_quotas_from_working() {
        let quota = Quota {
            prefix: "/shop/".into(),
            limit_bytes: 8 << 30,
            used_bytes: 7 << 30,
            history_bytes: 2 << 30,
            state: State::NearlyFull.into(),
            id: "0123456789ab".to_owned(),
            name: String::new(),
        };
        let response = QuotaListResponse { quotas: vec![quota], has_auto_compaction: true, ..Default::default() };
        let table = "PREFIX  LIVE     HISTORY  USED     LIMIT    STATE        ID\n\
                     /shop/  5.0 GiB  2.0 GiB  7.0 GiB  8.0 GiB  nearly-full  0123456789ab\n";
        assert_eq!(QuotaList::from(response.clone()).text(), table);
        let text = QuotaList::from(QuotaListResponse { has_auto_compaction: false, ..response }).text();
        assert!(text.contains("Automatic compaction is off"), "{text}");
    }
}
