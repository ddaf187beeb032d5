//! A member whose flags do not list the others finds them, before it asks them anything: in a running etcd or braid
//! ([`registry`]), or by SRV records.
//!
//! Only a member with a new directory looks for others. Any other knows them by its directory, whatever the flags say. Either way, it does
//! not go on with a loopback address if others are on other machines. A member that began alone is rejected if discovery expects several.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use braid_proto::url::Url;
use futures::future::join_all;
use tracing::{info, warn};

use crate::cluster::known_cluster::KnownCluster;
use crate::cluster::restart::{addresses, began_alone, is_here, is_loopback};
use crate::cluster::source::DiscoverySource;
use crate::cluster::{InitialCluster, MemberNames, MembershipError};
use crate::data_dir::DataDir;
use crate::data_dir::identity::DataDirRole;
use crate::{MemberSettings, join};

mod dns;
pub mod registry;
mod srv_records;

use dns::{SrvResolver, SrvTarget};
use srv_records::{SrvHost, SrvRecordsError};

/// Time limit for asking discovery at a restart, which must also work without it.
const SIZE_TIMEOUT: Duration = Duration::from_secs(5);

/// Adds the members that the flags do not list. `register` enters this member under a token, and returns all that are there. `size`
/// reads how many there should be.
pub async fn complete(
    listed: InitialCluster,
    settings: &MemberSettings,
    role: DataDirRole,
    data_dir: &DataDir,
    register: impl AsyncFnOnce(&str, &(String, Url)) -> Result<Vec<(String, Url)>>,
    size: impl AsyncFnOnce(&str) -> Result<usize>,
) -> Result<InitialCluster> {
    let source = DiscoverySource::of(settings)?;
    // Before others hear of a name: it is for ever.
    data_dir.check_identity(join::claim(role, settings, None))?;
    if data_dir.identity().is_some() && data_dir.known_cluster()?.as_ref().is_some_and(began_alone) {
        let expected = async {
            match source {
                DiscoverySource::Flags => Ok(1),
                DiscoverySource::Registry { token } => size(token).await,
                DiscoverySource::Records { domain, service } => {
                    let name = srv_records::name(domain, service, listed.me().1.has_tls());
                    Ok(BTreeSet::from_iter(SrvResolver::of_machine().await?.services(&name).await?).len())
                }
            }
        };
        match tokio::time::timeout(SIZE_TIMEOUT, expected).await {
            Ok(Ok(count @ 2..)) => return Err(MembershipError::BeganAlone(count).into()),
            Ok(Ok(_)) => {}
            _ => warn!("discovery does not report the expected cluster size; continuing as a single-member cluster"),
        }
    }
    let all = match source {
        _ if data_dir.identity().is_some() => saved_members(listed, settings, source, data_dir.known_cluster()?).await,
        DiscoverySource::Flags => listed,
        DiscoverySource::Registry { token } => {
            let members = register(token, listed.me()).await?;
            log_found(listed.with_others(members.into_iter().filter(|member| member != listed.me()).collect()))
        }
        DiscoverySource::Records { domain, service } => {
            log_found(look_up(&listed, &SrvResolver::of_machine().await?, domain, service).await?)
        }
    };
    reject_loopback(&all).await?;
    Ok(all)
}

fn log_found(found: InitialCluster) -> InitialCluster {
    let known = |(name, url): &(String, Url)| if name.is_empty() { url.to_string() } else { format!("{name}={url}") };
    let members: Vec<String> = found.members.iter().map(known).collect();
    let members = MemberNames::of(members.iter().map(String::as_str));
    info!(%members, "discovered the cluster members; using them as --initial-cluster");
    found
}

/// The members of a process that has its directory. Logs the flags that the directory overrides.
async fn saved_members(
    listed: InitialCluster,
    settings: &MemberSettings,
    source: DiscoverySource<'_>,
    known_cluster: Option<KnownCluster>,
) -> InitialCluster {
    let (name, own) = listed.me().clone();
    if listed.token != settings.initial_cluster_token {
        info!("using the token in the data directory; --initial-cluster-token applies only to an empty one");
    }
    if source != DiscoverySource::Flags {
        info!("using the member list in the data directory; ignoring discovery flags");
    }
    let known =
        known_cluster.and_then(|known_cluster| known_cluster.members.into_iter().find(|known| known.name == name));
    // DNS may call it otherwise than its flags do, and the others know it by that.
    if let (DiscoverySource::Records { .. }, Some(known)) = (source, known.filter(|known| known.url != own)) {
        let (there, here) = (addresses(&known.url).await, addresses(&own).await);
        if there.is_empty() || there.iter().any(|address| here.contains(address)) {
            return listed.at(&known.url);
        }
    }
    listed
}

