//! `braid admin recover`: regions that have lost their quorum for good continue from the replicas that are left.
//!
//! The command shows what it would do, asks for confirmation, has placement decide, and follows until every region serves again. Regions
//! that only appear on the way, such as the right half of a region whose last entry was a split, are decided on as they appear. Keys
//! without any copy get empty regions, but only those that the question has named.

use std::io::{self, IsTerminal as _};

use anyhow::Result;
use braid_control::pb::{LostRegion, LostStore, RecoverRequest, RecoverResponse, RegionCopy};
use braid_proto::id::StoreId;
use braid_proto::key::{KeyRange, TAG_USER, all_leases, strip_user};
use braid_proto::pb::{self};
use serde::Serialize;

use super::confirm::confirm;
use super::connection::AdminSession;
use super::follow::{TaskState, follow};
use super::output::{CommandOutput, print};
use super::region::view::RegionShape;
use super::store::list;
use super::table::{TextTable, count, size, span};
use crate::args::recover::RecoverArgs;
use crate::args::types::OutputFormat;
use crate::key_text::escape;

/// The name of the order, for error messages.
const WHAT: &str = "recover";

/// What is given up, and what the regions continue from.
#[derive(Serialize)]
pub struct RecoveryView {
    lost: Vec<LostStoreView>,
    regions: Vec<LostRegionView>,
    /// Ranges of which no copy is left, and that get empty regions.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    empty: Vec<EmptyRangeView>,
    /// Keys of which no store has a copy, in words.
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
    #[serde(skip)]
    is_removed: bool,
}

/// A region without a quorum.
#[derive(Serialize)]
struct LostRegionView {
    #[serde(flatten)]
    shape: RegionShape,
    /// The newest first. The region continues from that one.
    copies: Vec<CopyView>,
}

/// A range that gets an empty region.
#[derive(Serialize)]
struct EmptyRangeView {
    #[serde(flatten)]
    shape: RegionShape,
    #[serde(skip)]
    keys: KeyRange,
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

pub async fn run(connection: &mut AdminSession, output: OutputFormat, args: RecoverArgs) -> Result<()> {
    let mut lost = Vec::new();
    if !args.lost.is_empty() {
        let stores = list::run(connection).await?;
        lost = args.lost.iter().map(|store| Ok(stores.resolve_lost(store)?.id)).collect::<Result<_>>()?;
    }
    let plan = connection.execute(RecoverRequest { lost, ..RecoverRequest::default() }, WHAT).await?;
    let lost: Vec<u64> = plan.lost.iter().map(|store| store.store_id).collect();
    let order = RecoverRequest { lost, go: true, exactly: true, empty: plan.empty.clone() };
    let mut recovery = RecoveryView::from(plan);
    if args.dry_run {
        return print(output, &recovery);
    }
    if !args.yes.yes && io::stderr().is_terminal() {
        eprint!("{}", recovery.table());
    }
    confirm(args.yes.yes, &format!("permanently remove {}", recovery.stores()), &recovery.risk())?;
    connection.execute(order.clone(), WHAT).await?;
    let ended = follow(connection, output, args.timeout, "the recovery", async |connection: &mut AdminSession| {
        Ok(task_state(connection.execute(order.clone(), WHAT).await?))
    });
    recovery.without_copy = ended.await?.without_copy;
    recovery.done = true;
    print(output, &recovery)
}

/// The progress, or the last answer.
fn task_state(answer: RecoverResponse) -> TaskState<RecoverResponse> {
    let open = answer.regions.iter().filter(|region| !region.copies.is_empty()).count() + answer.empty.len();
    let (back, all) = (answer.back as usize, answer.decided as usize + open);
    if back == all {
        return TaskState::Ended(answer);
    }
    let said = format!("{back} of {} are available again", count(all as u64, "region"));
    TaskState::Running { share: back as f64 / all as f64, said, has_estimate: false }
}

impl From<RecoverResponse> for RecoveryView {
    fn from(answer: RecoverResponse) -> Self {
        let empty = |region: &pb::Region| EmptyRangeView { shape: RegionShape::from(region), keys: region.range() };
        Self {
            empty: answer.empty.iter().map(empty).collect(),
            lost: answer.lost.into_iter().map(LostStoreView::from).collect(),
            regions: answer.regions.into_iter().map(LostRegionView::from).collect(),
            without_copy: answer.without_copy,
            damaged: answer.damaged,
            done: false,
        }
    }
}

fn titles<'a>(stores: impl IntoIterator<Item = &'a LostStoreView>) -> String {
    stores.into_iter().map(|lost| StoreId(lost.id).with_name(&lost.name)).collect::<Vec<_>>().join(" and ")
}

