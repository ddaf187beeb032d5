//! `braid admin bundle`: one file for a bug report.
//!
//! 1. Every endpoint describes itself and names the processes that it knows. This is where root is required, and the only step that must
//!    succeed somewhere.
//! 2. The answers of other admin commands are added, as far as placement has a leader ([`cluster`]).
//! 3. The other processes are asked, some at a time ([`processes`]).
//!
//! Each part is written as it arrives ([`archive`]), so memory does not grow with the cluster.

use std::path::PathBuf;

use anyhow::{Context as _, Result, bail};
use braid_world::world;
use serde::Serialize;
use serde_json::Value;

use super::output::{CommandOutput, json, print};
use super::recent::timestamp;
use super::table::{TextTable, plain};
use crate::args::types::OutputFormat;
use crate::args::{AdminConnectArgs, BundleArgs};
use crate::redact::{self, HIDDEN};

mod archive;
mod cluster;
mod processes;

use archive::Archive;
use processes::{BundleProcessView, DescribeClient};

/// The fields in which admin commands show keys.
const KEY_FIELDS: [&str; 3] = ["key", "range_end", "internal_hex"];

/// A bundle that is being written.
struct Bundle {
    archive: Archive,
    summary: BundleSummary,
}

/// What a bundle has and lacks.
#[derive(Serialize)]
struct BundleSummary {
    file: String,
    unix_ms: u64,
    /// Of this program.
    version: &'static str,
    with_keys: bool,
    processes: Vec<BundleProcessView>,
    missing: Vec<MissingBundlePart>,
}

#[derive(Serialize)]
struct MissingBundlePart {
    what: String,
    why: String,
}

/// Writes a bundle. One that lacks parts is a success, because it is made when something is wrong.
pub async fn run(
    connect_args: &AdminConnectArgs,
    output: OutputFormat,
    args: &BundleArgs,
    version: &'static str,
) -> Result<()> {
    let unix_ms = world::unix_ms();
    let name = format!("braid-bundle-{}", timestamp(unix_ms).replace(['-', ':'], ""));
    let path = args.file.clone().unwrap_or_else(|| PathBuf::from(format!("{name}.tar.gz")));
    let (file, with_keys) = (path.display().to_string(), args.with_keys);
    let archive = Archive::create(path, name, unix_ms / 1_000)?;
    let summary = BundleSummary { file, unix_ms, version, with_keys, processes: Vec::new(), missing: Vec::new() };
    let mut bundle = Bundle { archive, summary };

    let caller = DescribeClient::new(connect_args)?;
    let collect = async {
        let endpoints = processes::add_endpoints(&mut bundle, &caller).await?;
        cluster::add(&mut bundle, connect_args, &endpoints).await?;
        processes::add_others(&mut bundle, &caller, &endpoints).await
    };
    // Returning deletes the unfinished file.
    tokio::select! {
        collected = collect => collected?,
        Ok(()) = tokio::signal::ctrl_c() => bail!("interrupted; no bundle was written"),
    }

    let Bundle { mut archive, mut summary } = bundle;
    summary.processes.sort_by(|one, other| one.folder.cmp(&other.folder));
    summary.missing.sort_by(|one, other| one.what.cmp(&other.what));
    archive.add("bundle.json", &json(&summary)?)?;
    archive.finish()?;
    print(output, &summary)
}

impl Bundle {
    /// Adds the answer of an admin command, or notes why there is none. Fails only if the file cannot be written.
    fn add(&mut self, name: &str, answer: Result<impl Serialize>) -> Result<()> {
        match answer {
            Ok(answer) => {
                let mut value = serde_json::to_value(answer).context("writing the answer as JSON")?;
                hide_data(&mut value, self.summary.with_keys);
                self.archive.add(&format!("cluster/{name}.json"), &json(&value)?)?;
            }
            Err(error) => self.note_missing(name, &error),
        }
        Ok(())
    }

    fn note_missing(&mut self, what: &str, why: &anyhow::Error) {
        self.summary.missing.push(MissingBundlePart { what: what.to_owned(), why: redact::data(&format!("{why:#}")) });
    }
}

/// Removes users' data from all texts, and from the fields for keys unless those are wanted.
fn hide_data(value: &mut Value, with_keys: bool) {
    match value {
        Value::String(text) => *text = redact::data(text),
        Value::Array(values) => values.iter_mut().for_each(|value| hide_data(value, with_keys)),
        Value::Object(fields) => {
            for (name, value) in fields {
                if !KEY_FIELDS.contains(&name.as_str()) {
                    hide_data(value, with_keys);
                } else if !with_keys && value.as_str().is_some_and(|key| !key.is_empty()) {
                    *value = HIDDEN.into();
                }
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

impl CommandOutput for BundleSummary {
    fn text(&self) -> String {
        let (file, count) = (plain(&self.file), self.processes.len());
        let processes = if count == 1 { "process" } else { "processes" };
        let keys = if self.with_keys { "and keys, but no" } else { "but no keys," };
        let wrote = format!(
            "Wrote {file} with {count} {processes}.\nIt contains addresses and the names of servers and users, {keys} values or \
             passwords.\n"
        );
        if self.missing.is_empty() {
            return wrote;
        }
        let mut table = TextTable::new(&["MISSING", "WHY"]);
        self.missing.iter().for_each(|missing| table.row(vec![missing.what.clone(), missing.why.clone()]));
        format!("{table}\n{wrote}")
    }
}
