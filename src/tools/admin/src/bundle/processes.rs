//! The part of a bundle about each process: version, settings, metrics and log.
//!
//! Administrators often reach only client ports, so a proxy asks the processes with a cluster port for them. Separate proxies have none,
//! and are asked at their client address. If an endpoint is itself a cluster port, the others are dialled directly.
//!
//! The password goes only to `--endpoints`. Another program may have taken the address that a proxy once advertised.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use braid_command::client::{ClientUser, CommandClient, EndpointSession, reason};
use braid_command::security::EndpointDialler;
use braid_common::peer_credential::CREDENTIAL_HEADER;
use braid_control::pb::bundle_client::BundleClient;
use braid_control::pb::{DescribeRequest, DescribeResponse, HealthResponse, KnownProcess};
use braid_proto::error;
use futures::{StreamExt as _, stream};
use serde::Serialize;
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Response, Status};

use super::Bundle;
use crate::args::AdminConnectArgs;
use crate::args::types::{EndpointArg, Url};
use crate::connection::CONNECT_TIMEOUT;
use crate::output::json;

/// How many processes are asked at a time. If 1,000 are silent, that takes 32 timeouts.
const AT_ONCE: usize = 32;
/// The processes other than the endpoints share this many bytes for their logs.
const LOGS_BYTES_MAX: usize = 64 << 20;
/// The name of a process is cut to this length for its directory.
const FOLDER_CHARS_MAX: usize = 32;

#[derive(Clone)]
pub struct DescribeClient {
    urls: Vec<Url>,
    dial: EndpointDialler,
    timeout: Duration,
    connect_args: Arc<AdminConnectArgs>,
}

/// How a process is reached.
enum Route {
    /// Through one of `--endpoints`, as the user.
    Endpoint(Arc<CommandClient>),
    /// At an address that the cluster has named, without a login.
    Direct(Channel),
    /// The same at a peer port, with the peer credential.
    Peer(Channel),
}

/// An endpoint that has answered.
pub struct ReachedEndpoint {
    pub url: Url,
    pub health: Option<HealthResponse>,
    client: Arc<CommandClient>,
    member_id: u64,
    known: Vec<KnownProcess>,
}

#[derive(Serialize)]
pub struct BundleProcessView {
    name: String,
    role: String,
    version: String,
    /// Its clock when it answered.
    unix_ms: u64,
    pub folder: String,
    #[serde(skip)]
    process_id: u64,
}

impl ReachedEndpoint {
    /// Whether it is a client port.
    pub fn is_proxy(&self) -> bool {
        self.member_id != 0
    }
}

/// Adds the endpoints, and returns those that have answered. Fails if none has.
pub(super) async fn add_endpoints(bundle: &mut Bundle, caller: &DescribeClient) -> Result<Vec<ReachedEndpoint>> {
    let ask = |url: Url| async move {
        let request = DescribeRequest { with_cluster: true, log_bytes_max: u32::MAX, ..Default::default() };
        let client = caller.client(&url)?;
        let answer = caller.describe(Route::Endpoint(Arc::clone(&client)), request).await;
        anyhow::Ok((url, client, answer))
    };
    let mut answers = stream::iter(caller.urls.clone()).map(ask).buffer_unordered(AT_ONCE);
    let (mut endpoints, mut failures) = (Vec::new(), Vec::new());
    while let Some(asked) = answers.next().await {
        let (url, client, answer) = asked?;
        match answer {
            Ok(answer) => {
                add(bundle, &answer)?;
                let DescribeResponse { health, member_id, known, .. } = answer;
                endpoints.push(ReachedEndpoint { url, health, client, member_id, known });
            }
            Err(error) => {
                failures.push(format!("{url}: {error:#}"));
                bundle.note_missing(&format!("endpoint {url}"), &error);
            }
        }
    }
    ensure!(!endpoints.is_empty(), "{}", failures.join("; "));
    Ok(endpoints)
}

