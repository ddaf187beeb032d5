//! Proves that no member of the old side can renew a lease. The new side opens only then, or two clients would hold one lock.
//!
//! There are two proofs. A timeout or an unreachable host is neither, because clients may still reach that member.
//!
//! - Every member rejects a renewal without a login, because of the [`super::lockout`].
//! - Every member has stopped: its own address refuses connections. That is an address which only this member advertises, and at which it
//!   has responded before the fence. Any other address may belong to a load balancer, a tunnel, a firewall or this machine.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::time::Duration;

use anyhow::{Context as _, Result};
use braid_command::client::{CommandClient, EndpointSession};
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use braid_proto::etcd::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse, Member};
use braid_proto::url::Url;
use braid_world::backoff::Backoff;
use futures::future::join_all;
use futures::stream::{self, FuturesUnordered, StreamExt as _};
use tokio::net::{TcpStream, UnixStream, lookup_host};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Request, Status, Streaming};

use super::clusters::{self, OLD, Sides};
use super::state_dir::{MigrationDir, MoveState};
use super::{claim, leases, servers};
use crate::backup::say;

/// Time limit for one question to one address, including the login.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long members that do not respond are asked again.
const POLL_TIMEOUT: Duration = Duration::from_secs(10);
/// A member that shuts down refuses connections at once, but serves its open streams for up to seven seconds with etcd's default
/// `--election-timeout`. This time is waited only for a member at which no stream could be opened to observe that.
const SHUTDOWN: Duration = Duration::from_secs(10);
const BACKOFF: Backoff = Backoff::from_millis(50, 500);

/// Records the members' own addresses, or none unless every member has one.
pub async fn record_addresses(sides: &Sides, state_dir: &mut MigrationDir) -> Result<()> {
    let state = state_dir.state()?.clone();
    let (members, ways) = voters(sides).await?;
    let found = join_all(ways.iter().map(|way| timeout(RESPONSE_TIMEOUT, identify(way, state.from)))).await;
    let responders = ways.iter().zip(found).filter_map(|(way, found)| Some((way.url().clone(), found.ok()??.0)));
    let old_addresses = own_addresses(&members, &responders.collect::<Vec<_>>());
    state_dir.set_state(MoveState { old_addresses, ..state })
}

/// Tries to renew a lease at every member of the locked old side. Returns why that may be possible; `None` if all of them reject it.
pub async fn find_renewing(sides: &Sides, state: &MoveState) -> Result<Option<String>> {
    // A client certificate counts as a login, and only a lease with keys needs rights.
    let with_keys =
        if sides.has_old_certificate() { leases::any_with_keys(&sides.old).await.context(OLD)? } else { None };
    let lease = with_keys.unwrap_or(claim::LEASE);
    let (mut unheard, ways) = voters(sides).await?;
    let (begun, mut backoff) = (Instant::now(), BACKOFF);
    while let Some(Member { name, client_ur_ls, .. }) = unheard.first() {
        if begun.elapsed() > POLL_TIMEOUT {
            let urls = client_ur_ls.join(", ");
            return Ok(Some(format!("member {name} ({urls}) of {OLD} does not confirm that it renews no leases")));
        }
        let mut replies: FuturesUnordered<_> =
            ways.iter().map(|way| timeout(RESPONSE_TIMEOUT, probe(way, state.from, lease))).collect();
        while let Some(reply) = replies.next().await {
            match reply {
                Ok(Some((_, true))) => return Ok(Some(format!("{OLD} renews leases in spite of its lock"))),
                Ok(Some((id, false))) => unheard.retain(|member| member.id != id),
                _ => {}
            }
            if unheard.is_empty() {
                return Ok(None);
            }
        }
        // This drops their tokens, which may be void.
        ways.iter().for_each(CommandClient::skip_endpoint);
        sleep(backoff.advance()).await;
    }
    Ok(None)
}

