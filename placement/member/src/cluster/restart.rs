//! What a member with a directory makes of its flags. The directory says who it is, and who the others are; flags can only move them.
//!
//! | | Comes from |
//! |---|---|
//! | Name and token | The directory. Another member's name shows that this is the wrong directory, unless the advertised address is the stored one |
//! | The others' addresses | `--initial-cluster`, else the directory. Unless this member moves, entries match by address first: inventories renumber hosts |
//! | Its own address | A flag, else the member list: the address that it last announced, or that `member update` has set since |
//!
//! If members have never changed, a stranger in `--initial-cluster` is rejected later too. Otherwise servers that have each begun alone,
//! and are then listed together, would serve as several clusters that look like one.

use std::net::{IpAddr, SocketAddr};

use braid_proto::url::Url;
use futures::future::join_all;
use tokio::net::UdpSocket;
use tracing::warn;

use super::known_cluster::{AddressUpdate, KnownCluster, KnownMember};
use super::{InitialCluster, MembershipEntry, MembershipError, advertised, entries, local_dial_url};
use crate::MemberSettings;

/// Gives `settings` the name and the roster of their directory, unless they are meant for another member.
pub fn continue_as(settings: &mut MemberSettings, name: &str, known_cluster: KnownCluster) {
    let is_member = |name: &str| known_cluster.members.iter().any(|known| known.name == name);
    if !is_member(name) {
        return;
    }
    if settings.name != name {
        // Errors in these flags are reported when the members are listed.
        let Ok(entries) = entries(settings) else { return };
        let is_listed = |name: &str| entries.iter().any(|(listed, _)| listed == name);
        // Its entry is under the name that is ignored.
        let Ok(own) = advertised(settings, &entries) else { return };
        let has_stored_url =
            known_cluster.members.iter().any(|known| known.name == name && Some(&known.url) == own.as_ref());
        if !has_stored_url && (is_member(&settings.name) || is_listed(&settings.name) && is_listed(name)) {
            return;
        }
        // These flags describe another cluster.
        let is_known =
            |(name, url): &(String, Url)| is_member(name) || known_cluster.members.iter().any(|it| it.url == *url);
        if entries.len() > 1 && !entries.iter().any(is_known) || uses_discovery(settings) && began_alone(&known_cluster)
        {
            return;
        }
        settings.initial_advertise_peer_urls = Vec::from_iter(own);
        settings.ignored_name = Some(std::mem::replace(&mut settings.name, name.to_owned()));
    }
    settings.known_cluster = Some(known_cluster);
}

/// Whether the cluster has never had another member.
pub(crate) fn began_alone(known_cluster: &KnownCluster) -> bool {
    known_cluster.members.len() == 1 && !known_cluster.has_changed
}

fn uses_discovery(settings: &MemberSettings) -> bool {
    settings.has_discovery_endpoints || settings.discovery_srv.is_some()
}

/// The address that `me` announces, once the `updates` of the member list are known.
///
/// An update applies unless the member does not listen there yet. It overrides a flag whose address it has replaced, because those flags
/// are never edited for etcd. `--initial-advertise-peer-urls` stays in effect while the machine has only the old address.
pub(crate) async fn current_url(
    settings: &MemberSettings,
    me: &MembershipEntry,
    updates: Vec<AddressUpdate>,
) -> Result<Url, MembershipError> {
    let is_given = advertised(settings, &entries(settings)?)?.is_some_and(|given| given == me.url);
    let is_elsewhere = listens_elsewhere(settings, &me.url).await;
    let is_flag = settings.initial_advertise_peer_urls.contains(&me.url);
    for AddressUpdate { addr, replaced } in updates {
        let url = Url { addr, ..me.url.clone() };
        let applies =
            if is_given { replaced.contains(&me.url.addr) } else { is_elsewhere || replaced.contains(&me.last.addr) };
        if applies && !url.is_wildcard() && !listens_elsewhere(settings, &url).await {
            let stays = is_flag && listens_at(settings, &me.url).await && !listens_at(settings, &url).await;
            return Ok(if stays { me.url.clone() } else { url });
        }
    }
    // With a flag, something may forward the address.
    if is_elsewhere && !is_given && !uses_discovery(settings) {
        return Err(MembershipError::ListensElsewhere {
            known: me.url.clone(),
            listens: settings.listen_peer_urls[0].clone(),
        });
    }
    Ok(me.url.clone())
}

