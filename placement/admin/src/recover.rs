//! `braid admin recover`: regions that have lost their quorum for good continue from the replicas that are left.
//!
//! The command shows what it would do, asks for confirmation, has placement decide, and follows until every region serves again. Regions
//! that only appear on the way, such as the right half of a region whose last entry was a split, are decided on as they appear.

use std::io::{self, IsTerminal as _};

use anyhow::Result;
use braid_proto::id::StoreId;
use braid_proto::pb::{LostRegion, LostStore, RecoverRequest, RecoverResponse, RegionCopy};
use serde::Serialize;

use super::answer::{Answer, print};
use super::confirm::confirm;
use super::connection::Connection;
use super::follow::{TaskState, follow};
use super::region::view::RegionShape;
use super::store::list;
use super::table::{Table, count, size, span};
use crate::args::recover::RecoverArgs;
use crate::args::types::Output;

/// The name of the order, for error messages.
const WHAT: &str = "recover";

/// What is given up, and what the regions continue from.
#[derive(Serialize)]
pub struct Recovery {
    lost: Vec<LostStoreView>,
    regions: Vec<Region>,
    /// Keys of which no copy is left.
    #[serde(skip_serializing_if = "String::is_empty")]
    without_copy: String,
    /// Stores with damaged replicas that were not compared.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    damaged: Vec<String>,
    /// Whether it has been carried out.
    done: bool,
}

/// A store that is given up.
#[derive(Serialize)]
struct LostStoreView {
    id: u64,
    name: String,
    silent_seconds: u64,
    /// The newest revision that the store had heard of, if known.
    heard_revision: Option<i64>,
}

/// A region without a quorum.
#[derive(Serialize)]
struct Region {
    #[serde(flatten)]
    shape: RegionShape,
    /// The newest first. The region continues from that one.
    copies: Vec<CopyView>,
}

/// What a store still has of a region.
#[derive(Serialize)]
struct CopyView {
    store: u64,
    learner: bool,
    term: u64,
    last_index: u64,
    applied_index: u64,
    bytes: u64,
    /// The newest that it has applied; 0: unknown.
    revision: i64,
    damaged: bool,
}

/// Runs the command.
pub async fn run(connection: &mut Connection, output: Output, args: RecoverArgs) -> Result<()> {
    let mut lost = Vec::new();
    if !args.lost.is_empty() {
        let stores = list::run(connection).await?;
        lost = args.lost.iter().map(|store| Ok(stores.which(store)?.id)).collect::<Result<_>>()?;
    }
    let plan = connection.order(RecoverRequest { lost, go: false, exactly: false }, WHAT).await?;
    let lost: Vec<u64> = plan.lost.iter().map(|store| store.store_id).collect();
    let mut recovery = Recovery::from(plan);
    if args.dry_run {
        return print(output, &recovery);
    }
    if !args.yes.yes && io::stderr().is_terminal() {
        eprint!("{}", recovery.table());
    }
    confirm(args.yes.yes, &format!("give up {} for good", recovery.stores()), &recovery.risk())?;
    let order = RecoverRequest { lost, go: true, exactly: true };
    connection.order(order.clone(), WHAT).await?;
    let ended = follow(connection, output, args.time_limit(), "the recovery", async |connection: &mut Connection| {
        Ok(task_state(connection.order(order.clone(), WHAT).await?))
    });
    let ended = ended.await?;
    // Some of these keys may have been in regions that appeared only on the way.
    if !recovery.without_copy.is_empty() {
        recovery.without_copy = ended.without_copy;
    }
    recovery.done = true;
    print(output, &recovery)
}

/// The progress, or the last answer.
fn task_state(answer: RecoverResponse) -> TaskState<RecoverResponse> {
    let open = answer.regions.iter().filter(|region| !region.copies.is_empty()).count();
    let (back, all) = (answer.back as usize, answer.decided as usize + open);
    if back == all {
        return TaskState::Ended(answer);
    }
    let said = format!("{back} of {} serve again", count(all as u64, "region"));
    TaskState::Running { share: back as f64 / all as f64, said }
}

impl From<RecoverResponse> for Recovery {
    fn from(answer: RecoverResponse) -> Self {
        Self {
            lost: answer.lost.into_iter().map(LostStoreView::from).collect(),
            regions: answer.regions.into_iter().map(Region::from).collect(),
            without_copy: answer.without_copy,
            damaged: answer.damaged,
            done: false,
        }
    }
}

impl From<LostStore> for LostStoreView {
    fn from(store: LostStore) -> Self {
        let LostStore { store_id: id, name, silent_seconds, heard_revision } = store;
        Self { id, name, silent_seconds, heard_revision: (heard_revision > 0).then_some(heard_revision) }
    }
}

impl From<LostRegion> for Region {
    fn from(region: LostRegion) -> Self {
        let shape = RegionShape::from(&region.region.unwrap_or_default());
        Self { shape, copies: region.copies.into_iter().map(CopyView::from).collect() }
    }
}

impl From<RegionCopy> for CopyView {
    fn from(copy: RegionCopy) -> Self {
        let RegionCopy { store_id: store, learner, term, last_index, applied_index, bytes, revision, damaged, .. } =
            copy;
        Self { store, learner, term, last_index, applied_index, bytes, revision, damaged }
    }
}

