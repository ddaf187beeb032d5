//! `braid admin region`.

use anyhow::Result;
use braid_control::pb::dry_run_request::Order;
use braid_control::pb::region_plan_request::Plan;
use braid_control::pb::{AddPeer, MergeInto, MovePeer, RegionPlanRequest, RemovePeer};
use braid_proto::id::{RegionId, StoreId};

use super::connection::AdminSession;
use super::dry_run;
use super::output::print;
use super::store;
use crate::args::ConfirmArgs;
use crate::args::region::RegionCommand;
use crate::args::store::StoreSelector;
use crate::args::types::{IdArg, OutputFormat};

mod check;
mod list;
mod plan;
mod scatter;
mod show;
mod split;
mod totals;
mod transfer_leader;
pub mod view;

pub async fn run(connection: &mut AdminSession, output: OutputFormat, command: RegionCommand) -> Result<()> {
    match command {
        RegionCommand::List(flags) => {
            let store_id = match &flags.store {
                Some(which) => store_id(connection, which).await?,
                None => 0,
            };
            print(output, &list::run(connection, &flags, store_id).await?)
        }
        RegionCommand::Show { id } => print(output, &show::by_id(connection, id.0).await?),
        RegionCommand::AtKey { key } => print(output, &show::at_key(connection, &key).await?),
        RegionCommand::Check { region } => {
            let check = check::run(connection, output, region.map(|region| region.0)).await?;
            print(output, &check)?;
            check.verdict()
        }
        RegionCommand::Split(args) if args.at.len() + args.key.len() > 1 || args.keys_from.is_some() => {
            print(output, &split::split_at_keys(connection, args).await?)
        }
        RegionCommand::Split(args) => print(output, &split::run(connection, args).await?),
        RegionCommand::Merge { id: IdArg(region_id), into: IdArg(target_id), wait } => {
            let what = format!("merge {} into {}", RegionId(region_id), RegionId(target_id));
            plan::run(connection, output, Plan::Merge(MergeInto { region_id, target_id }), &what, wait).await
        }
        RegionCommand::TransferLeader { id, to } => {
            let to = store_id(connection, &to).await?;
            print(output, &transfer_leader::run(connection, id.0, to).await?)
        }
        RegionCommand::AddPeer { id: IdArg(region_id), store, wait } => {
            let store_id = store_id(connection, &store).await?;
            let what = format!("add a peer of {} on {}", RegionId(region_id), StoreId(store_id));
            plan::run(connection, output, Plan::AddPeer(AddPeer { region_id, store_id }), &what, wait).await
        }
        RegionCommand::RemovePeer { id: IdArg(region_id), store, wait, yes } => {
            let store_id = store_id(connection, &store).await?;
            let what = format!("remove the peer of {} on {}", RegionId(region_id), StoreId(store_id));
            let plan = Plan::RemovePeer(RemovePeer { region_id, store_id });
            confirm(connection, plan, &what, yes).await?;
            plan::run(connection, output, plan, &what, wait).await
        }
        RegionCommand::MovePeer { id: IdArg(region_id), from, to, wait, yes } => {
            let stores = store::list::run(connection).await?;
            let (from_store, to_store) = (stores.resolve(&from)?.id, stores.resolve(&to)?.id);
            let (from, to) = (StoreId(from_store), StoreId(to_store));
            let what = format!("move the peer of {} from {from} to {to}", RegionId(region_id));
            let plan = Plan::MovePeer(MovePeer { region_id, from_store, to_store });
            confirm(connection, plan, &what, yes).await?;
            plan::run(connection, output, plan, &what, wait).await
        }
        RegionCommand::Scatter(args) => print(output, &scatter::run(connection, args).await?),
    }
}

async fn store_id(connection: &mut AdminSession, which: &StoreSelector) -> Result<u64> {
    Ok(store::list::run(connection).await?.resolve(which)?.id)
}

/// Has the administrator accept the risks of `plan`.
async fn confirm(connection: &mut AdminSession, plan: Plan, what: &str, yes: ConfirmArgs) -> Result<()> {
    if yes.yes {
        return Ok(());
    }
    let order = Order::RegionPlan(RegionPlanRequest { plan: Some(plan) });
    dry_run::confirm_risks(what, &dry_run::accepted(connection, order, what).await?)
}
