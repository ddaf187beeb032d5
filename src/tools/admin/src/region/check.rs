//! `braid admin region check [--region ID]`: checks that all replicas of a region have the same data.
//!
//! Without a timeout, each region gets a call of its own. So the check shows progress, takes as long as it needs, and continues after a
//! failover. It goes in rounds until all keys are covered, because regions split and merge meanwhile.

use std::collections::BTreeSet;

use anyhow::{Result, bail, ensure};
use braid_command::client::AuthDeniedError;
use braid_control::pb::checked_region::Verdict;
use braid_control::pb::{CheckedRegion, CheckedReplica, RegionCheckResponse, RegionListRequest};
use braid_proto::frozen_text::NO_SUCH_REGION;
use braid_proto::id::{RegionId, Revision, StoreId};
use braid_proto::key::KeyRange;
use braid_proto::pb::Region;
use braid_world::backoff::Backoff;
use futures::{StreamExt as _, stream};
use serde::Serialize;

use crate::args::types::OutputFormat;
use crate::connection::AdminSession;
use crate::follow::ProgressDisplay;
use crate::output::CommandOutput;
use crate::table::{TextTable, count};

/// Rounds in a row that may end without a new result, and the pause after each.
const RETRIES_MAX: u32 = 5;
const PAUSE: Backoff = Backoff::from_millis(250, 4_000);
/// One region for each store is compared at a time, but at most this many.
const REGIONS_AT_ONCE_MAX: usize = 64;

/// The comparison of replicas, region by region.
#[derive(Serialize)]
pub struct RegionCheck {
    /// Every region has the verdict "same".
    same: bool,
    regions: Vec<RegionVerdict>,
}

#[derive(Serialize)]
struct RegionVerdict {
    id: u64,
    /// The comparison covers reads at revisions from `compacted_revision` (0: the first ever) to `revision`.
    revision: i64,
    compacted_revision: i64,
    /// "same", "different", or "incomplete" if some replica has no hash that counts, and the others agree.
    verdict: &'static str,
    /// Stores that differ from the majority; all of them if there is none.
    differing_stores: Vec<u64>,
    replicas: Vec<ReplicaHash>,
}

#[derive(Serialize)]
struct ReplicaHash {
    store: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    hash: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    keys: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    versions: Option<u64>,
    /// Why there is no hash.
    #[serde(skip_serializing_if = "Option::is_none")]
    failed: Option<String>,
    /// What is wrong with the rows that the hash does not cover.
    #[serde(skip_serializing_if = "Option::is_none")]
    flaw: Option<String>,
}

/// Compares the replicas of `region`, or of all regions.
pub async fn run(connection: &mut AdminSession, output: OutputFormat, region: Option<u64>) -> Result<RegionCheck> {
    connection.find_endpoint().await?;
    let id = RegionId(region.unwrap_or(0));
    if id.is_valid() || connection.has_timeout() {
        return RegionCheck::of(id, connection.region_check(id.0).await?);
    }
    let (mut regions, mut progress, mut retries) = (Vec::new(), ProgressDisplay::new(output), 0);
    loop {
        let before = regions.len();
        let Err(error) = check_rest(connection, &mut regions, &mut progress).await else {
            regions.sort_by_key(|checked| keys_of(checked).start);
            return RegionCheck::of(id, RegionCheckResponse { regions, failed: String::new() });
        };
        retries = if regions.len() > before { 0 } else { retries + 1 };
        if retries > RETRIES_MAX || error.is::<AuthDeniedError>() {
            let done = count(regions.len() as u64, "region");
            let so_far = RegionCheck { same: false, regions: regions.into_iter().map(RegionVerdict::from).collect() };
            let found = so_far.verdict().err().map(|found| format!(" ({found})")).unwrap_or_default();
            return Err(error.context(format!("the check stopped after {done}{found}")));
        }
        tokio::time::sleep(PAUSE.after(retries)).await;
    }
}

/// One round: compares the regions that `checked` does not cover, and adds them. Fails unless all keys are covered then.
async fn check_rest(
    connection: &mut AdminSession,
    checked: &mut Vec<CheckedRegion>,
    progress: &mut ProgressDisplay,
) -> Result<()> {
    let (listed, done) = (connection.query(RegionListRequest::default()).await?.regions, covered(checked));
    let mut rest: Vec<Region> = listed.into_iter().filter_map(|state| state.report?.region).collect();
    rest.retain(|region| !done.iter().any(|keys| keys.contains_range(&region.range())));
    let stores: BTreeSet<u64> = rest.iter().flat_map(|region| &region.peers).map(|peer| peer.store_id).collect();
    let all = checked.len() + rest.len();
    let calls = stream::iter(&rest).map(|region| connection.region_check(region.id));
    let mut answers = calls.buffer_unordered(stores.len().clamp(1, REGIONS_AT_ONCE_MAX));
    while let Some(answer) = answers.next().await {
        let RegionCheckResponse { regions, failed } = answer?;
        // If it was merged, the next round finds its keys.
        ensure!(failed.is_empty() || failed == NO_SUCH_REGION, failed);
        checked.extend(regions);
        let said = format!("{} of {} compared", checked.len(), count(all as u64, "region"));
        progress.show(Some(checked.len() as f64 / all as f64), &said);
    }
    ensure!(
        covered(checked) == [KeyRange::default()],
        "no store has reported some of the keys: `braid admin health` lists them"
    );
    Ok(())
}