/// Like [`has_left`], but accepts two spellings of one address.
pub(crate) async fn listens_elsewhere(settings: &MemberSettings, url: &Url) -> bool {
    if !has_left(url, &settings.listen_peer_urls) {
        return false;
    }
    let there = addresses(url).await;
    let here = join_all(settings.listen_peer_urls.iter().map(addresses)).await;
    !here.iter().flatten().any(|address| there.contains(address))
}

/// Whether `url` leads to one of the member's listeners without any forwarding.
async fn listens_at(settings: &MemberSettings, url: &Url) -> bool {
    let (there, is_local) = (addresses(url).await, is_here(url).await);
    let listeners = join_all(settings.listen_peer_urls.iter().map(addresses)).await;
    listeners.iter().flatten().any(|here| {
        there.contains(here)
            || is_local && here.ip().is_unspecified() && there.iter().any(|it| it.port() == here.port())
    })
}

/// Whether the host of `url` is this machine: only its own addresses can be bound.
pub(crate) async fn is_here(url: &Url) -> bool {
    let bound = join_all(addresses(url).await.into_iter().map(|address| UdpSocket::bind((address.ip(), 0)))).await;
    bound.iter().any(Result::is_ok)
}

/// What the host of `url` stands for; nothing if nobody knows.
pub(crate) async fn addresses(url: &Url) -> Vec<SocketAddr> {
    match braid_world::world::look_up(&url.addr).await {
        Ok(addresses) => addresses,
        Err(error) => {
            warn!(%url, %error, "cannot resolve the host");
            Vec::new()
        }
    }
}

/// The members of `known_cluster`, where the flags have them: this one at `given`, the others at their `entries`.
pub(super) fn members(
    settings: &MemberSettings,
    known_cluster: &KnownCluster,
    given: Option<Url>,
    entries: &[(String, Url)],
) -> InitialCluster {
    // Directories have addresses without TLS.
    let saved = |known: &KnownMember| Url { addr: known.url.addr.clone(), ..settings.listen_peer_urls[0].clone() };
    let (own, others): (Vec<_>, Vec<_>) = known_cluster.members.iter().partition(|known| known.name == settings.name);
    // If others have really taken over each other's addresses, they find this member at its old one, and announce theirs.
    let stays = given.as_ref().is_none_or(|url| *url == own[0].url);
    let listed = |known: &KnownMember| {
        let by_url = entries.iter().find(|(_, url)| stays && *url == known.url);
        let is_taken = |url: &Url| stays && known_cluster.members.iter().any(|other| other.url == *url);
        let by_name = entries.iter().find(|(name, url)| *name == known.name && !url.is_wildcard() && !is_taken(url));
        (known.name.clone(), by_url.or(by_name).map_or_else(|| saved(known), |(_, url)| url.clone()))
    };
    let mut members: Vec<(String, Url)> = others.into_iter().map(listed).collect();
    let own = own_url(settings, given, saved(own[0]), &members);
    members.push((settings.name.clone(), own));
    if !known_cluster.has_changed {
        let is_known = |(name, url): &&(String, Url)| {
            Some(name) == settings.ignored_name.as_ref()
                || known_cluster.members.iter().any(|known| known.name == *name || known.url == *url)
        };
        members.extend(entries.iter().filter(|entry| !is_known(entry)).cloned());
    }
    members.sort();
    let me = members.iter().position(|(name, _)| *name == settings.name).expect("it was added");
    InitialCluster { token: known_cluster.token.clone(), members, are_first: !known_cluster.has_changed, me }
}