/// Adds the other processes that `endpoints` know. Each is asked through the quickest endpoint that knows it.
pub(super) async fn add_others(
    bundle: &mut Bundle,
    caller: &DescribeClient,
    endpoints: &[ReachedEndpoint],
) -> Result<()> {
    let mut others = BTreeMap::new();
    for endpoint in endpoints {
        for known in &endpoint.known {
            let place = known.client_urls.first().filter(|_| known.peer_addr.is_empty()).unwrap_or(&known.peer_addr);
            // Separate proxies can share the address of a load balancer.
            let proxy = known.peer_addr.is_empty().then_some(known.member_id);
            others.entry((place, proxy)).or_insert((known, endpoint));
        }
    }
    others.retain(|_, (known, _)| !endpoints.iter().any(|one| one.is_proxy() && one.member_id == known.member_id));
    let log_bytes_max = (LOGS_BYTES_MAX / others.len().max(1)) as u32;
    // In tasks, so that their time does not run out while this one compresses.
    let asked = others.into_iter().map(|((place, _), (known, endpoint))| {
        let what = format!("{} at {place}", if known.name.is_empty() { "placement member" } else { &known.name });
        let (route, member_id, caller) = (caller.route_to(known, endpoint), known.member_id, caller.clone());
        let answer = async move {
            let (route, request) = route?;
            let answer = caller.describe(route, DescribeRequest { log_bytes_max, ..request }).await?;
            ensure!(
                [0, member_id].contains(&answer.member_id),
                "another proxy responds at this address; add it to --endpoints"
            );
            anyhow::Ok(answer)
        };
        tokio::spawn(async move { (what, answer.await) })
    });
    let mut answers = stream::iter(asked).buffer_unordered(AT_ONCE);
    while let Some(asked) = answers.next().await {
        match asked.context("querying a process")? {
            (_, Ok(answer)) => add(bundle, &answer)?,
            (what, Err(error)) => bundle.note_missing(&what, &error),
        }
    }
    Ok(())
}

/// Writes the files of a process, unless it has answered at another address already.
fn add(bundle: &mut Bundle, answer: &DescribeResponse) -> Result<()> {
    let added = &mut bundle.summary.processes;
    if added.iter().any(|process| process.process_id == answer.process_id) {
        return Ok(());
    }
    let harmless = |letter: char| if letter.is_ascii_alphanumeric() { letter.to_ascii_lowercase() } else { '-' };
    let mut folder = "processes/".to_owned();
    folder.extend(answer.name.chars().take(FOLDER_CHARS_MAX).map(harmless));
    if added.iter().any(|process| process.folder == folder) {
        folder = format!("{folder}.{}", added.len());
    }
    bundle.archive.add(&format!("{folder}/settings.json"), &json(&BTreeMap::from_iter(&answer.settings))?)?;
    bundle.archive.add(&format!("{folder}/metrics.txt"), &answer.metrics)?;
    bundle.archive.add(&format!("{folder}/log.txt"), &answer.log)?;
    let (name, role, version) = (answer.name.clone(), answer.role.clone(), answer.version.clone());
    added.push(BundleProcessView {
        name,
        role,
        version,
        unix_ms: answer.unix_ms,
        folder,
        process_id: answer.process_id,
    });
    Ok(())
}

impl DescribeClient {
    pub fn new(connect_args: &AdminConnectArgs) -> Result<Self> {
        let (urls, dial) = EndpointDialler::of(&connect_args.endpoints, &connect_args.security)?;
        Ok(Self { urls, dial, timeout: connect_args.timeout(), connect_args: Arc::new(connect_args.clone()) })
    }

    fn configure(&self, endpoint: Endpoint) -> Endpoint {
        endpoint.connect_timeout(CONNECT_TIMEOUT.min(self.timeout))
    }

    /// A client of one of `--endpoints`.
    fn client(&self, url: &Url) -> Result<Arc<CommandClient>> {
        let (endpoints, args) = ([EndpointArg::Url(url.clone())], &self.connect_args);
        CommandClient::open(&endpoints, &args.security, args.user()?, |endpoint| self.configure(endpoint)).map(Arc::new)
    }

    fn direct(&self, url: &Url) -> Result<Channel> {
        self.dial.channel(url, |endpoint| self.configure(endpoint))
    }