/// The keys of `checked`, in as few ranges as possible.
fn covered(checked: &[CheckedRegion]) -> Vec<KeyRange> {
    let mut ranges: Vec<KeyRange> = checked.iter().map(keys_of).collect();
    ranges.sort_by(|one, other| one.start.cmp(&other.start));
    ranges.dedup_by(|next, before| {
        let touches = before.end.is_empty() || next.start <= before.end;
        if touches && !before.contains_range(next) {
            before.end = next.end.clone();
        }
        touches
    });
    ranges
}

fn keys_of(checked: &CheckedRegion) -> KeyRange {
    checked.region.as_ref().map(Region::range).unwrap_or_default()
}

impl RegionCheck {
    /// The result for `region`. Fails if nothing was compared.
    fn of(region: RegionId, answer: RegionCheckResponse) -> Result<Self> {
        if !answer.failed.is_empty() {
            let what = if region.is_valid() { region.to_string() } else { "the regions".to_owned() };
            bail!("cannot check {what}: {}", answer.failed);
        }
        if answer.regions.is_empty() {
            bail!("cannot check {region}: it was merged into another region during the check");
        }
        let regions: Vec<RegionVerdict> = answer.regions.into_iter().map(RegionVerdict::from).collect();
        Ok(Self { same: regions.iter().all(|region| region.verdict == SAME), regions })
    }

    /// Fails unless all replicas are known to have the same data.
    pub fn verdict(&self) -> Result<()> {
        let with = |verdict| self.regions.iter().filter(move |region| region.verdict == verdict);
        let names = |verdict| with(verdict).map(|region| RegionId(region.id).to_string()).collect::<Vec<_>>().join(" ");
        let mut stores: Vec<u64> = with(DIFFERENT).flat_map(|region| region.differing_stores.clone()).collect();
        stores.sort_unstable();
        stores.dedup();
        let stores: Vec<String> = stores.into_iter().map(|store| StoreId(store).to_string()).collect();
        match (names(DIFFERENT), names(INCOMPLETE)) {
            (different, _) if !different.is_empty() => {
                bail!("replicas differ: {different}, on {}", stores.join(" "))
            }
            (_, incomplete) if !incomplete.is_empty() => bail!("not every replica could be compared: {incomplete}"),
            _ => Ok(()),
        }
    }
}

const SAME: &str = "same";
const DIFFERENT: &str = "different";
const INCOMPLETE: &str = "incomplete";

impl From<CheckedRegion> for RegionVerdict {
    fn from(checked: CheckedRegion) -> Self {
        Self {
            id: checked.region.as_ref().map_or(0, |region| region.id),
            revision: checked.revision,
            compacted_revision: checked.boundary,
            verdict: match checked.verdict() {
                Verdict::Same => SAME,
                Verdict::Different => DIFFERENT,
                Verdict::Incomplete => INCOMPLETE,
            },
            differing_stores: checked.differing_stores,
            replicas: checked.replicas.into_iter().map(ReplicaHash::from).collect(),
        }
    }
}

impl From<CheckedReplica> for ReplicaHash {
    fn from(replica: CheckedReplica) -> Self {
        Self {
            store: replica.store_id,
            hash: replica.hash.map(|hash| format!("{:08x}", hash.crc)),
            keys: replica.hash.map(|hash| hash.keys),
            versions: replica.hash.map(|hash| hash.versions),
            failed: replica.hash.is_none().then_some(replica.failed),
            flaw: Some(replica.flaw).filter(|flaw| !flaw.is_empty()),
        }
    }
}

impl RegionVerdict {
    /// The verdict in one line, with the stores that differ or were not compared.
    fn shown(&self) -> String {
        let differing: Vec<String> = self.differing_stores.iter().map(|store| StoreId(*store).to_string()).collect();
        let differing = (!differing.is_empty()).then(|| format!("{} differ", differing.join(" ")));
        let failed = self.replicas.iter().filter_map(|replica| {
            let why = replica.failed.as_ref()?;
            Some(format!("{} not compared: {why}", StoreId(replica.store)))
        });
        let flaws = self
            .replicas
            .iter()
            .filter_map(|replica| Some(format!("{}: {}", StoreId(replica.store), replica.flaw.as_ref()?)));
        let parts: Vec<String> = differing.into_iter().chain(flaws).chain(failed).collect();
        if parts.is_empty() { self.verdict.to_owned() } else { format!("{}: {}", self.verdict, parts.join("; ")) }
    }
}