/// Rejects a loopback address for this member, unless all others are on this machine.
async fn reject_loopback(listed: &InitialCluster) -> Result<(), MembershipError> {
    let own = &listed.me().1;
    for (_, other) in listed.others() {
        if is_loopback(own) && !is_loopback(other) && !is_here(other).await {
            return Err(MembershipError::Loopback { own: own.clone(), other: other.clone() });
        }
    }
    Ok(())
}

/// The members whose hosts the records of `domain` name.
async fn look_up(
    listed: &InitialCluster,
    resolver: &SrvResolver,
    domain: &str,
    service: Option<&str>,
) -> Result<InitialCluster> {
    let own = &listed.me().1;
    let [name, other] = [own.has_tls(), !own.has_tls()].map(|has_tls| srv_records::name(domain, service, has_tls));
    let mut services = resolver.services(&name).await?;
    services.sort();
    services.dedup();
    if services.is_empty() {
        let has_other = resolver.services(&other).await.is_ok_and(|services| !services.is_empty());
        return Err(match has_other {
            true => SrvRecordsError::OtherScheme { name, other, own: own.clone() }.into(),
            false => SrvRecordsError::Nothing { name }.into(),
        });
    }
    let hosts = services.into_iter().map(|SrvTarget { host, port }| {
        let url = Url { addr: format!("{host}:{port}"), ..own.clone() };
        async move { SrvHost { addresses: addresses(&url).await, url } }
    });
    let hosts = join_all(hosts).await;
    let own = srv_records::own_url(&name, own, &addresses(own).await, &hosts)?;
    let urls: Vec<Url> = hosts.into_iter().map(|host| host.url).collect();
    Ok(listed.at_hosts(&own, &urls))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::discovery::dns::tests::serving;

    fn service(host: &str, port: u16) -> SrvTarget {
        SrvTarget { host: host.to_owned(), port }
    }

    #[tokio::test]
    async fn a_loopback_address_is_announced_only_to_members_on_this_machine() {
        let judge = async |own: &str, other: &str| {
            let others = vec![("n2".to_owned(), Url::of_address(other.to_owned()))];
            reject_loopback(&InitialCluster::alone("n1", Url::of_address(own.to_owned())).with_others(others)).await
        };
        for own in ["localhost:1", "127.0.0.2:1", "[::1]:1"] {
            assert!(matches!(judge(own, "192.0.2.1:1").await, Err(MembershipError::Loopback { .. })), "{own}");
            assert_eq!(judge(own, "127.0.0.1:2").await, Ok(()));
        }
        assert_eq!(judge("localhost:1", "127.1:2").await, Ok(()), "a name that leads to this machine");
        assert_eq!(judge("192.0.2.2:1", "192.0.2.1:1").await, Ok(()));
    }

    #[tokio::test]
    async fn a_member_finds_itself_and_the_others_by_the_records_of_its_domain() {
        let hosts =
            vec![service("localhost", 3), service("localhost", 1), service("localhost", 2), service("localhost", 1)];
        let zone = [("_etcd-server._tcp.one.test".to_owned(), hosts)];
        let resolver = serving(zone.into(), "").await;
        let look_up = async |own: &str, domain: &str| {
            let alone = InitialCluster::alone("n2", own.parse().expect("a URL"));
            look_up(&alone, &resolver, domain, None).await.map_err(|error| error.to_string())
        };
        let listed = look_up("http://127.0.0.1:2", "one.test").await.expect("it is there");
        let members: Vec<(&str, &str)> =
            listed.members.iter().map(|(name, url)| (name.as_str(), url.addr.as_str())).collect();
        assert_eq!(members, [("", "localhost:1"), ("", "localhost:3"), ("n2", "localhost:2")]);

        let elsewhere = look_up("http://127.0.0.1:9", "one.test").await.expect_err("nobody is there");
        assert!(elsewhere.contains("this member is at http://127.0.0.1:9, which matches no host in"), "{elsewhere}");
        let secret = look_up("https://127.0.0.1:2", "one.test").await.expect_err("these have no TLS");
        assert!(secret.contains("has SRV records _etcd-server._tcp.one.test but none _etcd-server-ssl"), "{secret}");
        let nobody = look_up("http://127.0.0.1:2", "two.test").await.expect_err("no records");
        assert!(nobody.contains("DNS has no SRV records _etcd-server._tcp.two.test"), "{nobody}");
    }
}