/// The address of the member by its flags, which was `saved` the last time. [`current_url`] has the last word.
fn own_url(settings: &MemberSettings, given: Option<Url>, saved: Url, others: &[(String, Url)]) -> Url {
    let listens = &settings.listen_peer_urls;
    // Such a member may never have had a flag for its address, or has no cluster in which to update it.
    let begins_unlisted = others.is_empty() || uses_discovery(settings) || settings.force_new_cluster;
    let wanted = match given.filter(|url| !url.is_wildcard()) {
        Some(given) => given,
        None if begins_unlisted && has_left(&saved, listens) => local_dial_url(&listens[0]),
        None => return saved,
    };
    // etcd's sample configuration has `localhost`, and etcd reads it only for an empty directory.
    let is_cut_off = is_loopback(&wanted) && others.iter().any(|(_, url)| !is_loopback(url));
    if is_cut_off && !is_loopback(&saved) { saved } else { wanted }
}

/// Whether the addresses at which a member `listens` show that it is no longer at `saved`. A host name may lead to any IP address.
fn has_left(saved: &Url, listens: &[Url]) -> bool {
    let port = |url: &Url| url.addr[url.host().len()..].to_owned();
    let serves = |url: &Url| {
        let is_alias = is_loopback(url) && is_loopback(saved) && (ip(url).is_none() || ip(saved).is_none());
        let has_host = url.is_wildcard() || url.host() == saved.host() || is_alias;
        has_host && port(url) == port(saved)
    };
    let is_comparable = ip(saved).is_some() || listens.iter().all(|url| ip(url).is_none());
    let is_replaced = is_loopback(saved) || is_comparable && !is_loopback(&local_dial_url(&listens[0]));
    is_replaced && !listens.iter().any(serves)
}

/// Whether only processes on the same machine reach `url`.
pub(crate) fn is_loopback(url: &Url) -> bool {
    url.host() == "localhost" || ip(url).is_some_and(|ip| ip.is_loopback())
}

fn ip(url: &Url) -> Option<IpAddr> {
    url.host().trim_matches(['[', ']']).parse().ok()
}

#[cfg(test)]
mod tests {
    use braid_proto::id::ClusterId;

    use super::*;
    use crate::cluster::Membership;

    const THREE: &str = "n1=http://10.0.0.1:1,n2=http://10.0.0.2:1,n3=http://10.0.0.3:1";

    /// The directory of n1, in a cluster that began with these members.
    fn folder(members: &str) -> KnownCluster {
        let flags = format!("--name n1 --initial-cluster {members} --initial-cluster-token first");
        InitialCluster::of(&MemberSettings::of_flags(&flags)).expect("correct flags").new_membership(ClusterId(7))
    }

    fn restarted(known_cluster: &KnownCluster, flags: &str) -> InitialCluster {
        let mut settings = MemberSettings::of_flags(&format!("--name n1 {flags}"));
        continue_as(&mut settings, "n1", known_cluster.clone());
        InitialCluster::of(&settings).expect(flags)
    }

    #[test]
    fn what_no_flag_says_comes_from_the_folder() {
        let renamed = THREE.replace("n1", "a").replace("n2", "b");
        for has_changed in [false, true] {
            let known_cluster = KnownCluster { has_changed, ..folder(THREE) };
            for flags in [
                "",
                "--listen-peer-urls http://0.0.0.0:1",
                "--listen-peer-urls http://127.0.0.1:1,http://10.0.0.1:1",
                "--listen-peer-urls http://192.168.0.1:1",
                "--initial-advertise-peer-urls http://0.0.0.0:1",
                "--initial-advertise-peer-urls http://localhost:2380 --initial-cluster n1=http://localhost:2380",
                "--initial-cluster n1=http://10.0.0.1:1 --initial-cluster-token other",
                "--discovery-srv x --listen-peer-urls http://0.0.0.0:1",
                "--name 4f2a",
                &format!("--name 4f2a --initial-cluster {THREE}"),
                &format!("--name a --initial-cluster {renamed}"),
            ] {
                let listed = restarted(&known_cluster, flags);
                let membership = Membership::new(&listed, &known_cluster).expect(flags);
                assert_eq!((membership.me().name.as_str(), listed.token.as_str()), ("n1", "first"), "{flags}");
                let known = known_cluster.members.iter().map(|known| (known.id, &known.url));
                assert!(membership.members.iter().map(|member| (member.id, &member.url)).eq(known), "{flags}");
                assert_eq!(listed.first_members(), (!has_changed).then_some(3));
            }
        }
        let secure = restarted(&folder(THREE), "--listen-peer-urls https://0.0.0.0:1");
        assert!(secure.members.iter().all(|(_, url)| url.has_tls()));
    }

