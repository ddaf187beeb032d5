//! Keeps a starting process out of a running cluster whose version does not admit its release. The process checks that itself, before it
//! closes its data directory to older releases (docs/decisions/cluster-version.md).

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail};
use braid_common::peer_credential::CredentialTracker;
use braid_common::pool::PoolPeer;
use braid_common::version_tracker::{PeerRelease, VersionState};
use braid_proto::cluster_version::{ClusterVersion, Release};
use braid_proto::election_timing::plus_round_trips;
use braid_proto::pb::placement_client::PlacementClient;
use braid_proto::pb::{PlacementHeader, StatusRequest};
use futures::future::join_all;

use crate::data_dir::identity::DataDirIdentity;
use crate::data_dir::{credential_file, members};

/// Time limit for a member's answer. Members that are gone must not delay a start for long.
const TIMEOUT: Duration = Duration::from_millis(500);

/// What a member of placement says.
struct Answer {
    /// The member, for messages.
    who: String,
    header: PlacementHeader,
}

impl Answer {
    fn release(&self) -> PeerRelease {
        PeerRelease::from_wire(self.header.release)
    }
}

/// Checks the members at `addresses`, and those that `data_dir` remembers. Only reads the directory, so it can precede opening it.
pub async fn before_start(mut addresses: Vec<String>, data_dir: &Path) -> Result<()> {
    // Opening the directory reports what is wrong with its files.
    let identity = DataDirIdentity::read(data_dir).ok().flatten();
    if let Some(identity) = &identity {
        if identity.version().min_release == Release::CURRENT {
            // The cluster has had this release, and refuses this process itself if it has moved on.
            return Ok(());
        }
        // With users, members answer only callers that have the credential.
        if let Some((tracker, saved)) = CredentialTracker::of_process().zip(credential_file::read(data_dir).ok()) {
            tracker.observe(saved);
        }
        let known = members::load(data_dir).ok().flatten().into_iter().flat_map(|known| known.members);
        addresses.extend(known.filter(|member| member.name != identity.name()).map(|member| member.url.addr));
    }
    addresses.sort();
    addresses.dedup();
    let cluster = identity.and_then(|identity| identity.cluster_id());
    let asked = addresses.into_iter().map(|address| tokio::time::timeout(plus_round_trips(TIMEOUT), ask(address)));
    let mut answers: Vec<Answer> = join_all(asked).await.into_iter().flatten().flatten().collect();
    answers.retain(|answer| cluster.is_none_or(|cluster| cluster.0 == answer.header.cluster_id));
    judge(&answers)
}

/// Checks the cluster whose leader has answered with `header`. That leader may have started after this process.
pub fn after_answer(header: &PlacementHeader) -> Result<()> {
    judge(&[Answer { who: "the placement leader".to_owned(), header: header.clone() }])
}

async fn ask(address: String) -> Option<Answer> {
    let channel = PoolPeer::at(&address).connect().await.ok()?;
    let header = PlacementClient::new(channel).get_status(StatusRequest {}).await.ok()?.into_inner().header?;
    Some(Answer { who: format!("the placement member at {address}"), header })
}

fn judge(answers: &[Answer]) -> Result<()> {
    let (current, previous) = (Release::CURRENT, Release::PREVIOUS);
    answers.iter().try_for_each(|answer| judge_version(&answer.header))?;
    // Such a leader refuses members that are too old, so they are no reason to stay away.
    if answers.iter().any(|answer| !answer.header.refused && answer.release().newest() >= current) {
        return Ok(());
    }
    if let Some(old) = answers.iter().find(|answer| answer.release().newest() < previous) {
        bail!(
            "{} runs braid {}, and this process runs {current}, but only neighbouring releases run together: upgrade the cluster one \
             release at a time to {previous} first, or stop all of its processes and then start them with {current}",
            old.who,
            old.release()
        );
    }
    // A member may lag, or have no state yet, so the highest version counts.
    let of_previous = answers.iter().filter(|answer| answer.release().newest() == previous);
    let stated = of_previous.filter_map(|answer| Release::from_wire(answer.header.cluster_version)).max();
    if let Some(version) = stated.filter(|version| *version < previous) {
        bail!(
            "the cluster runs braid {previous}, but its cluster version is still {version}, which does not admit braid {current}: stop \
             all processes and then start them with {current}; or, if {previous} still opens this process's data directory, start the \
             process with {previous} and run `braid admin upgrade finalize`"
        );
    }
    Ok(())
}

/// Fails if the cluster has left this program's release behind.
fn judge_version(header: &PlacementHeader) -> Result<()> {
    let version = VersionState::of_header(header).version;
    match PeerRelease::CURRENT.refusal("this process", version).filter(|_| version > ClusterVersion::CURRENT) {
        Some(why) => bail!(why),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CURRENT: u16 = Release::CURRENT.minor;
    const PREVIOUS: u16 = CURRENT - 1;
    const SKIPPED: u16 = CURRENT - 2;

    /// A member that runs the release `minor`, and states the cluster version `version`; 0: none.
    fn member(minor: u16, version: u16, leads: bool) -> Answer {
        let [release, cluster_version] = [minor, version].map(|minor| Release::new(0, minor).to_wire());
        let header = PlacementHeader { refused: !leads, release, cluster_version, ..PlacementHeader::default() };
        Answer { who: format!("n{minor}"), header }
    }

    #[test]
    fn a_process_stays_out_of_a_cluster_with_a_member_that_is_too_old() {
        let old = |leads| member(SKIPPED, SKIPPED, leads);
        judge(&[]).expect("a stopped cluster of any release can be started");
        judge(&[member(PREVIOUS, PREVIOUS, true), member(CURRENT, PREVIOUS, false)]).expect("a rolling upgrade");
        let error = judge(&[member(PREVIOUS, SKIPPED, true), old(false)]).expect_err("a release was skipped");
        assert!(error.to_string().starts_with(&format!("n{SKIPPED} runs braid 0.{SKIPPED},")), "{error}");
        judge(&[member(CURRENT, PREVIOUS, false), old(true)]).expect_err("the old member leads");
        judge(&[member(CURRENT, PREVIOUS, true), old(false)]).expect("the leader refuses the old member");
    }

    #[test]
    fn a_process_stays_out_of_a_cluster_whose_last_upgrade_is_not_finalized() {
        let unfinalized = |leads| member(PREVIOUS, SKIPPED, leads);
        let error = judge(&[unfinalized(true), member(CURRENT, PREVIOUS, false)]).expect_err("it is not admitted");
        assert!(error.to_string().contains("run `braid admin upgrade finalize`"), "{error}");
        judge(&[unfinalized(false), member(PREVIOUS, PREVIOUS, true)]).expect("one member lags");
        judge(&[member(PREVIOUS, 0, false)]).expect("the cluster is being founded");
    }

    #[test]
    fn a_process_stays_out_of_a_cluster_whose_version_is_above_its_release() {
        let next = CURRENT + 1;
        judge(&[member(next, CURRENT, true)]).expect("a rolling downgrade");
        let error = judge(&[member(next, next, true)]).expect_err("the version has risen").to_string();
        assert!(error.ends_with(&format!("start it with braid 0.{next}")), "{error}");
    }
}
