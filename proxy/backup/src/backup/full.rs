//! A full backup: all versions of all keys at one revision, in parts, some of them in parallel.
//!
//! 1. Choose a revision, have the cluster keep its history, write leases, users, roles and settings, and record where the keys are
//!    divided (`begun`).
//! 2. Read each part in whatever order it arrives, sort it by revision on this machine's disk, compress it, write it, and then record its
//!    details (`keys-07.done`).
//! 3. Get the cluster's own hash, and write the manifest.
//!
//! Every file name contains the id of its run, so runs never overwrite or delete each other's files (`braid backup prune` deletes leftovers
//! after a day). If a run finds an unfinished backup that no other run is writing, and its revision can still be read, it continues with
//! the missing parts.

use std::collections::HashSet;
use std::io::{self, BufWriter};
use std::sync::Arc;

use anyhow::{Context as _, Result};
use braid_archive::block::{Seal, Writer};
use braid_archive::manifest::{Manifest, Moment, Part, hex, unhex};
use braid_archive::name::Name;
use braid_command::client::Client;
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::pb::archival_client::ArchivalClient;
use braid_proto::pb::{KeyVersion, ReadVersionsRequest, RestoredChange};
use braid_snapshot::spool::{Spool, Spooled};
use braid_store_core::hash::EMPTY_HASH;
use braid_world::pace::Pace;
use braid_world::world;
use bytes::Bytes;
use futures::stream::{self, StreamExt as _};
use indicatif::{ProgressBar, ProgressStyle};
use prost::Message as _;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tonic::Status;

use super::alive::Sign;
use super::history::{History, OtherCluster, must_be};
use super::others::{self, Reading};
use super::place::{Files, Place};
use crate::calls;

/// Parts that are read in parallel. Each uses 32 MiB of memory for sorting.
const AT_ONCE: usize = 4;
/// Pages read ahead of sorting.
const PAGES_READY: usize = 2;
/// Compressed pieces waiting to be written, and their size in bytes.
const PIECES_READY: usize = 2;
const PIECE_BYTES: usize = 512 << 10;
/// Prefixes of file names: files with keys; the file with leases, users, roles and settings; and the record of where the keys are divided.
/// The run's id follows, except in files from the first versions.
const KEYS: &str = "keys-";
pub const OTHERS: &str = "others";
const BEGUN: &str = "begun";
/// Suffix of the names of records about written parts.
const DONE: &str = ".done";
/// The progress bar.
const READ: &str = "{msg}, {bytes} read, {elapsed}";

/// What a run needs to continue a backup.
#[derive(Serialize, Deserialize)]
struct ResumeState {
    /// The keys at which the data is divided, in hexadecimal.
    cuts: Vec<String>,
    /// The file with leases, users, roles and settings, and when they were read. Version 0.1.0 writes it last.
    others: Option<(Part, Moment)>,
}

/// A part that has been written.
#[derive(Debug, Serialize, Deserialize)]
struct FinishedPart {
    part: Part,
    changes: u64,
    /// Leases of live keys, in case version 0.1.0 continues the backup.
    leases: HashSet<i64>,
    /// Versions that were replaced at or before this revision may be missing.
    floor: i64,
}

/// What every part needs.
pub struct Work {
    pub client: Arc<Client>,
    pub place: Place,
    pub pace: Pace,
}

/// A new id for a backup run.
pub fn word() -> String {
    format!("{:08x}", world::draw() as u32)
}

pub fn has_keys(part: &Part) -> bool {
    !part.name.starts_with(OTHERS)
}

/// The work to do.
struct Plan {
    history: History,
    name: Name,
    cuts: Vec<String>,
    others: (Part, Moment),
    /// Parts that exist already.
    done: Vec<FinishedPart>,
}

/// Makes a full backup of `cluster`, or completes `unfinished`, which no other run is writing. `newest` is the newest finished one.
pub async fn make(
    work: &Arc<Work>,
    cluster: u64,
    newest: Option<Name>,
    unfinished: Option<(Name, Files)>,
    with_hash: bool,
) -> Result<(Name, Manifest)> {
    let run = word();
    let continued = match unfinished {
        Some((name, files)) => go_on(work, name, &files).await?,
        None => None,
    };
    let (sign, plan) = match continued {
        Some(plan) => (Sign::give(&work.place, plan.name, &run).await?, plan),
        None => begin(work, cluster, newest, &run).await?,
    };
    let name = plan.name;
    let manifest = write(work, plan, &run, with_hash).await?;
    sign.end().await;
    // Deletes this run's records only, never files of other runs.
    let is_note = |file: &String| file.contains(&run) && manifest.files.iter().all(|part| part.name != *file);
    let notes: Vec<String> = work.place.files(name).await?.into_keys().filter(is_note).collect();
    work.place.delete(name, &notes).await?;
    Ok((name, manifest))
}

