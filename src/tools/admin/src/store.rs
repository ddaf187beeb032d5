//! `braid admin store`.

use std::collections::HashMap;

use anyhow::{Result, bail, ensure};
use braid_control::pb::dry_run_request::Order;
use braid_control::pb::{StoreRemoveRequest, StoreSetRequest};
use braid_proto::id::StoreId;

use super::connection::AdminSession;
use super::dry_run;
use super::output::print;
use super::table::span;
use crate::args::store::{LabelChange, StoreCommand};
use crate::args::types::OutputFormat;

mod drain;
mod evict;
mod label;
pub mod list;
pub mod room;
pub mod view;

use list::StoreList;
use view::StoreShow;

/// Runs one command. Commands that change something then show the store.
pub async fn run(connection: &mut AdminSession, output: OutputFormat, command: StoreCommand) -> Result<()> {
    let stores = list::run(connection).await?;
    let id = match command {
        StoreCommand::List { all } => return print(output, &StoreList { all, ..stores }),
        StoreCommand::Show { store } => stores.resolve(&store)?.id,
        StoreCommand::Label { store, labels } => {
            let store_id = stores.resolve(&store)?.id;
            label::set(connection, &stores, store_id, changes(labels)?).await?;
            store_id
        }
        StoreCommand::Weight { store, weight } => {
            let store_id = stores.resolve(&store)?.id;
            let request = StoreSetRequest { store_id, weight: Some(weight), ..Default::default() };
            connection.execute(request, format_args!("weight {}", StoreId(store_id))).await?;
            store_id
        }
        StoreCommand::EvictLeaders { store, stop, wait } => {
            let store = stores.resolve(&store)?;
            match stop {
                true => evict::stop(connection, store).await?,
                false => evict::begin(connection, output, store, wait).await?,
            }
            store.id
        }
        StoreCommand::Drain { store, stop: true, .. } => {
            return drain::stop(connection, output, stores.resolve(&store)?.id).await;
        }
        StoreCommand::Drain { store, and_higher: true, wait, yes, .. } => {
            let drained = drain::begin(connection, output, stores.numbered_from(&store)?, wait, yes).await?;
            return print(output, &StoreList { stores: drained, all: true, ..StoreList::default() });
        }
        StoreCommand::Drain { store, wait, yes, .. } => {
            let store = stores.resolve(&store)?;
            ensure!(
                !store.is_removed(),
                "cannot drain {}: it has been removed, and its replicas are rebuilt elsewhere",
                store.title()
            );
            let drained = drain::begin(connection, output, vec![store], wait, yes).await?;
            return drained.into_iter().try_for_each(|store| print(output, &StoreShow { store }));
        }
        StoreCommand::Remove { store, force, yes } => {
            let store = stores.resolve(&store)?;
            let (request, what) =
                (StoreRemoveRequest { store_id: store.id, force }, format!("remove {}", store.title()));
            if !yes.yes {
                let mut verdict = dry_run::accepted(connection, Order::StoreRemove(request), &what).await?;
                let heard = span(store.seconds_since_heartbeat);
                let state =
                    format!("{} is {}, last heard from {heard} ago. {}", store.title(), store.state, verdict.effect);
                verdict.effect = state.trim_end().to_owned();
                dry_run::confirm_risks(&what, &verdict)?;
            }
            connection.execute(request, what).await?;
            store.id
        }
    };
    let store = list::run(connection).await?.by_id(id)?.clone();
    print(output, &StoreShow { store })
}

fn changes(labels: Vec<LabelChange>) -> Result<HashMap<String, String>> {
    let mut changes = HashMap::new();
    for LabelChange { name, value } in labels {
        if changes.contains_key(&name) {
            bail!("label {name} is specified more than once");
        }
        changes.insert(name, value);
    }
    Ok(changes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_is_given_once() {
        let read = |texts: &[&str]| changes(texts.iter().map(|text| text.parse().unwrap()).collect());
        let both = read(&["zone=a", "rack="]).unwrap();
        assert_eq!((both["zone"].as_str(), both["rack"].as_str()), ("a", ""));
        assert_eq!(read(&["a=1", "a="]).unwrap_err().to_string(), "label a is specified more than once");
    }
}