/// Tells the operator to stop the old side, and waits until all members are stopped at the same time.
pub async fn wait_until_stopped(sides: &Sides, state: &MoveState) -> Result<()> {
    let addresses: Vec<&str> = state.old_addresses.iter().map(String::as_str).collect();
    let mut ways = sides.old_each(&addresses, true)?;
    ways.retain(|way| state.old_addresses.contains(&way.url().to_string()));
    let (mut has_asked, mut backoff) = (false, BACKOFF);
    loop {
        let opened = join_all(ways.iter().map(|way| timeout(RESPONSE_TIMEOUT, open_stream(way)))).await;
        let streams: Vec<_> = opened.into_iter().filter_map(|stream| stream.ok()?).collect();
        if !has_asked && !have_stopped(state).await {
            has_asked = true;
            let then = match addresses.is_empty() {
                true => "Not every member responds at an address of its own, so this command cannot see them stop. \
                         Afterwards press Ctrl-C, and run braid migrate cut-over --old-side-is-gone, which then loses \
                         nothing"
                    .to_owned(),
                false => format!("The new side opens once connections are refused at {}", addresses.join(", ")),
            };
            say(format_args!(
                "stop all members of etcd now, and keep them from restarting: only that keeps clients from renewing \
                 their leases there. {then}"
            ));
        }
        let are_all_observed = streams.len() == addresses.len();
        join_all(streams.into_iter().map(async |mut stream| while let Ok(Some(_)) = stream.message().await {})).await;
        if !are_all_observed && have_stopped(state).await {
            sleep(SHUTDOWN).await;
        }
        if have_stopped(state).await {
            return Ok(());
        }
        ways.iter().for_each(CommandClient::skip_endpoint);
        sleep(backoff.advance()).await;
    }
}

/// Whether the own address of every member refuses connections.
pub async fn have_stopped(state: &MoveState) -> bool {
    let refused = join_all(state.old_addresses.iter().map(|url| timeout(RESPONSE_TIMEOUT, refuses(url)))).await;
    !refused.is_empty() && refused.into_iter().all(|refused| refused == Ok(Some(true)))
}

/// The members that can renew leases, and a connection to each address at which one of them may respond.
async fn voters(sides: &Sides) -> Result<(Vec<Member>, Vec<CommandClient>)> {
    let mut members = servers::members(&sides.old).await.context(OLD)?;
    members.retain(|member| !member.is_learner);
    let urls: Vec<&str> = members.iter().flat_map(|member| &member.client_ur_ls).map(String::as_str).collect();
    let ways = sides.old_each(&urls, true)?;
    Ok((members, ways))
}

/// The members' own addresses; none unless every member has one. `responders` has the id of the member that has responded at an address.
fn own_addresses(members: &[Member], responders: &[(Url, u64)]) -> BTreeSet<String> {
    let advertises = |member: &Member, url: &Url| {
        member.client_ur_ls.iter().any(|text| Url::or_socket(text).is_ok_and(|advertised| advertised == *url))
    };
    let is_own = |(url, id): &&(Url, u64)| members.iter().all(|member| advertises(member, url) == (member.id == *id));
    let own: Vec<_> = responders.iter().filter(is_own).collect();
    match members.iter().all(|member| own.iter().any(|(_, id)| *id == member.id)) {
        true => own.iter().map(|(url, _)| url.to_string()).collect(),
        false => BTreeSet::new(),
    }
}

/// The id of the member of `cluster` that responds at `way`. It has applied all earlier changes, because the read is linearizable.
async fn identify(way: &CommandClient, cluster: u64) -> Option<(u64, EndpointSession)> {
    let session = way.session().await.ok()?;
    let header = clusters::header_by(&session).await.ok()?;
    (header.cluster_id == cluster).then_some((header.member_id, session))
}