    #[test]
    fn renumbered_members_keep_their_names_and_addresses() {
        for has_changed in [false, true] {
            let known_cluster = KnownCluster { has_changed, ..folder(THREE) };
            for [a, b, c] in [["n3", "n1", "n2"], ["n1", "n3", "n2"], ["n4", "n1", "n2"]] {
                let all = format!("{a}=http://10.0.0.1:1,{b}=http://10.0.0.2:1,{c}=http://10.0.0.3:1");
                let listed = restarted(&known_cluster, &format!("--name {a} --initial-cluster {all}"));
                assert_eq!(listed, restarted(&known_cluster, ""), "{all}");
                assert_eq!(Membership::new(&listed, &known_cluster).expect("it starts").me().name, "n1");
            }
        }
    }

    #[tokio::test]
    async fn member_update_overrides_a_stale_flag_on_a_wildcard_listener() {
        // 192.0.2.0/24 is reserved for documentation, so no machine has it.
        for (old, new, moves) in [
            ("192.0.2.201:1", "127.0.0.1:1", true),
            ("192.0.2.201:1", "192.0.2.202:1", true),
            ("127.0.0.1:1", "192.0.2.202:1", false),
        ] {
            let flags = format!("--listen-peer-urls http://0.0.0.0:1 --initial-advertise-peer-urls http://{old}");
            let membership = Membership::alone(ClusterId(7), "n1", Url::of_address(old.to_owned()));
            let update = AddressUpdate { addr: new.to_owned(), replaced: [old.to_owned()].into() };
            let url = current_url(&MemberSettings::of_flags(&flags), membership.me(), vec![update]).await.unwrap();
            assert_eq!(url.addr, if moves { new } else { old });
        }
    }

    #[test]
    fn flags_still_move_a_member() {
        let home = THREE.replace("10.0.0.", "127.0.0.");
        for (flags, expect) in [
            ("--initial-advertise-peer-urls http://10.0.0.9:1", "10.0.0.9:1"),
            (&format!("--initial-advertise-peer-urls http://10.0.0.9:1 --initial-cluster {THREE}"), "10.0.0.9:1"),
            ("--name 4f2a --initial-cluster 4f2a=http://4f2a:1", "4f2a:1"),
            ("--discovery-srv x --listen-peer-urls http://10.0.0.9:1", "10.0.0.9:1"),
            (&format!("--initial-cluster {home}"), "127.0.0.1:1"),
        ] {
            let listed = restarted(&folder(THREE), flags);
            assert_eq!((listed.me().1.addr.as_str(), listed.members.len()), (expect, 3), "{flags}");
        }
    }

    #[test]
    fn a_member_alone_follows_its_listen_address_only_if_it_has_left_the_old_one() {
        for (saved, listens, expect) in [
            ("10.0.0.1:1", "0.0.0.0:1", "10.0.0.1:1"),
            ("10.0.0.1:1", "0.0.0.0:2", "10.0.0.1:1"),
            ("10.0.0.1:1", "127.0.0.1:1,http://10.0.0.1:1", "10.0.0.1:1"),
            ("n1.db:1", "10.0.0.1:1", "n1.db:1"),
            ("localhost:1", "127.0.0.1:1", "localhost:1"),
            ("10.0.0.1:1", "10.0.0.2:1", "10.0.0.2:1"),
            ("localhost:1", "10.0.0.1:1", "10.0.0.1:1"),
            ("old.db:1", "new.db:1", "new.db:1"),
            ("127.0.0.1:1", "127.0.0.2:1", "127.0.0.2:1"),
            ("localhost:1", "0.0.0.0:2", "localhost:2"),
        ] {
            let listed =
                restarted(&folder(&format!("n1=http://{saved}")), &format!("--listen-peer-urls http://{listens}"));
            assert_eq!(listed.me().1.addr, expect, "it was at {saved}, and listens at {listens}");
        }
    }