async fn begin(work: &Work, cluster: u64, newest: Option<Name>, run: &str) -> Result<(Sign, Plan)> {
    let history = History::keep(&work.client, 0).await?;
    let said = &history.said;
    if said.cluster_id != cluster {
        return Err(OtherCluster { cluster, other: said.cluster_id }.into());
    }
    let Reading { moment, others } = others::read(work, cluster, said.revision).await?;
    let moment = newest.map_or(moment, |newest| moment.after(newest));
    let name = Name { cluster, revision: moment.revision, after: 0, time: moment.time };
    let cuts: Vec<String> = said.cuts.iter().map(|cut| hex(cut)).collect();
    let sign = Sign::give(&work.place, name, run).await?;
    let others = (others::put(work, name, run, others).await?, moment);
    let begun = serde_json::to_vec(&ResumeState { cuts: cuts.clone(), others: Some(others.clone()) })?;
    work.place.put(name, &format!("{BEGUN}-{run}"), begun).await?;
    Ok((sign, Plan { history, name, cuts, others, done: Vec::new() }))
}

/// Continues the interrupted backup, if that is possible.
async fn go_on(work: &Work, name: Name, files: &Files) -> Result<Option<Plan>> {
    let shown = work.place.shown(name);
    let history = History::keep(&work.client, name.revision).await?;
    let begun = match files.keys().find(|file| file.starts_with(BEGUN)).filter(|_| history.is_there()) {
        Some(file) => work.place.get_if_there(name, file).await?,
        None => None,
    };
    let begun = begun.map(|begun| serde_json::from_slice::<ResumeState>(&begun)).transpose().context(BEGUN)?;
    let is_there = |part: &Part| files.get(&part.name) == Some(&part.bytes);
    let begun = begun.and_then(|begun| Some((begun.cuts, begun.others.filter(|(part, _)| is_there(part))?)));
    let Some((cuts, others)) = begun else {
        super::say(format_args!(
            "{shown} was interrupted and cannot be resumed: starting again; braid backup prune deletes it after a day"
        ));
        return Ok(None);
    };
    let mut done = Vec::<FinishedPart>::new();
    for file in files.keys().filter(|file| file.ends_with(DONE)) {
        let Some(note) = work.place.get_if_there(name, file).await? else { continue };
        let note: FinishedPart = serde_json::from_slice(&note).with_context(|| file.clone())?;
        // Several runs may have written the same part.
        if is_there(&note.part) && done.iter().all(|done| done.part.from != note.part.from) {
            done.push(note);
        }
    }
    super::say(format_args!("continuing {shown}, which has {} parts already", done.len()));
    Ok(Some(Plan { history, name, cuts, others, done }))
}

/// Writes the missing parts, and then the manifest.
async fn write(work: &Arc<Work>, plan: Plan, run: &str, with_hash: bool) -> Result<Manifest> {
    let Plan { history, name, cuts, others, done: mut all } = plan;
    let bar = ProgressBar::no_length().with_style(ProgressStyle::with_template(READ)?);
    let show = |done: usize| bar.set_message(format!("{done} of {} parts", cuts.len() + 1));
    let mut parts = Vec::new();
    let ranges = [""].into_iter().chain(cuts.iter().map(String::as_str));
    let ends = cuts.iter().map(String::as_str).chain([""]);
    // If runs have divided the keys differently, only parts that fit this division are used.
    all.retain(|done| ranges.clone().zip(ends.clone()).any(|range| range == (&done.part.from[..], &done.part.to[..])));
    for (at, (from, to)) in ranges.zip(ends).enumerate() {
        if all.iter().any(|done| done.part.from == from) {
            continue;
        }
        let file = format!("{KEYS}{at:02}-{run}");
        let part = Part { name: file, bytes: 0, check: 0, from: from.to_owned(), to: to.to_owned() };
        parts.push(read_part(work, name, part, at + 1, history.said.compacted, &bar));
    }
    show(all.len());
    let mut reading = stream::iter(parts).buffer_unordered(AT_ONCE);
    while let Some(done) = reading.next().await {
        all.push(done?);
        show(all.len());
    }
    bar.finish_and_clear();
    all.sort_by(|one, other| one.part.from.cmp(&other.part.from));
    end(work, &history, name, all, others, with_hash).await
}

