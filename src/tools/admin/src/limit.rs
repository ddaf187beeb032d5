//! `braid admin limit`.

use anyhow::{Result, bail};
use braid_control::pb::{QuotaListRequest, SchedulerSetRequest};
use braid_proto::pb::RequestLimit;
use braid_proto::quota::{REQUEST_LIMIT, escape, setting_of};
use serde::Serialize;

use crate::args::quota::LimitCommand;
use crate::args::types::OutputFormat;
use crate::connection::AdminSession;
use crate::output::{CommandOutput, print};
use crate::stderr::print_stderr;
use crate::table::TextTable;

#[derive(Serialize)]
struct LimitList {
    limits: Vec<LimitView>,
}

#[derive(Serialize)]
struct LimitView {
    user: String,
    requests: u32,
    state: String,
}

/// Runs one command, and shows the limits that it is about.
pub async fn run(connection: &mut AdminSession, output: OutputFormat, command: LimitCommand) -> Result<()> {
    let mut limits = connection.query(QuotaListRequest {}).await?.request_limits;
    let (user, value, verb) = match command {
        LimitCommand::List => return print(output, &LimitList::from(limits)),
        LimitCommand::Set { limited_user, requests } => (limited_user, requests.to_string(), "set"),
        LimitCommand::Remove { limited_user } => (limited_user, String::new(), "remove"),
    };
    let what = format!("{verb} the limit of \"{}\"", escape(user.as_bytes()));
    if value.is_empty() && limits.iter().all(|limit| limit.user != user) {
        bail!("cannot {what}: there is none; `braid admin limit list` shows them");
    }
    let settings = [(setting_of(REQUEST_LIMIT, user.as_bytes()), value)].into();
    connection.execute(SchedulerSetRequest { settings, ..Default::default() }, what).await?;
    limits = connection.query(QuotaListRequest {}).await?.request_limits;
    limits.retain(|limit| limit.user == user);
    if let Some(limit) = limits.iter().find(|limit| !limit.inactive.is_empty()) {
        print_stderr(format_args!("warning: the limit is stored, but has no effect at present: {}\n", limit.inactive));
    }
    print(output, &LimitList::from(limits))
}

impl From<Vec<RequestLimit>> for LimitList {
    fn from(limits: Vec<RequestLimit>) -> Self {
        let view = |RequestLimit { user, requests, inactive }| LimitView {
            user,
            requests,
            state: if inactive.is_empty() { "active".to_owned() } else { inactive },
        };
        Self { limits: limits.into_iter().map(view).collect() }
    }
}

impl CommandOutput for LimitList {
    fn text(&self) -> String {
        let mut table = TextTable::new(&["USER", "REQUESTS", "STATE"]);
        for limit in &self.limits {
            table.row(vec![limit.user.clone(), limit.requests.to_string(), limit.state.clone()]);
        }
        table.to_string()
    }
}