impl CopyView {
    /// How far it has come.
    fn age(&self) -> String {
        match (self.revision, self.last_index.saturating_sub(self.applied_index)) {
            (0, _) => format!("t{} i{}", self.term, self.last_index),
            (revision, 0) => format!("revision {revision}"),
            (revision, more) => format!("revision {revision}, +{more} in its log"),
        }
    }

    /// How far this copy is behind the newest.
    fn beside(&self, newest: &Self) -> String {
        let store = StoreId(self.store);
        match newest.last_index.checked_sub(self.last_index).filter(|_| self.term == newest.term) {
            _ if self.damaged => format!("{store} (damaged, up to revision {})", self.revision),
            Some(0) => format!("{store} (the same)"),
            Some(fewer) => format!("{store} ({fewer} behind)"),
            None => format!("{store} (up to t{} i{})", self.term, self.last_index),
        }
    }
}

impl Region {
    fn row(&self, table: &mut Table) {
        let [start, end] = self.shape.bounds();
        let (from, others) = match &self.copies[..] {
            [] => ("nothing is left".to_owned(), String::new()),
            [newest, others @ ..] => {
                let learner = if newest.learner { ", a learner" } else { "" };
                let damaged = if newest.damaged { ", damaged" } else { "" };
                let from = format!("{} ({}{learner}{damaged})", StoreId(newest.store), size(newest.bytes));
                (from, others.iter().map(|copy| copy.beside(newest)).collect::<Vec<_>>().join(", "))
            }
        };
        let upto = self.copies.first().map(CopyView::age);
        table.row(vec![self.shape.name(), start, end, from, upto.unwrap_or_default(), others]);
    }
}

impl Recovery {
    fn table(&self) -> Table {
        let mut table = Table::new(&["REGION", "START", "END", "GOES ON FROM", "UP TO", "OTHER COPIES"]);
        self.regions.iter().for_each(|region| region.row(&mut table));
        table
    }

    /// `n2 (s2) and n3 (s3)`.
    fn stores(&self) -> String {
        if self.lost.is_empty() {
            return "the damaged replicas".to_owned();
        }
        self.lost.iter().map(|lost| StoreId(lost.id).called(&lost.name)).collect::<Vec<_>>().join(" and ")
    }

    /// The regions of which nothing is left.
    fn without_copies(&self) -> Vec<String> {
        self.regions.iter().filter(|region| region.copies.is_empty()).map(|region| region.shape.name()).collect()
    }

    /// The consequences.
    fn risk(&self) -> String {
        let empty = self.without_copies();
        let mut said = format!(
            "{} will continue from one copy each. Writes that are newer than these copies will be missing, even if they were acknowledged.",
            count((self.regions.len() - empty.len()) as u64, "region"),
        );
        if let Some(silent) = self.lost.iter().map(|lost| lost.silent_seconds).min() {
            let heard = self.lost.iter().filter_map(|lost| lost.heard_revision).max();
            let heard = heard.map_or_else(String::new, |revision| format!(", at revision {revision}"));
            said += &format!(" {} went silent at least {} ago{heard}.", self.stores(), span(silent));
        }
        if !self.damaged.is_empty() {
            let stores = self.damaged.join(", ");
            said += &format!(
                " Damaged replicas of {stores} may be newer; they count after a restart with store/ACCEPT-LOSS."
            );
        }
        if !empty.is_empty() {
            said += &format!(" No copy of {} is left.", empty.join(", "));
        }
        if !self.without_copy.is_empty() {
            said += &format!(" There is no copy of the {}.", self.without_copy);
        }
        said + " Stores that are given up can never return: their folders are refused."
    }

    /// What works after the recovery.
    fn outcome(&self) -> String {
        let mut gone = self.without_copies();
        gone.extend((!self.without_copy.is_empty()).then(|| format!("the {}", self.without_copy)));
        match &gone[..] {
            [] => format!("all of them serve again, without {}", self.stores()),
            gone => format!(
                "those with a copy serve again, without {}; only a backup brings back {}",
                self.stores(),
                gone.join(", ")
            ),
        }
    }
}

impl Answer for Recovery {
    fn text(&self) -> String {
        match self.done {
            true => format!("{}{}\n", self.table(), self.outcome()),
            false => format!("{}{}\n", self.table(), self.risk()),
        }
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::Region as KnownRegion;

    use super::*;

    #[test]
    fn what_has_no_copy_does_not_serve_again() {
        let region = |id, copies: usize| LostRegion {
            region: Some(KnownRegion { id, ..KnownRegion::default() }),
            copies: vec![RegionCopy { store_id: 1, ..RegionCopy::default() }; copies],
        };
        let outcome = |regions: Vec<LostRegion>, without_copy: &str| {
            let lost = vec![LostStore { store_id: 2, name: "n2".to_owned(), ..LostStore::default() }];
            let without_copy = without_copy.to_owned();
            let answer = RecoverResponse { lost, regions, without_copy, ..RecoverResponse::default() };
            let text = Recovery { done: true, ..Recovery::from(answer) }.text();
            text.lines().next_back().unwrap_or_default().to_owned()
        };
        assert_eq!(outcome(vec![region(4, 1), region(5, 2)], ""), "all of them serve again, without n2 (s2)");
        assert_eq!(
            outcome(vec![region(4, 1), region(5, 0)], "keys below \"b\""),
            "those with a copy serve again, without n2 (s2); only a backup brings back r5, the keys below \"b\""
        );
    }
}
