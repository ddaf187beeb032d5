//! `braid admin region check [--region ID]`: checks that all replicas of a region have the same data.

use anyhow::{Result, bail};
use braid_proto::id::{RegionId, Revision, StoreId};
use braid_proto::pb::checked_region::Verdict;
use braid_proto::pb::{CheckedRegion, CheckedReplica, RegionCheckRequest, RegionCheckResponse};
use serde::Serialize;

use crate::answer::Answer;
use crate::connection::Connection;
use crate::table::Table;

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
pub async fn run(connection: &mut Connection, region: Option<u64>) -> Result<RegionCheck> {
    let region_id = region.unwrap_or(0);
    RegionCheck::of(RegionId(region_id), connection.region_check(RegionCheckRequest { region_id }).await?)
}

impl RegionCheck {
    /// The result for `region`. Fails if nothing was compared.
    fn of(region: RegionId, answer: RegionCheckResponse) -> Result<Self> {
        if !answer.failed.is_empty() {
            let what = if region.is_valid() { region.to_string() } else { "the regions".to_owned() };
            bail!("cannot check {what}: {}", answer.failed);
        }
        if answer.regions.is_empty() {
            bail!("cannot check {region}: it was merged into another region meanwhile");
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

impl Answer for RegionCheck {
    fn text(&self) -> String {
        let mut table = Table::new(&["REGION", "REVISION", "REPLICAS", "VERDICT"]);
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
    use braid_proto::pb::{HashResponse, Region};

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
        let gone = "cannot check r7: it was merged into another region meanwhile";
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
}
