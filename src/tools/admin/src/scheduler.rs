//! `braid admin scheduler`.

use anyhow::Result;
use braid_control::pb::{SchedulerListRequest, SchedulerListResponse, SchedulerSetRequest};
use braid_proto::quota;

use super::connection::AdminSession;
use super::output::print;
use crate::args::scheduler::SchedulerCommand;
use crate::args::types::OutputFormat;

pub mod list;
mod set;
pub mod settings;

use list::{SchedulerList, SchedulerView};
use settings::{SettingList, SettingView};

/// Runs one command. Commands that change something then show the schedulers.
pub async fn run(connection: &mut AdminSession, output: OutputFormat, command: SchedulerCommand) -> Result<()> {
    match command {
        SchedulerCommand::List => {}
        SchedulerCommand::Pause { names } => {
            let what = format!("pause {}", names.join(", "));
            connection.execute(SchedulerSetRequest { pause: names, ..Default::default() }, what).await?;
        }
        SchedulerCommand::Resume { names } => {
            let what = format!("resume {}", names.join(", "));
            connection.execute(SchedulerSetRequest { resume: names, ..Default::default() }, what).await?;
        }
        SchedulerCommand::Set { settings, yes } => {
            return print(output, &set::run(connection, settings, yes).await?);
        }
        SchedulerCommand::Settings => return print(output, &shown(connection).await?.1),
    }
    print(output, &shown(connection).await?.0)
}

pub async fn shown(connection: &mut AdminSession) -> Result<(SchedulerList, SettingList)> {
    let SchedulerListResponse { schedulers, settings, .. } = connection.query(SchedulerListRequest {}).await?;
    let schedulers = schedulers.into_iter().map(SchedulerView::from).collect();
    let settings =
        settings.into_iter().filter(|setting| !quota::is_setting(&setting.name)).map(SettingView::from).collect();
    Ok((SchedulerList { schedulers }, SettingList { settings }))
}