    /// Where to send which request for a process that `endpoint` knows.
    fn route_to(&self, known: &KnownProcess, endpoint: &ReachedEndpoint) -> Result<(Route, DescribeRequest)> {
        let peer_addr = known.peer_addr.clone();
        if peer_addr.is_empty() {
            let mut urls = known.client_urls.iter().filter_map(|url| url.parse::<Url>().ok());
            let Some(url) = urls.find(|url| is_like(url, &endpoint.url)) else {
                bail!("it advertises no address like {}; add it to --endpoints", endpoint.url);
            };
            Ok((Route::Direct(self.direct(&url)?), DescribeRequest::default()))
        } else if endpoint.is_proxy() {
            Ok((Route::Endpoint(Arc::clone(&endpoint.client)), DescribeRequest { peer_addr, ..Default::default() }))
        } else {
            Ok((
                Route::Peer(self.direct(&Url { addr: peer_addr, scheme: endpoint.url.scheme })?),
                DescribeRequest::default(),
            ))
        }
    }

    async fn describe(&self, route: Route, message: DescribeRequest) -> Result<DescribeResponse> {
        let ClientUser { login, peer_credential, .. } = self.connect_args.user()?;
        let is_password_withheld = login.is_some() && matches!(route, Route::Direct(_));
        let peer_credential = peer_credential.filter(|_| matches!(route, Route::Peer(_)));
        let answer = match route {
            Route::Endpoint(client) => {
                let call = move |session| describe_as_user(session, message.clone());
                client.call_hedged(self.timeout, true, call).await.map_err(|mut failures| failures.remove(0).1)
            }
            Route::Direct(channel) | Route::Peer(channel) => {
                let mut request = Request::new(message);
                if let Some(credential) = peer_credential {
                    request.metadata_mut().insert(CREDENTIAL_HEADER, credential);
                }
                request.set_timeout(self.timeout);
                let answer = timeout(self.timeout, BundleClient::new(channel).describe(request)).await;
                answer.unwrap_or_else(|_| Err(Status::deadline_exceeded(""))).map(Response::into_inner)
            }
        };
        let status = match answer {
            Ok(answer) => return Ok(answer),
            Err(status) => status,
        };
        let is_denied = status.code() == Code::PermissionDenied || status.message() == error::USER_EMPTY.message;
        Err(match status.code() {
            _ if is_denied && is_password_withheld => {
                anyhow!("it requires the password, which is sent only to --endpoints; add it there")
            }
            _ if is_denied => anyhow!("a bundle requires the role root; specify --user and --password"),
            _ if status.message() == error::AUTH_FAILED.message => anyhow!("--user: wrong name or password"),
            Code::Unimplemented => anyhow!("it is not a braid process"),
            Code::DeadlineExceeded | Code::Cancelled => anyhow!("no response within {} s", self.timeout.as_secs()),
            _ => anyhow!("{}", reason(&status).trim_start_matches("braid: ")),
        })
    }
}

async fn describe_as_user(session: EndpointSession, message: DescribeRequest) -> Result<DescribeResponse, Status> {
    BundleClient::new(session.channel.clone()).describe(session.request(message)).await.map(Response::into_inner)
}

/// Whether `advertised` is reached in the same way as `endpoint`. On another machine, "localhost" is not the proxy.
fn is_like(advertised: &Url, endpoint: &Url) -> bool {
    let is_local = |url: &Url| {
        let address = url.host().trim_matches(['[', ']']).parse::<IpAddr>();
        url.host() == "localhost" || url.is_wildcard() || address.is_ok_and(|address| address.is_loopback())
    };
    advertised.has_tls() == endpoint.has_tls() && is_local(advertised) == is_local(endpoint)
}

#[cfg(test)]
mod tests {
    use super::is_like;

    #[test]
    fn a_proxy_is_asked_in_no_other_way_than_the_user_has_chosen() {
        for (advertised, endpoint, expected) in [
            ("https://b:1", "https://a:1", true),
            ("http://[::1]:2", "http://localhost:1", true),
            ("http://b:1", "https://a:1", false),
            ("http://localhost:1", "http://a:1", false),
            ("http://b:1", "http://127.0.0.1:1", false),
        ] {
            assert_eq!(is_like(&advertised.parse().unwrap(), &endpoint.parse().unwrap()), expected, "{advertised}");
        }
    }
}
