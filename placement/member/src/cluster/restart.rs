//! What a member with a folder makes of its flags. The folder says who it is, and who the others are; flags can only move them.
//!
//! | | Comes from |
//! |---|---|
//! | Name and token | The folder. A name that belongs to another member shows that this is the wrong folder, and is refused later |
//! | The others' addresses | `--initial-cluster`, else the folder |
//! | Its own address | `--initial-advertise-peer-urls`, else `--initial-cluster`, else the folder |
//!
//! If members have never changed, a stranger in `--initial-cluster` is refused later too. Otherwise servers that have each begun alone,
//! and are then listed together, would serve as several clusters that look like one.

use std::net::IpAddr;

use braid_proto::url::Url;

use super::roster::{KnownMember, Roster};
use super::{MemberList, advertised, dialled, entries};
use crate::Settings;

/// Gives `settings` the name and the roster of their folder, unless they are meant for another member.
pub fn continue_as(settings: &mut Settings, name: &str, roster: Roster) {
    let is_member = |name: &str| roster.members.iter().any(|known| known.name == name);
    if !is_member(name) {
        return;
    }
    if settings.name != name {
        // Errors in these flags are reported when the members are listed.
        let Ok(entries) = entries(settings) else { return };
        let is_listed = |name: &str| entries.iter().any(|(listed, _)| listed == name);
        if is_member(&settings.name) || is_listed(&settings.name) && is_listed(name) {
            return;
        }
        // These flags describe another cluster.
        let is_known = |(name, url): &(String, Url)| is_member(name) || roster.members.iter().any(|it| it.url == *url);
        if entries.len() > 1 && !entries.iter().any(is_known) {
            return;
        }
        // Its entry is under the name that is ignored.
        let Ok(own) = advertised(settings, &entries) else { return };
        settings.initial_advertise_peer_urls = Vec::from_iter(own);
        settings.ignored_name = Some(std::mem::replace(&mut settings.name, name.to_owned()));
    }
    settings.roster = Some(roster);
}

/// The members of `roster`, where the flags have them: this one at `given`, the others at their `entries`.
pub(super) fn members(
    settings: &Settings,
    roster: &Roster,
    given: Option<Url>,
    entries: &[(String, Url)],
) -> MemberList {
    // Folders have addresses without TLS.
    let saved = |known: &KnownMember| Url { addr: known.url.addr.clone(), ..settings.listen_peer_urls[0].clone() };
    let listed = |known: &KnownMember| {
        let entry = entries.iter().find(|(name, url)| *name == known.name && !url.is_wildcard());
        entry.cloned().unwrap_or_else(|| (known.name.clone(), saved(known)))
    };
    let (own, others): (Vec<_>, Vec<_>) = roster.members.iter().partition(|known| known.name == settings.name);
    let mut members: Vec<(String, Url)> = others.into_iter().map(listed).collect();
    let own = own_url(settings, given, saved(own[0]), &members);
    members.push((settings.name.clone(), own));
    if !roster.has_changed {
        let is_known = |(name, url): &&(String, Url)| {
            Some(name) == settings.ignored_name.as_ref()
                || roster.members.iter().any(|known| known.name == *name || known.url == *url)
        };
        members.extend(entries.iter().filter(|entry| !is_known(entry)).cloned());
    }
    members.sort();
    let me = members.iter().position(|(name, _)| *name == settings.name).expect("it was added");
    MemberList { token: roster.token.clone(), members, are_first: !roster.has_changed, me }
}

/// The address that the member announces, which was `saved` the last time.
fn own_url(settings: &Settings, given: Option<Url>, saved: Url, others: &[(String, Url)]) -> Url {
    let listens = &settings.listen_peer_urls;
    // Such a member may never have had a flag for its address.
    let begins_unlisted = others.is_empty() || settings.has_discovery_endpoints || settings.discovery_srv.is_some();
    let wanted = match given.filter(|url| !url.is_wildcard()) {
        Some(given) => given,
        None if begins_unlisted && has_left(&saved, listens) => dialled(&listens[0]),
        None => return saved,
    };
    // etcd's sample configuration has `localhost`, and etcd reads it only for an empty folder.
    let is_cut_off = is_loopback(&wanted) && others.iter().any(|(_, url)| !is_loopback(url));
    if is_cut_off && !is_loopback(&saved) { saved } else { wanted }
}

/// Whether the addresses at which a member `listens` show that it is no longer at `saved`. A host name may lead to any of them.
fn has_left(saved: &Url, listens: &[Url]) -> bool {
    let port = |url: &Url| url.addr[url.host().len()..].to_owned();
    let serves = |url: &Url| {
        let has_host = url.is_wildcard() || url.host() == saved.host() || is_loopback(url) && is_loopback(saved);
        has_host && port(url) == port(saved)
    };
    let is_replaced = is_loopback(saved) || ip(saved).is_some() && !is_loopback(&dialled(&listens[0]));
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

    /// The folder of n1, in a cluster that began with these members.
    fn folder(members: &str) -> Roster {
        let flags = format!("--name n1 --initial-cluster {members} --initial-cluster-token first");
        MemberList::of(&Settings::of_flags(&flags)).expect("correct flags").begun(ClusterId(7))
    }

    fn restarted(roster: &Roster, flags: &str) -> MemberList {
        let mut settings = Settings::of_flags(&format!("--name n1 {flags}"));
        continue_as(&mut settings, "n1", roster.clone());
        MemberList::of(&settings).expect(flags)
    }

    #[test]
    fn what_no_flag_says_comes_from_the_folder() {
        let renamed = THREE.replace("n1", "a").replace("n2", "b");
        for has_changed in [false, true] {
            let roster = Roster { has_changed, ..folder(THREE) };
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
                let listed = restarted(&roster, flags);
                let membership = Membership::new(&listed, &roster).expect(flags);
                assert_eq!((membership.me().name.as_str(), listed.token.as_str()), ("n1", "first"), "{flags}");
                let known = roster.members.iter().map(|known| (known.id, &known.url));
                assert!(membership.members.iter().map(|member| (member.id, &member.url)).eq(known), "{flags}");
                assert_eq!(listed.first_members(), (!has_changed).then_some(3));
            }
        }
        let secure = restarted(&folder(THREE), "--listen-peer-urls https://0.0.0.0:1");
        assert!(secure.members.iter().all(|(_, url)| url.has_tls()));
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
            "--name n2",
            "--name n4 --initial-cluster n1=http://10.0.0.1:1,n4=http://10.0.0.4:1",
        ] {
            let mut settings = Settings::of_flags(flags);
            continue_as(&mut settings, "n1", folder(THREE));
            assert!(settings.name != "n1" && settings.roster.is_none(), "{flags}");
        }
    }

    #[test]
    fn a_cluster_of_one_does_not_pass_for_a_member_of_three() {
        let alone = folder("n1=http://10.0.0.1:1");
        let listed = restarted(&alone, &format!("--initial-cluster {THREE}"));
        let refused = Membership::new(&listed, &alone).expect_err("n2 and n3 are strangers").to_string();
        assert!(refused.contains("of n1, but --initial-cluster has n1, n2, n3"), "{refused}");
        let shrunk = Roster { has_changed: true, ..alone };
        assert_eq!(restarted(&shrunk, &format!("--initial-cluster {THREE}")).members.len(), 1, "they have left");
    }
}