impl From<LostStore> for LostStoreView {
    fn from(store: LostStore) -> Self {
        let LostStore { store_id: id, name, silent_seconds, heard_revision, is_removed } = store;
        Self { id, name, silent_seconds, heard_revision: (heard_revision > 0).then_some(heard_revision), is_removed }
    }
}

impl From<LostRegion> for LostRegionView {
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

impl LostRegionView {
    fn row(&self, table: &mut TextTable) {
        let [start, end] = self.shape.bounds();
        let (from, others) = match &self.copies[..] {
            [] => ("no replica left".to_owned(), String::new()),
            [newest, others @ ..] => {
                let learner = if newest.learner { ", a learner" } else { "" };
                let damaged = if newest.damaged { ", damaged" } else { "" };
                // A store estimates sizes by the blocks of its files, so a few keys may count as nothing.
                let size = if newest.bytes == 0 { "under 1 MiB".to_owned() } else { size(newest.bytes) };
                let from = format!("{} ({size}{learner}{damaged})", StoreId(newest.store));
                (from, others.iter().map(|copy| copy.beside(newest)).collect::<Vec<_>>().join(", "))
            }
        };
        let upto = self.copies.first().map(CopyView::age);
        table.row(vec![self.shape.name(), start, end, from, upto.unwrap_or_default(), others]);
    }
}

impl EmptyRangeView {
    /// The command that restores just these keys, unless the range has only leases.
    fn restore(&self) -> Option<String> {
        let keys = self.keys.intersect(&KeyRange { start: vec![TAG_USER].into(), end: vec![TAG_USER + 1].into() });
        let bound = |internal| strip_user(internal).filter(|key| !key.is_empty());
        // A quote would end the word for a shell.
        let flag = |name: &str, key: &[u8]| format!(" --{name}='{}'", escape(key).replace('\'', "\\x27"));
        let from = flag("from", bound(&keys.start).as_deref().unwrap_or(&[0]));
        let to = bound(&keys.end).map(|key| flag("to", &key)).unwrap_or_default();
        (!keys.is_empty()).then(|| format!("braid restore BACKUP{from}{to}"))
    }
}

impl RecoveryView {
    fn table(&self) -> TextTable {
        let mut table = TextTable::new(&["REGION", "START", "END", "GOES ON FROM", "UP TO", "OTHER COPIES"]);
        self.regions.iter().for_each(|region| region.row(&mut table));
        for [start, end] in self.empty.iter().map(|empty| empty.shape.bounds()) {
            table.row(vec!["new".to_owned(), start, end, "nothing: empty".to_owned(), String::new(), String::new()]);
        }
        table
    }

    /// `n2 (s2) and n3 (s3)`.
    fn stores(&self) -> String {
        if self.lost.is_empty() {
            return "the damaged replicas".to_owned();
        }
        titles(&self.lost)
    }

    fn risk(&self) -> String {
        let mut said = Vec::new();
        if !self.regions.is_empty() {
            said.push(format!(
                "{} will be recovered from one replica each. Writes newer than these replicas will be lost, even if they were acknowledged.",
                count(self.regions.len() as u64, "region"),
            ));
        }
        if !self.empty.is_empty() {
            said.push(format!(
                "All keys of {} without a surviving replica will be lost.",
                count(self.empty.len() as u64, "range")
            ));
        } else if !self.without_copy.is_empty() {
            said.push(format!("No replica survives for the {}.", self.without_copy));
        }
        if self.empty.iter().any(|empty| empty.keys.overlaps(&all_leases())) {
            said.push("Leases are lost with them, so their keys will be deleted in all regions.".to_owned());
        }
        let (removed, failed): (Vec<&LostStoreView>, Vec<_>) = self.lost.iter().partition(|lost| lost.is_removed);
        if let Some(silent) = failed.iter().map(|lost| lost.silent_seconds).min() {
            let heard = failed.iter().filter_map(|lost| lost.heard_revision).max();
            let heard = heard.map_or_else(String::new, |revision| format!(", at revision {revision}"));
            said.push(format!("{} became unresponsive at least {} ago{heard}.", titles(failed), span(silent)));
        }
        if !removed.is_empty() {
            said.push(format!("{} had been removed before.", titles(removed)));
        }
        if !self.damaged.is_empty() {
            let stores = self.damaged.join(", ");
            said.push(format!(
                "Damaged replicas of {stores} may be newer; they are considered after a restart with store/ACCEPT-LOSS."
            ));
        }
        said.push("Removed stores can never rejoin: their data directories are rejected.".to_owned());
        said.join(" ")
    }

