//! Asks every server of the new side whether it rejects writes.
//!
//! braid's servers learn of a [`super::fence`] separately, and one that was paused does not know of it when it continues. So the old side
//! is reopened only after each server has confirmed the fence. Servers are found in the member list, and are reached at their client
//! addresses and at those in `--to`.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use braid_command::client::CommandClient;
use braid_proto::etcd::etcdserverpb::cluster_client::ClusterClient;
use braid_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use braid_proto::etcd::etcdserverpb::{AlarmRequest, Member, MemberListRequest, StatusRequest};
use braid_proto::url::Url;
use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::{Instant, sleep, timeout};

use super::clusters::{NEW, OLD, Sides};
use super::state_dir::{MigrationDir, MoveState};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the servers are asked, and how long a connection may take. They poll for alarms once a second.
const POLL_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause before unresponsive servers are asked again.
const PAUSE: Duration = Duration::from_millis(200);

/// What the server at one address has said.
struct ServerReply {
    cluster: u64,
    member: u64,
    fences: Vec<u64>,
}

/// What to do about a server that does not answer.
const ADVICE: &str = "If it was stopped permanently, remove it (etcdctl member remove); otherwise start it, or add its address to --to \
     if it is unreachable from here";

/// Fails unless every server answers.
pub async fn must_respond(sides: &Sides, state: &MoveState) -> Result<()> {
    match find_unconfirmed(sides, state, |_| true).await? {
        Some(server) => bail!("{server} does not respond. {ADVICE}"),
        None => Ok(()),
    }
}

/// Fails unless every server knows of the alarm `fence`, and so rejects what that forbids. Servers say so only once the writes that they
/// had let in have ended.
pub async fn must_reject(sides: &Sides, state: &MoveState, fence: u64) -> Result<()> {
    match find_unconfirmed(sides, state, |word| word.fences.contains(&fence)).await? {
        Some(server) => bail!("{server} does not confirm that it rejects clients. {ADVICE}"),
        None => Ok(()),
    }
}

/// Notes where the servers of the new side are, for when that side is gone.
pub async fn record_addresses(new: &CommandClient, state_dir: &mut MigrationDir) -> Result<()> {
    let members = members(new).await.context(NEW)?;
    let servers: BTreeSet<String> = members.into_iter().flat_map(|member| member.client_ur_ls).collect();
    if state_dir.state()?.servers != servers {
        state_dir.set_state(MoveState { servers, ..state_dir.state()?.clone() })?;
    }
    Ok(())
}

/// Fails if a server of the new side may still be running: one of --to, or one that was there when the move was last at work.
pub async fn must_be_gone(sides: &Sides, state: &MoveState) -> Result<()> {
    let known: Vec<&str> = state.servers.iter().map(String::as_str).collect();
    // A login would wait for a leader, and a server without one is not gone.
    let ways = sides.new_each(&known, false)?;
    if let Some(url) = any_running(&ways, state.to).await {
        bail!(
            "{url} still accepts connections, so clients may write to {NEW}: stop all of its servers, or omit \
             --new-side-is-gone"
        );
    }
    Ok(())
}

/// Fails if a member of the old side may still be running at an address in --from, or at one that the cut-over has recorded.
pub async fn old_must_be_gone(sides: &Sides, state: &MoveState) -> Result<()> {
    let known: Vec<&str> = state.old_addresses.iter().map(String::as_str).collect();
    if let Some(url) = any_running(&sides.old_each(&known, false)?, state.from).await {
        bail!(
            "{url} still accepts connections, so clients may write to {OLD}: stop all of its members, or omit \
             --old-side-is-gone"
        );
    }
    Ok(())
}

async fn any_running(ways: &[CommandClient], cluster: u64) -> Option<String> {
    join_all(ways.iter().map(|way| running(way, cluster))).await.into_iter().flatten().next()
}

/// Returns a server whose responses were not `enough` in time.
async fn find_unconfirmed(
    sides: &Sides,
    state: &MoveState,
    enough: impl Fn(&ServerReply) -> bool,
) -> Result<Option<String>> {
    let members = members(&sides.new).await.context(NEW)?;
    let urls: Vec<&str> = members.iter().flat_map(|member| &member.client_ur_ls).map(String::as_str).collect();
    let ways = sides.new_each(&urls, true)?;
    let (begun, mut heard) = (Instant::now(), BTreeSet::new());
    let find_silent = |heard: &BTreeSet<u64>| members.iter().find(|member| !heard.contains(&member.id));
    loop {
        let mut words: FuturesUnordered<_> = ways.iter().map(query_server).collect();
        // Once every server has been heard, the remaining addresses do not matter.
        while find_silent(&heard).is_some()
            && let Some(word) = words.next().await
        {
            heard.extend(word.filter(|word| word.cluster == state.to && enough(word)).map(|word| word.member));
        }
        let Some(silent) = find_silent(&heard) else { return Ok(None) };
        if begun.elapsed() > POLL_TIMEOUT {
            let Member { name, id, client_ur_ls, .. } = silent;
            return Ok(Some(format!("server {name} ({id:x}, {}) of {NEW}", client_ur_ls.join(", "))));
        }
        sleep(PAUSE).await;
    }
}

/// The members that serve clients.
pub async fn members(side: &CommandClient) -> Result<Vec<Member>> {
    let asked = side.call_with_retry(async |session| {
        let request = MemberListRequest { linearizable: true };
        Ok(ClusterClient::new(session.channel.clone())
            .member_list(session.request(request))
            .await?
            .into_inner()
            .members)
    });
    let mut members = asked.await?;
    members.retain(|member| !member.client_ur_ls.is_empty());
    Ok(members)
}

/// The address behind `way` if a server of `cluster` may be running there. One that is paused or wants a certificate accepts connections,
/// but answers nothing. So only an answer from another cluster proves that it is not there.
async fn running(way: &CommandClient, cluster: u64) -> Option<String> {
    // This sends nothing, because there is no login.
    let (url, session) = (way.url(), way.session().await.ok()?);
    if !accepts(url).await {
        return None;
    }
    let mut client = MaintenanceClient::new(session.channel.clone());
    let response =
        timeout(RESPONSE_TIMEOUT, client.status(session.request(StatusRequest {}))).await.ok().and_then(Result::ok);
    let found = response.and_then(|response| response.into_inner().header).map(|header| header.cluster_id);
    found.is_none_or(|found| found == cluster).then(|| url.to_string())
}

/// Whether anything accepts connections at `url`.
async fn accepts(url: &Url) -> bool {
    let connecting = async {
        match url.socket() {
            Some(path) => UnixStream::connect(path).await.map(drop),
            None => TcpStream::connect(&url.addr).await.map(drop),
        }
    };
    timeout(POLL_TIMEOUT, connecting).await.is_ok_and(|connected| connected.is_ok())
}

/// `None` if nobody answers in time. An address may also lead to another cluster, for example if it is a loopback address.
async fn query_server(way: &CommandClient) -> Option<ServerReply> {
    let asked = async {
        let session = way.session().await.ok()?;
        // Without an action, it lists all alarms.
        let request = session.request(AlarmRequest::default());
        let response = MaintenanceClient::new(session.channel.clone()).alarm(request).await.ok()?.into_inner();
        let header = response.header?;
        let fences = response.alarms.iter().map(|alarm| alarm.member_id).collect();
        Some(ServerReply { cluster: header.cluster_id, member: header.member_id, fences })
    };
    timeout(RESPONSE_TIMEOUT, asked).await.ok().flatten()
}
