//! `braid admin quota`.

use anyhow::{Result, bail};
use braid_command::key_text::escape;
use braid_proto::pb::quota::State;
use braid_proto::pb::{Quota, QuotaListRequest, QuotaListResponse, SchedulerSetRequest};
use braid_proto::quota::setting_name;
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
    limit_bytes: u64,
    state: &'static str,
    /// Its label in metrics.
    id: String,
}

/// Runs one command, and then shows the quotas.
pub async fn run(connection: &mut AdminSession, output: OutputFormat, command: QuotaCommand) -> Result<()> {
    let before = connection.query(QuotaListRequest {}).await?;
    let (prefix, value, verb) = match command {
        QuotaCommand::List => return print(output, &QuotaList::from(before)),
        QuotaCommand::Set { prefix: KeyArg(prefix), bytes } => (prefix, Some(bytes), "set"),
        QuotaCommand::Remove { prefix: KeyArg(prefix) } => (prefix, None, "remove"),
    };
    let what = format!("{verb} the quota of {}", escape(&prefix));
    if value.is_none() && before.quotas.iter().all(|quota| quota.prefix != prefix) {
        bail!("cannot {what}: there is none; `braid admin quota list` shows them");
    }
    let settings = [(setting_name(&prefix), value.map(|bytes| bytes.to_string()).unwrap_or_default())].into();
    connection.execute(SchedulerSetRequest { settings, ..Default::default() }, what).await?;
    if value.is_some_and(|bytes| (1..PRECISE_BYTES_MIN).contains(&bytes)) {
        print_stderr(format_args!(
            "warning: writes count only once they are flushed, so a quota below {} may be exceeded by far\n",
            size(PRECISE_BYTES_MIN)
        ));
    }
    print(output, &QuotaList::from(connection.query(QuotaListRequest {}).await?))
}

impl From<QuotaListResponse> for QuotaList {
    fn from(response: QuotaListResponse) -> Self {
        let view = |quota: &Quota| QuotaView {
            prefix: escape(&quota.prefix),
            id: quota.id.clone(),
            used_bytes: quota.used_bytes,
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
        let mut table = TextTable::new(&["PREFIX", "USED", "LIMIT", "STATE", "ID"]);
        for quota in &self.quotas {
            table.row(vec![
                quota.prefix.clone(),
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
    fn the_list_names_what_keeps_quotas_from_working() {
        let quota = Quota {
            prefix: "/shop/".into(),
            limit_bytes: 8 << 30,
            used_bytes: 7 << 30,
            state: State::NearlyFull.into(),
            id: "0123456789ab".to_owned(),
        };
        let response = QuotaListResponse { quotas: vec![quota], has_auto_compaction: true, ..Default::default() };
        let table = "PREFIX  USED     LIMIT    STATE        ID\n/shop/  7.0 GiB  8.0 GiB  nearly-full  0123456789ab\n";
        assert_eq!(QuotaList::from(response.clone()).text(), table);
        let text = QuotaList::from(QuotaListResponse { has_auto_compaction: false, ..response }).text();
        assert!(text.contains("Automatic compaction is off"), "{text}");
    }
}