impl CommandOutput for RegionCheck {
    fn text(&self) -> String {
        let mut table = TextTable::new(&["REGION", "REVISION", "REPLICAS", "VERDICT"]);
        for region in &self.regions {
            let replicas = region
                .replicas
                .iter()
                .map(|replica| format!("{}={}", StoreId(replica.store), replica.hash.as_deref().unwrap_or("none")));
            table.row(vec![
                RegionId(region.id).to_string(),
                Revision(region.revision).to_string(),
                replicas.collect::<Vec<_>>().join(" "),
                region.shown(),
            ]);
        }
        table.to_string()
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::HashResponse;

    use super::*;

    fn region(id: u64, verdict: Verdict, crcs: [Option<u32>; 3], differing_stores: &[u64]) -> RegionVerdict {
        let replica = |(store_id, crc): (u64, Option<u32>)| CheckedReplica {
            store_id,
            hash: crc.map(|crc| HashResponse { crc, bytes: 9, keys: 1, versions: 2 }),
            failed: "the store cannot be reached".to_owned(),
            flaw: String::new(),
        };
        RegionVerdict::from(CheckedRegion {
            region: Some(Region { id, ..Region::default() }),
            revision: 7,
            boundary: 0,
            replicas: (1..).zip(crcs).map(replica).collect(),
            verdict: verdict.into(),
            differing_stores: differing_stores.to_vec(),
        })
    }

    #[test]
    fn a_region_that_has_ended_meanwhile_is_not_the_same_everywhere() {
        let failed =
            |answer| RegionCheck::of(RegionId(7), answer).map(|check| check.same).map_err(|why| why.to_string());
        let gone = "cannot check r7: it was merged into another region during the check";
        assert_eq!(failed(RegionCheckResponse::default()), Err(gone.to_owned()));
        let checked = CheckedRegion { verdict: Verdict::Same.into(), ..CheckedRegion::default() };
        assert_eq!(failed(RegionCheckResponse { regions: vec![checked], ..RegionCheckResponse::default() }), Ok(true));
    }

    #[test]
    fn who_differs_and_who_is_missing_is_named() {
        let same = || region(1, Verdict::Same, [Some(5); 3], &[]);
        let different = || region(2, Verdict::Different, [Some(5), Some(0xabc), None], &[1, 2]);
        let incomplete = || region(3, Verdict::Incomplete, [Some(5), Some(5), None], &[]);
        let all = RegionCheck { same: false, regions: vec![same(), different(), incomplete()] };
        let lines: Vec<String> = all.text().lines().map(str::to_owned).collect();
        assert_eq!(
            lines,
            [
                "REGION  REVISION  REPLICAS                             VERDICT",
                "r1      @7        s1=00000005 s2=00000005 s3=00000005  same",
                "r2      @7        s1=00000005 s2=00000abc s3=none      \
                 different: s1 s2 differ; s3 not compared: the store cannot be reached",
                "r3      @7        s1=00000005 s2=00000005 s3=none      \
                 incomplete: s3 not compared: the store cannot be reached",
            ]
        );
        let verdict = |regions| RegionCheck { same: false, regions }.verdict().map_err(|why| why.to_string());
        assert_eq!(verdict(vec![same()]), Ok(()));
        assert_eq!(verdict(all.regions), Err("replicas differ: r2, on s1 s2".to_owned()));
        assert_eq!(verdict(vec![same(), incomplete()]), Err("not every replica could be compared: r3".to_owned()));
    }

    #[test]
    fn keys_that_a_split_or_merge_has_left_out_are_not_covered() {
        let is_complete = |ranges: &[(&'static str, &'static str)]| {
            let regions =
                ranges.iter().map(|&(start, end)| Region { start: start.into(), end: end.into(), ..Region::default() });
            let checked = regions.map(|region| CheckedRegion { region: Some(region), ..CheckedRegion::default() });
            covered(&checked.collect::<Vec<_>>()) == [KeyRange::default()]
        };
        assert!(is_complete(&[("m", ""), ("", "m")]));
        assert!(is_complete(&[("", "m"), ("c", "d"), ("k", ""), ("x", "y")]));
        for ranges in [&[][..], &[("", "m")], &[("m", "")], &[("", "k"), ("m", "")]] {
            assert!(!is_complete(ranges), "{ranges:?}");
        }
    }
}