/// The id of the member at `way`, and whether it accepts a renewal of `lease` without a token. `None` if that stays unknown.
async fn probe(way: &CommandClient, cluster: u64, lease: i64) -> Option<(u64, bool)> {
    let (member, session) = identify(way, cluster).await?;
    let request = Request::new(stream::iter([LeaseKeepAliveRequest { id: lease }]));
    let mut lessor = LeaseClient::new(session.channel);
    let is_rejection =
        |status: &Status| [error::USER_EMPTY.message, error::PERMISSION_DENIED.message].contains(&status.message());
    match async { lessor.lease_keep_alive(request).await?.into_inner().message().await }.await {
        Ok(response) => response.map(|_| (member, true)),
        Err(status) => is_rejection(&status).then_some((member, false)),
    }
}

/// Opens a stream of renewals, which ends only when the member also ends those of its clients.
async fn open_stream(way: &CommandClient) -> Option<Streaming<LeaseKeepAliveResponse>> {
    let session = way.session().await.ok()?;
    let requests = stream::iter([LeaseKeepAliveRequest { id: claim::LEASE }]).chain(stream::pending());
    let mut lessor = LeaseClient::new(session.channel.clone());
    let mut responses = lessor.lease_keep_alive(session.request(requests)).await.ok()?.into_inner();
    responses.message().await.ok()?.map(|_| responses)
}

/// Whether the host of `url` says that nothing listens there. `None` if the host is unknown.
async fn refuses(url: &str) -> Option<bool> {
    let url = Url::or_socket(url).ok()?;
    if let Some(path) = url.socket() {
        let error = UnixStream::connect(path).await.err().map(|error| error.kind());
        return Some(matches!(error, Some(ErrorKind::ConnectionRefused | ErrorKind::NotFound)));
    }
    // A name such as localhost may also have an IPv6 address that this machine cannot use.
    let attempts = join_all(lookup_host(&url.addr).await.ok()?.map(TcpStream::connect)).await;
    let errors: Vec<_> = attempts.into_iter().map(|attempt| attempt.err().map(|error| error.kind())).collect();
    Some(!errors.contains(&None) && errors.contains(&Some(ErrorKind::ConnectionRefused)))
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn only_an_address_that_one_member_advertises_and_responds_at_is_its_own() {
        let (one, two, balancer) = ("http://one:2379", "http://two:2379", "http://balancer:2379");
        let own = |advertised: [&[&str]; 2], responders: &[(&str, u64)]| {
            let member = |(id, urls): (u64, &[&str])| Member {
                id,
                client_ur_ls: urls.iter().map(ToString::to_string).collect(),
                ..Member::default()
            };
            let members: Vec<_> = (1..).zip(advertised).map(member).collect();
            let responders: Vec<_> =
                responders.iter().map(|(url, id)| (Url::or_socket(url).expect("a URL"), *id)).collect();
            Vec::from_iter(own_addresses(&members, &responders))
        };
        assert_eq!(own([&[one, balancer], &[two, balancer]], &[(balancer, 1), (one, 1), (two, 2)]), [one, two]);
        assert!(own([&[one], &[two]], &[(one, 1)]).is_empty(), "a member is unreachable");
        assert!(
            own([&[one], &[two]], &[(one, 1), (balancer, 2)]).is_empty(),
            "it responds only through another address"
        );
        assert!(own([&[one], &[two]], &[(one, 1), (two, 1)]).is_empty(), "its address leads to another member");
        assert!(own([&[one, balancer], &[balancer]], &[(one, 1), (balancer, 2)]).is_empty(), "its address is shared");
    }

    #[tokio::test]
    async fn only_a_refusal_at_every_address_shows_that_etcd_has_stopped() {
        let [first, second] = [TcpListener::bind("127.0.0.1:0").await, TcpListener::bind("127.0.0.1:0").await]
            .map(|listener| listener.expect("a free port"));
        let url = |listener: &TcpListener| format!("http://{}", listener.local_addr().expect("it is bound"));
        let state = MoveState { old_addresses: [url(&first), url(&second)].into(), ..MoveState::default() };
        drop(first);
        assert!(!have_stopped(&state).await, "a member that never responds may only be paused");
        drop(second);
        assert!(have_stopped(&state).await);
        assert!(!have_stopped(&MoveState::default()).await, "no address is known");
    }
}
