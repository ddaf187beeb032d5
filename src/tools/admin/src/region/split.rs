//! `braid admin region split`: splits at keys, or a region in the middle of its size or load.

use std::collections::BTreeSet;
use std::io::Read as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use braid_control::pb::{AdminSplitRequest, RegionListRequest};
use braid_proto::id::RegionId;
use braid_proto::key::user_key;
use braid_proto::length_limits::check_split_key;
use braid_proto::pb::split_region_request::By as SplitBy;
use bytes::Bytes;
use serde::Serialize;

use super::view::RegionShape;
use crate::args::region::{SplitArgs, SplitByArg};
use crate::args::types::{IdArg, KeyArg};
use crate::connection::{AdminSession, CHANGE_TIMEOUT};
use crate::key_text::escape;
use crate::output::CommandOutput;
use crate::stderr::print_stderr;
use crate::table::count;

/// Time limit for a split by size or load. Placement itself waits for these.
const SPLIT_TIMEOUT: Duration = Duration::from_secs(40);

/// The two regions after the split.
#[derive(Serialize)]
pub struct RegionSplit {
    left: RegionShape,
    right: RegionShape,
}

/// The result of splitting at several keys.
#[derive(Serialize)]
pub struct RegionSplits {
    /// The ids of the new regions, in key order.
    created: Vec<u64>,
    /// Keys at which a region started already.
    skipped: u64,
}

/// Splits at every key of `args` at which no region starts yet, so it can be repeated after a failure.
pub async fn split_at_keys(connection: &mut AdminSession, args: SplitArgs) -> Result<RegionSplits> {
    let listed = args.keys_from.as_deref().map(read_keys).transpose()?.unwrap_or_default();
    let keys: BTreeSet<Bytes> = args.at.into_iter().chain(args.key).chain(listed).map(|key| key.0).collect();
    keys.iter().try_for_each(|key| check_split_key(key)).map_err(anyhow::Error::msg)?;
    let regions = connection.query(RegionListRequest::default()).await?.regions;
    let starts: BTreeSet<Bytes> = regions.into_iter().filter_map(|state| Some(state.report?.region?.start)).collect();
    let missing: Vec<&Bytes> = keys.iter().filter(|key| !starts.contains(&user_key(key))).collect();
    connection.extend_timeout(CHANGE_TIMEOUT).await?;
    let mut created = Vec::new();
    // From the highest key down: the left half keeps its leader, while the right one has to elect one first.
    for key in missing.iter().rev() {
        let (request, what) = split_request_at(key);
        let so_far = || format!("{} of {} splits are done; rerun the command to finish", created.len(), missing.len());
        let answer = connection.execute(request, what).await.with_context(so_far)?;
        created.push(answer.right.context("the response lacks a region")?.id);
    }
    created.reverse();
    Ok(RegionSplits { created, skipped: (keys.len() - missing.len()) as u64 })
}

fn read_keys(path: &Path) -> Result<Vec<KeyArg>> {
    let mut bytes = Vec::new();
    let read = match path == Path::new("-") {
        true => std::io::stdin().read_to_end(&mut bytes),
        false => std::fs::File::open(path).and_then(|mut file| file.read_to_end(&mut bytes)),
    };
    read.with_context(|| format!("cannot read {}", path.display()))?;
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(&bytes);
    ensure!(!is_malformed, "cannot read {} as UTF-8 text", path.display());
    ensure!(
        !text.contains('\0'),
        "{} contains NUL bytes: save it as UTF-8, and write such a byte as \\x00",
        path.display()
    );
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let lines = text.lines().enumerate().filter(|(_, line)| !line.trim().is_empty());
    if let Some((at, _)) = lines.clone().find(|(_, line)| line.trim() != *line) {
        print_stderr(format_args!(
            "warning: leading and trailing whitespace is part of a key, first in line {} of {}\n",
            at + 1,
            path.display()
        ));
    }
    let keys = lines
        .map(|(at, line)| line.parse::<KeyArg>().with_context(|| format!("line {} of {}", at + 1, path.display())));
    let keys = keys.collect::<Result<Vec<KeyArg>>>()?;
    ensure!(!keys.is_empty(), "there are no keys in {}", path.display());
    Ok(keys)
}

/// Splits once, as `args` say.
pub async fn run(connection: &mut AdminSession, args: SplitArgs) -> Result<RegionSplit> {
    let (request, what) = split_request(args).context("specify a key, or --region and --by")?;
    check_split_key(request.key.get(1..).unwrap_or_default()).map_err(anyhow::Error::msg)?;
    connection.extend_timeout(if request.key.is_empty() { SPLIT_TIMEOUT } else { CHANGE_TIMEOUT }).await?;
    let answer = connection.execute(request, what).await?;
    let part = |region: Option<_>| region.as_ref().map(RegionShape::from).context("the response lacks a region");
    Ok(RegionSplit { left: part(answer.left)?, right: part(answer.right)? })
}

/// The request, and a description for error messages.
fn split_request(args: SplitArgs) -> Option<(AdminSplitRequest, String)> {
    if let Some(KeyArg(key)) = args.at.first().or(args.key.first()) {
        return Some(split_request_at(key));
    }
    match args {
        SplitArgs { region: Some(IdArg(region_id)), by: Some(by), .. } => {
            let (by, name) = match by {
                SplitByArg::Size => (SplitBy::Size, "size"),
                SplitByArg::Load => (SplitBy::Load, "load"),
            };
            let request = AdminSplitRequest { region_id, by: by.into(), ..Default::default() };
            Some((request, format!("split {} by {name}", RegionId(region_id))))
        }
        _ => None,
    }
}

fn split_request_at(key: &[u8]) -> (AdminSplitRequest, String) {
    (AdminSplitRequest { key: user_key(key), ..Default::default() }, format!("split at {:?}", escape(key)))
}

impl CommandOutput for RegionSplits {
    fn text(&self) -> String {
        let created = count(self.created.len() as u64, "new region");
        match self.skipped {
            0 => format!("{created}\n"),
            skipped => format!("{created}; skipped {} already at a region boundary\n", count(skipped, "key")),
        }
    }
}

impl CommandOutput for RegionSplit {
    fn text(&self) -> String {
        let mut table = RegionShape::table();
        self.left.row(&mut table);
        self.right.row(&mut table);
        table.to_string()
    }
}
