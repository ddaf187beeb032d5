//! `braid admin operator`.

use anyhow::{Context as _, Result};
use braid_control::pb::OperatorCancelRequest;
use braid_proto::id::RegionId;
use serde::Serialize;

use super::confirm::confirm;
use super::connection::AdminSession;
use super::output::{CommandOutput, print};
use super::table::count;
use crate::args::scheduler::{CancelArgs, OperatorCommand};
use crate::args::types::OutputFormat;

pub mod follow;
pub mod list;
pub mod view;

pub async fn run(connection: &mut AdminSession, output: OutputFormat, command: OperatorCommand) -> Result<()> {
    match command {
        OperatorCommand::List { ended, region } => {
            print(output, &list::run(connection, ended, region.map(|region| region.0)).await?)
        }
        OperatorCommand::Cancel(args) => print(output, &cancel(connection, args).await?),
    }
}

#[derive(Serialize)]
struct CancelCount {
    cancelled: u32,
}

async fn cancel(connection: &mut AdminSession, args: CancelArgs) -> Result<CancelCount> {
    let (region_id, what) = if args.all {
        let what = "cancel all operators".to_owned();
        let risk = "All running operators stop at their current step. Schedulers that are not paused will start new ones for any remaining \
                    work.";
        confirm(args.yes.yes, &what, risk)?;
        (0, what)
    } else {
        let region = args.region.context("specify a region or --all")?.0;
        (region, format!("cancel the operator of {}", RegionId(region)))
    };
    let answer = connection.execute(OperatorCancelRequest { region_id }, what).await?;
    Ok(CancelCount { cancelled: answer.cancelled })
}

impl CommandOutput for CancelCount {
    fn text(&self) -> String {
        format!("{} cancelled\n", count(self.cancelled.into(), "operator"))
    }
}