    /// What works after the recovery, and what is left to do.
    fn outcome(&self) -> String {
        let mut said = match self.without_copy.as_str() {
            "" => format!("all of them are available again, without {}", self.stores()),
            keys => format!(
                "those with a replica are available again, without {}; the {keys} have no region yet: run this command again",
                self.stores()
            ),
        };
        let commands: Vec<String> = self.empty.iter().filter_map(EmptyRangeView::restore).collect();
        if !commands.is_empty() {
            said += &format!("\nthe new regions are empty; to fill them from a backup:\n{}", commands.join("\n"));
        }
        said
    }
}

impl CommandOutput for RecoveryView {
    fn text(&self) -> String {
        match self.done {
            true => format!("{}{}\n", self.table(), self.outcome()),
            false => format!("{}{}\n", self.table(), self.risk()),
        }
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::key::{lease_key, user_key};
    use bytes::Bytes;

    use super::*;

    fn recovery(empty: &[(Bytes, Bytes)], without_copy: &str) -> RecoveryView {
        let lost = vec![LostStore { store_id: 2, name: "n2".to_owned(), ..LostStore::default() }];
        let empty = empty.iter().cloned().map(|(start, end)| pb::Region { start, end, ..Default::default() }).collect();
        let without_copy = without_copy.to_owned();
        RecoveryView::from(RecoverResponse { lost, empty, without_copy, ..RecoverResponse::default() })
    }

    #[test]
    fn a_copy_that_is_too_small_to_measure_is_not_shown_as_empty() {
        let regions = vec![LostRegion { region: None, copies: vec![RegionCopy { store_id: 1, ..Default::default() }] }];
        let text = RecoveryView::from(RecoverResponse { regions, ..Default::default() }).text();
        assert!(text.contains("s1 (under 1 MiB)"), "{text}");
    }

    #[test]
    fn a_store_that_was_removed_earlier_is_not_called_unresponsive() {
        let store = |store_id, name: &str, silent_seconds, is_removed| LostStore {
            store_id,
            name: name.to_owned(),
            silent_seconds,
            is_removed,
            ..LostStore::default()
        };
        let lost = vec![store(2, "n2", 18, false), store(9, "disk4", 5, true)];
        let risk = RecoveryView::from(RecoverResponse { lost, ..Default::default() }).risk();
        assert!(
            risk.starts_with("n2 (s2) became unresponsive at least 18 s ago. disk4 (s9) had been removed before."),
            "{risk}"
        );
    }

    #[test]
    fn what_has_no_region_does_not_serve_again() {
        assert_eq!(recovery(&[], "").outcome(), "all of them are available again, without n2 (s2)");
        assert_eq!(
            recovery(&[], "keys below \"b\"").outcome(),
            "those with a replica are available again, without n2 (s2); the keys below \"b\" have no region yet: run this command again"
        );
    }

    #[test]
    fn each_empty_range_with_keys_gets_its_command_and_lost_leases_are_named() {
        let ranges = [
            (Bytes::new(), lease_key(7)),
            (lease_key(9), user_key(b"b")),
            (user_key(b"it's"), user_key(b"m\xff")),
            (user_key(b"x"), Bytes::new()),
        ];
        let outcome = recovery(&ranges, "").outcome();
        let commands: Vec<&str> =
            outcome.lines().filter_map(|line| line.strip_prefix("braid restore BACKUP ")).collect();
        assert_eq!(commands, [r"--from='\x00' --to='b'", r"--from='it\x27s' --to='m\xff'", "--from='x'"]);
        let names_leases = |ranges| recovery(ranges, "").risk().contains("Leases are lost");
        assert_eq!([&ranges[..1], &ranges[2..]].map(names_leases), [true, false]);
    }
}