/// Reads one part and writes it. Each `turn` uses another endpoint.
async fn read_part(
    work: &Work,
    backup: Name,
    mut part: Part,
    turn: usize,
    compacted: i64,
    bar: &ProgressBar,
) -> Result<FinishedPart> {
    let request = ReadVersionsRequest { revision: backup.revision, start: unhex(&part.from), end: unhex(&part.to) };
    // Each server reads from its own replicas.
    let sorted = work.client.ask_in_turn(turn, async |session| {
        must_be(backup.cluster, &session).await?;
        let mut archival = ArchivalClient::new(session.channel.clone()).max_decoding_message_size(usize::MAX);
        let mut answers = archival.read_versions(session.request(request.clone())).await?.into_inner();
        let (pages, read) = mpsc::channel(PAGES_READY);
        let sorting = tokio::task::spawn_blocking(move || sort(read));
        let mut floor = None;
        while let Some(answer) = answers.message().await? {
            let bytes = answer.encoded_len();
            bar.inc(bytes as u64);
            work.pace.took(bytes).await;
            floor = floor.max(answer.floor);
            if pages.send(answer.versions).await.is_err() {
                break;
            }
        }
        drop(pages);
        // A stream without its final message was cut off.
        let spooled = sorting.await.map_err(io::Error::other).and_then(|sorted| sorted);
        match (spooled, floor) {
            (Ok(spooled), Some(floor)) => Ok(Ok(spooled.above(floor.max(compacted)))),
            (Ok(_), None) => Err(Status::unavailable("the response was truncated")),
            (Err(error), _) => Ok(Err(error)),
        }
    });
    let sorted = sorted.await?.context("cannot sort on local disk; set TMPDIR to use another directory")?;
    let (floor, leases) = (sorted.floor(), sorted.leases());
    let (pieces, mut packed) = mpsc::channel(PIECES_READY);
    let packing = tokio::task::spawn_blocking(move || pack(sorted, Pieces(pieces)));
    let mut file = work.place.begin(backup, &part.name)?;
    while let Some(piece) = packed.recv().await {
        file.add(piece).await?;
    }
    let (seal, changes) = packing.await?.context("cannot compress")?;
    file.end().await?;
    (part.bytes, part.check) = (seal.bytes, seal.check);
    let done = FinishedPart { part, changes, leases, floor };
    work.place.put(backup, &format!("{}{DONE}", done.part.name), serde_json::to_vec(&done)?).await?;
    Ok(done)
}

fn sort(mut pages: mpsc::Receiver<Vec<KeyVersion>>) -> io::Result<Spooled> {
    let mut spool = Spool::beside_nobody(std::env::temp_dir());
    while let Some(page) = pages.blocking_recv() {
        spool.add(page)?;
    }
    spool.finish()
}

/// Passes on compressed data piece by piece.
struct Pieces(mpsc::Sender<Bytes>);

impl io::Write for Pieces {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sent = self.0.blocking_send(Bytes::copy_from_slice(bytes));
        sent.map(|()| bytes.len()).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes the sorted versions as a file.
fn pack(mut sorted: Spooled, out: Pieces) -> io::Result<(Seal, u64)> {
    let mut writer = Writer::begin(BufWriter::with_capacity(PIECE_BYTES, out))?;
    let (floor, mut changes, mut body) = (sorted.floor(), 0, Vec::new());
    let mut rows = sorted.read()?;
    while let Some(head) = rows.next()? {
        rows.body(&mut body)?;
        if head.is_shown_from(floor) {
            let kv = Some(KeyValue::decode(&body[..]).map_err(io::Error::other)?);
            let sub = u32::try_from(head.place.sub).map_err(io::Error::other)?;
            writer.change(head.place.revision, RestoredChange { kv, sub, deleted: head.place.deleted })?;
            changes += 1;
        }
    }
    let (_, seal) = writer.finish()?;
    Ok((seal, changes))
}

/// Writes the manifest.
async fn end(
    work: &Work,
    history: &History,
    name: Name,
    all: Vec<FinishedPart>,
    (others, moment): (Part, Moment),
    with_hash: bool,
) -> Result<Manifest> {
    work.client.ask(async |session| must_be(name.cluster, &session).await).await?;
    let hash = if with_hash { hash(&work.client, name.revision).await? } else { None };
    let floor = all.iter().map(|done| done.floor).fold(history.said.compacted, i64::max);
    let changes = all.iter().map(|done| done.changes).sum();
    let files = all.into_iter().map(|done| done.part).chain([others]).collect();
    let manifest = Manifest {
        revision: name.revision,
        compacted: floor,
        changes,
        hash,
        moments: vec![moment],
        files,
        ..Manifest::default()
    };
    let manifest = manifest.made_at(name.time);
    work.place.finish(name, &manifest).await?;
    Ok(manifest)
}

/// The cluster's hash of its keys at `revision`; `None` if that has been compacted in the meantime.
pub async fn hash(client: &Client, revision: i64) -> Result<Option<u32>> {
    let spinner = ProgressBar::new_spinner().with_message("the cluster is hashing its keys");
    spinner.tick();
    let hash =
        calls::hash(client, revision).await.context("the cluster cannot hash its keys; use --no-hash to skip this")?;
    // Version 0.2.0 verifies a backup without keys against 0.
    Ok(hash.map(|hash| if hash == EMPTY_HASH { 0 } else { hash }))
}
