//! Keeps a starting process out of a cluster whose release is not a neighbour of its own. Older clusters do not refuse anybody, so the
//! newer process has to check.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail};
use braid_common::pool::{PeerChannel, PoolPeer};
use braid_common::version_tracker::{PeerRelease, VersionState};
use braid_control::pb::StoreListRequest;
use braid_control::pb::admin_client::AdminClient;
use braid_proto::cluster_version::{ClusterVersion, Release};
use braid_proto::election_timing::plus_round_trips;
use braid_proto::id::{ClusterId, StoreId};
use braid_proto::pb::members_client::MembersClient;
use braid_proto::pb::placement_client::PlacementClient;
use braid_proto::pb::{MemberRequest, PlacementHeader, StatusRequest};
use futures::future::join_all;

use crate::data_dir::identity::DataDirIdentity;
use crate::data_dir::members;

/// Time limit for a member's answers. Members that are gone must not delay a start for long.
const TIMEOUT: Duration = Duration::from_millis(500);

/// What the member at an address says.
struct Answer {
    address: String,
    header: PlacementHeader,
    release: PeerRelease,
    /// The stores that run, if the member is a leader of 0.6, which admits stores of any release (`Gate::Since0_7`).
    stores: Vec<RunningStore>,
}

struct RunningStore {
    id: StoreId,
    name: String,
    release: Release,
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
        let known = members::load(data_dir).ok().flatten().into_iter().flat_map(|known| known.members);
        addresses.extend(known.filter(|member| member.name != identity.name()).map(|member| member.url.addr));
    }
    addresses.sort();
    addresses.dedup();
    let (cluster, store) = identity.map_or((None, None), |identity| (identity.cluster_id(), identity.store_id()));
    check(addresses, cluster, store).await
}

/// Checks the cluster whose leader has answered with `header`. That leader may have started after this process.
pub async fn after_answer(header: &PlacementHeader, addresses: Vec<String>) -> Result<()> {
    judge_version(header)?;
    match PeerRelease::from_wire(header.release) {
        PeerRelease::Exactly(_) => Ok(()),
        // Once `Gate::Since0_7` is deleted, such a leader is too old without further questions.
        PeerRelease::AtMost(_) => check(addresses, Some(ClusterId(header.cluster_id)), None).await,
    }
}

/// Checks those members at `addresses` that answer, and belong to `cluster` if that is known. The process's `own` store may still count
/// as running its previous release.
async fn check(addresses: Vec<String>, cluster: Option<ClusterId>, own: Option<StoreId>) -> Result<()> {
    let asked = addresses.into_iter().map(|address| tokio::time::timeout(plus_round_trips(TIMEOUT), ask(address)));
    let mut answers: Vec<Answer> = join_all(asked).await.into_iter().flatten().flatten().collect();
    answers.retain(|answer| cluster.is_none_or(|cluster| cluster.0 == answer.header.cluster_id));
    answers.iter_mut().for_each(|answer| answer.stores.retain(|store| Some(store.id) != own));
    judge(&answers)
}

async fn ask(address: String) -> Option<Answer> {
    let channel = PoolPeer::at(&address).connect().await.ok()?;
    let header = PlacementClient::new(channel.clone()).get_status(StatusRequest {}).await.ok()?.into_inner().header?;
    let release = match PeerRelease::from_wire(header.release) {
        exact @ PeerRelease::Exactly(_) => exact,
        PeerRelease::AtMost(_) => {
            let request = MemberRequest { cluster_id: header.cluster_id };
            PeerRelease::of_member(MembersClient::new(channel.clone()).get_member(request).await.ok()?.get_ref())
        }
    };
    let admits_any_store = !header.refused && release == PeerRelease::Exactly(ClusterVersion::INITIAL.0);
    let stores = if admits_any_store { running_stores(channel).await? } else { Vec::new() };
    Some(Answer { address, header, release, stores })
}

async fn running_stores(channel: PeerChannel) -> Option<Vec<RunningStore>> {
    let listed = AdminClient::new(channel).store_list(StoreListRequest {}).await.ok()?.into_inner().stores;
    let running = listed.into_iter().filter(|state| state.state == "up").filter_map(|state| {
        let store = state.store?;
        Some(RunningStore { id: StoreId(store.id), name: state.name, release: Release::parse(&store.version)? })
    });
    Some(running.collect())
}

fn judge(answers: &[Answer]) -> Result<()> {
    answers.iter().try_for_each(|answer| judge_version(&answer.header))?;
    // Such a leader refuses members that are too old, so they are no reason to stay away.
    if answers.iter().any(|answer| !answer.header.refused && answer.release.newest() >= Release::CURRENT) {
        return Ok(());
    }
    let members = answers.iter().map(|it| (format!("the placement member at {}", it.address), it.release));
    let stores = answers.iter().flat_map(|answer| &answer.stores);
    let stores = stores.map(|it| (format!("store {}", it.id.with_name(&it.name)), PeerRelease::Exactly(it.release)));
    if let Some((who, release)) = members.chain(stores).find(|(_, release)| release.newest() < Release::PREVIOUS) {
        bail!(
            "{who} runs braid {release}, and this process runs {current}, but only neighbouring releases \
             run together: upgrade the cluster one release at a time to {previous} first, or stop all of its processes and then start \
             them with {current}",
            current = Release::CURRENT,
            previous = Release::PREVIOUS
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

    fn member(minor: u16, leads: bool) -> Answer {
        let header = PlacementHeader { refused: !leads, ..PlacementHeader::default() };
        let release = PeerRelease::Exactly(Release::new(0, minor));
        Answer { address: format!("n{minor}:2380"), header, release, stores: Vec::new() }
    }

    #[test]
    fn a_process_stays_out_of_a_cluster_with_a_member_that_is_too_old() {
        judge(&[]).expect("a stopped cluster of any release can be started");
        judge(&[member(6, true), member(7, false)]).expect("a rolling upgrade");
        let error = judge(&[member(6, true), member(5, false)]).expect_err("a release was skipped").to_string();
        assert!(error.starts_with("the placement member at n5:2380 runs braid 0.5,"), "{error}");
        judge(&[member(7, false), member(5, true)]).expect_err("the leader refuses nobody");
        judge(&[member(7, true), member(5, false)]).expect("the leader refuses the old member");
    }

    #[test]
    fn a_process_stays_out_of_a_cluster_whose_leader_has_admitted_a_store_that_is_too_old() {
        let store = |minor| RunningStore { id: StoreId(4), name: "d".to_owned(), release: Release::new(0, minor) };
        judge(&[Answer { stores: vec![store(6)], ..member(6, true) }]).expect("a rolling upgrade");
        let error = judge(&[Answer { stores: vec![store(5)], ..member(6, true) }]).expect_err("it was forgotten");
        assert!(error.to_string().starts_with("store d (s4) runs braid 0.5,"), "{error}");
    }

    #[test]
    fn a_process_stays_out_of_a_cluster_whose_version_is_above_its_release() {
        let mut newer = member(8, true);
        newer.header.cluster_version = Release::CURRENT.to_wire();
        judge(std::slice::from_ref(&newer)).expect("a rolling downgrade");
        newer.header.cluster_version = Release::new(0, 8).to_wire();
        let error = judge(&[newer]).expect_err("the version has risen").to_string();
        assert!(error.ends_with("start it with braid 0.8"), "{error}");
    }
}