    #[test]
    fn flags_of_another_member_do_not_take_over_the_folder() {
        for flags in [
            "--name b1 --initial-cluster b1=http://10.0.1.1:1,b2=http://10.0.1.2:1",
            "--name n2 --initial-advertise-peer-urls http://10.0.0.2:1",
            "--name n2",
            "--name n4 --initial-cluster n1=http://10.0.0.1:1,n4=http://10.0.0.4:1",
        ] {
            let mut settings = MemberSettings::of_flags(flags);
            continue_as(&mut settings, "n1", folder(THREE));
            assert!(settings.name != "n1" && settings.known_cluster.is_none(), "{flags}");
        }
    }

    #[test]
    fn a_cluster_of_one_does_not_pass_for_a_member_of_three() {
        let alone = folder("n1=http://10.0.0.1:1");
        let listed = restarted(&alone, &format!("--initial-cluster {THREE}"));
        let refused = Membership::new(&listed, &alone).expect_err("n2 and n3 are strangers").to_string();
        assert!(refused.contains("of n1, but --initial-cluster has n1, n2, n3"), "{refused}");
        let shrunk = KnownCluster { has_changed: true, ..alone };
        assert_eq!(restarted(&shrunk, &format!("--initial-cluster {THREE}")).members.len(), 1, "they have left");
    }

    #[test]
    fn a_member_that_began_alone_gets_no_new_name_for_discovery() {
        for flags in ["--discovery-srv x", "--discovery-endpoints http://a:1 --discovery-token t"] {
            for (members, expect) in [("n1=http://10.0.0.1:1", "other"), (THREE, "n1")] {
                let mut settings = MemberSettings::of_flags(&format!("--name other {flags}"));
                continue_as(&mut settings, "n1", folder(members));
                assert_eq!(settings.name, expect, "{flags} with a folder of {members}");
            }
        }
    }

    #[tokio::test]
    async fn the_address_comes_from_a_flag_or_else_from_the_member_list() {
        let (old, new, third, any) = ("10.0.0.1:1", "10.0.0.8:1", "10.0.0.9:1", "0.0.0.0:1");
        let (stale, flag) =
            (format!("--initial-cluster {THREE}"), format!("--initial-advertise-peer-urls http://{old}"));
        for (saved, is_updated, listens, flags, expect) in [
            (old, true, new, "", Some(new)),
            (old, true, any, "", Some(new)),
            (old, true, old, "", Some(old)),
            (old, true, any, &stale, Some(new)),
            (new, true, any, &stale, Some(new)),
            (old, true, old, &flag, Some(old)),
            (old, true, new, &flag, Some(new)),
            (new, true, any, &stale.replace(old, third), Some(third)),
            (third, true, any, "", Some(third)),
            (old, false, new, &flag, Some(old)),
            (old, false, new, "", None),
            (old, true, third, "", None),
        ] {
            let known_cluster = folder(&THREE.replace(old, saved));
            let mut settings =
                MemberSettings::of_flags(&format!("--name n1 --listen-peer-urls http://{listens} {flags}"));
            continue_as(&mut settings, "n1", known_cluster.clone());
            let membership = Membership::new(&InitialCluster::of(&settings).unwrap(), &known_cluster).unwrap();
            let update = is_updated.then(|| AddressUpdate { addr: new.to_owned(), replaced: [old.to_owned()].into() });
            let url = current_url(&settings, membership.me(), Vec::from_iter(update)).await;
            assert_eq!(url.ok().map(|url| url.addr).as_deref(), expect, "{saved}, {is_updated}, {listens}, {flags}");
        }
    }
}
