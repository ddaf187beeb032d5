//! Who belongs to the cluster: the members that `--initial-cluster` names, or that have found each other ([`source`]), and
//! their ids.
//!
//! Names tell members apart, for ever; addresses may change. A cluster gets its id when it begins, and every member one
//! that is a hash of what the flags said then. From then on directories remember who is who ([`KnownCluster`]), and a member with
//! a new directory learns it from the others (`join`), so that no id is ever made of flags again. What no flag says at a restart comes
//! from the directory ([`restart`]).

use std::fmt;

use braid_placement::MEMBERS_MAX;
use braid_proto::id::ClusterId;
use braid_proto::pb::{ListedMember, MemberList};
use braid_proto::url::Url;
use braid_proto::user_input::without_gaps;
use thiserror::Error;

use crate::MemberSettings;
use crate::hash::stable;

pub mod admission;
pub mod known_cluster;
pub mod names;
pub mod restart;
pub mod source;

use known_cluster::{AddressUpdate, KnownCluster, KnownMember};
use source::{DiscoverySource, DiscoverySourceError};

/// The members as the flags list them, or as they have found each other: they have names and URLs, and no ids.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialCluster {
    /// `--initial-cluster-token`.
    pub token: String,
    /// Name and URL, sorted by name.
    pub members: Vec<(String, Url)>,
    /// The cluster begins, or has begun, with these. Otherwise the others are still to be found, or have come and gone since.
    are_first: bool,
    me: usize,
}

/// One member of placement's group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MembershipEntry {
    /// The same for ever.
    pub id: u64,
    /// Its name in `--initial-cluster`.
    pub name: String,
    /// Where the others reach it, by `--initial-cluster`.
    pub url: Url,
    /// Where it was reached last, which may be another place while addresses change.
    pub last: Url,
}

/// The members of placement's group, and which of them this process is.
#[derive(Clone, Debug)]
pub struct Membership {
    /// The same for ever.
    pub cluster_id: ClusterId,
    /// `--initial-cluster-token`.
    pub token: String,
    /// Sorted by name.
    pub members: Vec<MembershipEntry>,
    /// See [`KnownCluster::has_changed`].
    pub has_changed: bool,
    /// See [`KnownCluster::is_first`].
    pub is_first: bool,
    /// See [`KnownCluster::is_founded`].
    pub is_founded: bool,
    /// See [`KnownCluster::update`].
    pub update: Option<AddressUpdate>,
    me: usize,
}

#[derive(Debug, Error, PartialEq, Eq)]
pub enum MembershipError {
    #[error("--initial-cluster: {0:?} must be NAME=http://HOST:PORT, for example n1=http://127.0.0.1:2380")]
    Entry(String),
    #[error("--initial-cluster: {0}")]
    Address(#[from] braid_proto::address::AddressError),
    #[error(transparent)]
    Source(#[from] DiscoverySourceError),
    #[error("--initial-cluster lists {0:?} twice; braid supports one URL per member")]
    TwoUrls(String),
    #[error("--initial-cluster assigns {0} to two members")]
    SameUrl(Url),
    #[error("--initial-cluster has {0} members; placement supports 1 to {max}", max = MEMBERS_MAX)]
    Count(usize),
    #[error("--name {name:?} is not in --initial-cluster, which has {known}")]
    NotIn { name: String, known: MemberNames },
    #[error("--initial-advertise-peer-urls has {0} URLs; braid supports one")]
    OneUrl(usize),
    #[error(
        "--initial-cluster has {name}={listed}, but this member advertises {advertised}; make them match (--initial-advertise-peer-urls)"
    )]
    UrlDiffers { name: String, listed: Url, advertised: Url },
    #[error("{0} cannot be dialled by other processes; specify --initial-advertise-peer-urls http://HOST:PORT")]
    Wildcard(Url),
    #[error(
        "this member would advertise {own}, where {other} cannot reach it from another machine; specify --initial-advertise-peer-urls \
         http://HOST:PORT, and the same in --initial-cluster"
    )]
    Loopback { own: Url, other: Url },
    #[error(
        "this member is registered at {known}, but it listens on {listens}; correct --listen-peer-urls, or set its advertised address with \
         etcdctl member update or --initial-advertise-peer-urls"
    )]
    ListensElsewhere { known: Url, listens: Url },
    #[error(
        "the data directory belongs to a cluster that this member bootstrapped alone, but discovery describes one of {0} members; to join \
         that one, use an empty --data-dir; to keep the data, remove the discovery flags, and add the others with etcdctl member add"
    )]
    BeganAlone(usize),
    #[error(
        "the data directory belongs to cluster {cluster:016x} of {known}, but --initial-cluster has {given}; correct --initial-cluster or \
         --data-dir, or add the new member first: etcdctl member add"
    )]
    Names { cluster: u64, known: MemberNames, given: MemberNames },
    #[error(
        "--initial-cluster assigns {name} the address {url}, previously used by {other}, and assigns {other} another member's: the names \
         are swapped; if this is intended, move one of them to a new port first"
    )]
    Exchanged { name: String, url: Url, other: String },
}

/// Names of members, for people.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberNames(Vec<String>);

impl MemberNames {
    pub fn of<'a>(names: impl Iterator<Item = &'a str>) -> Self {
        Self(names.map(str::to_owned).collect())
    }
}

impl fmt::Display for MemberNames {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.join(", "))
    }
}

impl InitialCluster {
    /// Reads the flags of a placement member. Where neither they nor its directory list the others, it is alone until those are found.
    pub fn of(settings: &MemberSettings) -> Result<Self, MembershipError> {
        let are_first = DiscoverySource::of(settings)? == DiscoverySource::Flags;
        let mut members = entries(settings)?;
        let given = advertised(settings, &members)?;
        if let Some(known_cluster) = &settings.known_cluster {
            return Ok(restart::members(settings, known_cluster, given, &members));
        }
        let mut advertised = given.unwrap_or_else(|| settings.listen_peer_urls[0].clone());
        if members.is_empty() {
            members.push((settings.name.clone(), advertised.clone()));
        }
        // A member that is alone and everywhere is at home.
        if let ([(_, only)], true) = (&mut members[..], are_first) {
            (*only, advertised) = (local_dial_url(only), local_dial_url(&advertised));
        }
        if advertised.is_wildcard() {
            return Err(MembershipError::Wildcard(advertised));
        }
        // A running cluster may have grown further with a build before 0.1.0.
        if settings.is_new && members.len() > MEMBERS_MAX {
            return Err(MembershipError::Count(members.len()));
        }
        members.sort();
        let names = || MemberNames::of(members.iter().map(|(name, _)| name.as_str()));
        let me = members
            .iter()
            .position(|(name, _)| *name == settings.name)
            .ok_or_else(|| MembershipError::NotIn { name: settings.name.clone(), known: names() })?;
        if members[me].1 != advertised {
            let (name, listed) = members[me].clone();
            return Err(MembershipError::UrlDiffers { name, listed, advertised });
        }
        Ok(Self { token: settings.initial_cluster_token.clone(), members, are_first, me })
    }

    /// The same member with these for everybody else. Their names are empty where nobody knows them yet.
    pub fn with_others(&self, others: Vec<(String, Url)>) -> Self {
        let own = self.me().clone();
        let mut members = others;
        members.push(own.clone());
        members.sort();
        let me = members.iter().position(|member| *member == own).expect("it was added");
        Self { token: self.token.clone(), members, are_first: true, me }
    }

    /// The same member where it is known as `own`, one of `hosts`.
    pub fn at_hosts(&self, own: &Url, hosts: &[Url]) -> Self {
        let others = hosts.iter().filter(|url| *url != own).map(|url| (String::new(), url.clone())).collect();
        self.clone().at(own).with_others(others)
    }

    /// The same member with this address.
    pub fn at(mut self, own: &Url) -> Self {
        self.members[self.me].1.addr.clone_from(&own.addr);
        self
    }

    /// How many members the cluster begins with, or has begun with, if that is known.
    pub fn first_members(&self) -> Option<usize> {
        self.are_first.then_some(self.members.len())
    }

    /// A member that nobody else is listed with.
    pub fn alone(name: &str, url: Url) -> Self {
        Self { token: "t".to_owned(), members: vec![(name.to_owned(), url)], are_first: true, me: 0 }
    }

    /// This process.
    pub fn me(&self) -> &(String, Url) {
        &self.members[self.me]
    }

    pub fn others(&self) -> impl Iterator<Item = &(String, Url)> {
        self.members.iter().enumerate().filter(|(at, _)| *at != self.me).map(|(_, member)| member)
    }

    /// Whom a member with this roster asks: those of the flags, unless others have come in their place since.
    pub fn with_changes(&self, known_cluster: &KnownCluster) -> Self {
        let me = known_cluster.members.iter().position(|known| known.name == self.me().0);
        match me.filter(|_| known_cluster.has_changed) {
            Some(me) => {
                let members =
                    known_cluster.members.iter().map(|known| (known.name.clone(), known.url.clone())).collect();
                Self { token: self.token.clone(), members, are_first: false, me }
            }
            None => self.clone(),
        }
    }

    /// All addresses of processes that the flags name.
    pub fn urls<'a>(&'a self, settings: &'a MemberSettings) -> impl Iterator<Item = &'a Url> {
        self.members
            .iter()
            .map(|(_, url)| url)
            .chain(&settings.listen_peer_urls)
            .chain(&settings.initial_advertise_peer_urls)
    }

    pub fn names(&self) -> MemberNames {
        MemberNames::of(self.members.iter().map(|(name, _)| name.as_str()))
    }

    /// The members of a cluster that begins with the flags as they are, under this id.
    pub fn new_membership(&self, cluster_id: ClusterId) -> KnownCluster {
        let id = |name: &str, url: &Url| stable([self.token.as_str(), name, url.without_tls().to_string().as_str()]);
        let member =
            |(name, url): &(String, Url)| KnownMember { id: id(name, url), name: name.clone(), url: url.clone() };
        let members = self.members.iter().map(member).collect();
        let token = self.token.clone();
        KnownCluster {
            cluster_id,
            token,
            members,
            has_changed: false,
            is_first: false,
            is_founded: false,
            update: None,
        }
    }

    /// The same for a cluster that has begun with the flags as they are when ids of clusters were hashes of them.
    pub fn derived_membership(&self) -> KnownCluster {
        let texts: Vec<String> =
            self.members.iter().map(|(name, url)| format!("{name}={}", url.without_tls())).collect();
        let parts = std::iter::once(self.token.as_str()).chain(texts.iter().map(String::as_str));
        self.new_membership(ClusterId(stable(parts)))
    }
}

impl Membership {
    /// The members with their ids by `known_cluster` and their URLs by the flags.
    pub fn new(listed: &InitialCluster, known_cluster: &KnownCluster) -> Result<Self, MembershipError> {
        let ClusterId(cluster) = known_cluster.cluster_id;
        if known_cluster.has_changed {
            return Self::changed(listed, known_cluster);
        }
        let member = |(name, url): &(String, Url)| {
            let known = known_cluster.members.iter().find(|known| known.name == *name)?;
            Some(MembershipEntry { id: known.id, name: name.clone(), url: url.clone(), last: known.url.clone() })
        };
        let members: Option<Vec<MembershipEntry>> = listed.members.iter().map(member).collect();
        let Some(members) = members.filter(|members| members.len() == known_cluster.members.len()) else {
            return Err(MembershipError::Names { cluster, known: known_cluster.names(), given: listed.names() });
        };
        reject_exchanged(&members)?;
        let (cluster_id, is_founded, token) =
            (known_cluster.cluster_id, known_cluster.is_founded, known_cluster.token.clone());
        Ok(Self {
            cluster_id,
            token,
            members,
            has_changed: false,
            is_first: false,
            is_founded,
            update: known_cluster.update.clone(),
            me: listed.me,
        })
    }

    /// The same where members have come or gone: as in etcd, the flags are those of the day when this member came. What they
    /// say of others is a hint where these are.
    fn changed(listed: &InitialCluster, known_cluster: &KnownCluster) -> Result<Self, MembershipError> {
        let member = |known: &KnownMember| {
            let flag = listed.members.iter().find(|(name, _)| *name == known.name).map(|(_, url)| url.clone());
            let (last, url) = (known.url.clone(), flag.unwrap_or_else(|| known.url.clone()));
            MembershipEntry { id: known.id, name: known.name.clone(), url, last }
        };
        let members: Vec<MembershipEntry> = known_cluster.members.iter().map(member).collect();
        let Some(me) = members.iter().position(|member| member.name == listed.me().0) else {
            let (known, given) = (known_cluster.names(), listed.names());
            return Err(MembershipError::Names { cluster: known_cluster.cluster_id.0, known, given });
        };
        let (cluster_id, is_founded, token) =
            (known_cluster.cluster_id, known_cluster.is_founded, known_cluster.token.clone());
        Ok(Self {
            cluster_id,
            token,
            members,
            has_changed: true,
            is_first: known_cluster.is_first,
            is_founded,
            update: known_cluster.update.clone(),
            me,
        })
    }

    /// A group of one, whose URL may be another one at each start.
    pub fn alone(cluster_id: ClusterId, name: &str, url: Url) -> Self {
        let member = MembershipEntry { id: stable(["alone", name]), name: name.to_owned(), last: url.clone(), url };
        let (token, members) = (String::new(), vec![member]);
        Self { cluster_id, token, members, has_changed: false, is_first: false, is_founded: false, update: None, me: 0 }
    }

    /// Addresses of placement members. The one in this process comes first, because it always knows the leader's current address. For the
    /// others, these are the addresses in the flags and the last known ones.
    pub fn endpoints(&self) -> Vec<String> {
        let others = self.others().flat_map(|member| [&member.url, &member.last]);
        let mut endpoints = vec![self.me().url.addr.clone()];
        for url in others {
            if !endpoints.contains(&url.addr) {
                endpoints.push(url.addr.clone());
            }
        }
        endpoints
    }

    /// What a directory remembers of it.
    pub fn roster(&self) -> KnownCluster {
        let known = |member: &MembershipEntry| KnownMember {
            id: member.id,
            name: member.name.clone(),
            url: member.last.clone(),
        };
        let members = self.members.iter().map(known).collect();
        let (token, has_changed, is_founded) = (self.token.clone(), self.has_changed, self.is_founded);
        KnownCluster {
            cluster_id: self.cluster_id,
            token,
            members,
            has_changed,
            is_first: false,
            is_founded,
            update: self.update.clone(),
        }
    }

    /// The members as placement's group has them now. This process stays as it is, even if it was removed or given a new address.
    pub fn after(&self, member_list: &MemberList) -> Self {
        if member_list.members.is_empty() {
            return self.clone();
        }
        let others = member_list.members.iter().filter(|member| member.id != self.me().id);
        let mut members: Vec<MembershipEntry> = others.filter_map(|member| self.listed_member(member)).collect();
        members.push(self.me().clone());
        members.sort_by(|one, other| one.name.cmp(&other.name));
        let me = members.iter().position(|member| member.id == self.me().id).expect("it was just added");
        let update =
            AddressUpdate::of(self.me().id, &member_list.members, self.update.as_ref()).or_else(|| self.update.clone());
        Self { members, has_changed: true, update, me, ..self.clone() }
    }

    /// A member that is on the member list, unless it has never been started: then nobody knows its name.
    fn listed_member(&self, member: &ListedMember) -> Option<MembershipEntry> {
        let known = self.members.iter().find(|known| known.id == member.id);
        let listed = member.peer_urls.first().and_then(|url| url.parse::<Url>().ok());
        let url = match known {
            // What it was told by its flags, or where it was found, is as good, unless somebody has changed it.
            Some(known) if member.peer_urls_before.is_empty() => known.url.clone(),
            known => listed.or_else(|| known.map(|known| known.url.clone()))?,
        };
        let last = match known {
            None => url.clone(),
            Some(known) if known.url == url => known.last.clone(),
            // It may have moved once more since somebody has changed it, and then the flags are right.
            Some(known) => known.url.clone(),
        };
        (!member.name.is_empty()).then(|| MembershipEntry { id: member.id, name: member.name.clone(), url, last })
    }

    /// This process.
    pub fn me(&self) -> &MembershipEntry {
        &self.members[self.me]
    }

    pub fn others(&self) -> impl Iterator<Item = &MembershipEntry> {
        let me = self.me().id;
        self.members.iter().filter(move |member| member.id != me)
    }
}

/// Members that take each other's addresses in a ring have most likely exchanged their names. One that takes the
/// address of another which moves to a new one has not.
fn reject_exchanged(members: &[MembershipEntry]) -> Result<(), MembershipError> {
    let was_at = |url: &Url| members.iter().find(|member| member.last == *url);
    for member in members {
        let mut at = member;
        for _ in members {
            let Some(before) = was_at(&at.url).filter(|before| before.id != at.id) else { break };
            if before.id == member.id {
                let other = was_at(&member.url).map_or_else(String::new, |other| other.name.clone());
                return Err(MembershipError::Exchanged { name: member.name.clone(), url: member.url.clone(), other });
            }
            at = before;
        }
    }
    Ok(())
}

/// The URL that the flags tell this member to give out: the one for it alone, else its entry in `--initial-cluster`.
fn advertised(settings: &MemberSettings, entries: &[(String, Url)]) -> Result<Option<Url>, MembershipError> {
    match &settings.initial_advertise_peer_urls[..] {
        [] => Ok(entries.iter().find(|(name, _)| *name == settings.name).map(|(_, url)| url.clone())),
        [url] => Ok(Some(url.clone())),
        urls => Err(MembershipError::OneUrl(urls.len())),
    }
}

/// Where a process on the same machine reaches `url`.
fn local_dial_url(url: &Url) -> Url {
    match url.addr.rsplit_once(':') {
        Some((_, port)) if url.is_wildcard() => Url { addr: format!("localhost:{port}"), ..url.clone() },
        _ => url.clone(),
    }
}

/// The entries of `--initial-cluster`; none without that flag.
fn entries(settings: &MemberSettings) -> Result<Vec<(String, Url)>, MembershipError> {
    let Some(text) = &settings.initial_cluster else { return Ok(Vec::new()) };
    let mut entries: Vec<(String, Url)> = Vec::new();
    // Tools that build the flag from the member list include proxies.
    let is_member = |entry: &&str| !entry.trim().ends_with(braid_proto::frozen_text::PROXY_PEER_URL_SUFFIX);
    for entry in without_gaps(text).split(',').filter(is_member) {
        let (name, url) = entry
            .trim()
            .split_once('=')
            .filter(|(name, _)| !name.is_empty())
            .ok_or_else(|| MembershipError::Entry(entry.to_owned()))?;
        let url: Url = url.parse()?;
        if entries.iter().any(|(other, _)| other == name) {
            return Err(MembershipError::TwoUrls(name.to_owned()));
        }
        if entries.iter().any(|(_, other)| *other == url) {
            return Err(MembershipError::SameUrl(url));
        }
        entries.push((name.to_owned(), url));
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use super::*;

    const THREE: &str = "n1=http://127.0.0.1:1,n2=http://127.0.0.1:2,n3=http://127.0.0.1:3";

    fn listed(flags: &str) -> Result<InitialCluster, MembershipError> {
        InitialCluster::of(&MemberSettings::of_flags(flags))
    }

    /// The members as a directory that braid made before there were rosters has them.
    fn of(flags: &str) -> Result<Membership, MembershipError> {
        let listed = listed(flags)?;
        Membership::new(&listed, &listed.derived_membership())
    }

    /// What a directory that was made with [`THREE`] says to these members.
    fn moved(members: &str) -> Result<Membership, MembershipError> {
        let known_cluster =
            listed(&format!("--name n1 --initial-cluster {THREE}")).unwrap().new_membership(ClusterId(7));
        let mut settings = MemberSettings::of_flags(&format!("--name n1 --initial-cluster {members}"));
        restart::continue_as(&mut settings, "n1", known_cluster.clone());
        Membership::new(&InitialCluster::of(&settings)?, &known_cluster)
    }

    #[test]
    fn proxies_in_initial_cluster_are_ignored() {
        let flags = format!("--name n1 --initial-cluster {THREE}");
        assert_eq!(listed(&format!("{flags},x1=http://1f.proxy.invalid:2380")).unwrap(), listed(&flags).unwrap());
    }

    #[test]
    fn members_agree_on_every_id_in_whatever_order_they_are_listed() {
        let one = of(&format!("--name n1 --initial-cluster {THREE}")).unwrap();
        let turned = "n3=http://127.0.0.1:3,n1=http://127.0.0.1:1/,n2=http://127.0.0.1:2";
        let two = of(&format!("--name n2 --initial-cluster {turned}")).unwrap();
        assert_eq!((one.cluster_id, &one.members), (two.cluster_id, &two.members));
        assert_eq!((one.me().name.as_str(), two.me().name.as_str()), ("n1", "n2"));
        let with_comma = of(&format!("--name n1 --initial-cluster {THREE},")).unwrap();
        assert_eq!(with_comma.members, one.members);
        assert_ne!(one.me().id, two.me().id);
    }

    #[test]
    fn another_token_is_another_cluster() {
        let one = of(&format!("--name n1 --initial-cluster {THREE}")).unwrap();
        let two = of(&format!("--name n1 --initial-cluster {THREE} --initial-cluster-token b")).unwrap();
        assert_ne!(one.cluster_id, two.cluster_id);
        assert_ne!(one.me().id, two.me().id);
    }

    #[test]
    fn ids_of_old_folders_are_made_as_they_were() {
        let old = of("--name n1 --initial-cluster n1=http://127.0.0.1:2380").unwrap();
        assert_eq!(old.cluster_id, ClusterId(0xf2ed_5c52_c7ee_262f));
        assert_eq!(old.me().id, stable(["braid-cluster", "n1", "http://127.0.0.1:2380"]));
    }

    #[test]
    fn members_keep_their_ids_wherever_they_move() {
        let before = moved(THREE).unwrap();
        let after = moved("n1=http://10.0.0.1:9,n2=http://127.0.0.1:2,n3=http://127.0.0.1:1").unwrap();
        assert_eq!(before.cluster_id, after.cluster_id);
        let ids = |membership: &Membership| membership.members.iter().map(|member| member.id).collect::<Vec<_>>();
        assert_eq!(ids(&before), ids(&after));
        assert_eq!((after.me().url.addr.as_str(), after.me().last.addr.as_str()), ("10.0.0.1:9", "127.0.0.1:1"));
    }

    #[test]
    fn an_announced_address_is_one_more_place_to_look_for_a_member() {
        let on = |host: &str, port: u64| format!("http://{host}:{port}");
        let flags: Vec<String> = (1..=3).map(|port| format!("n{port}={}", on("10.0.0.1", port))).collect();
        let now = moved(&flags.join(",")).unwrap();
        // Somebody had announced another move before.
        let announced = |(member, port): (&MembershipEntry, u64)| ListedMember {
            id: member.id,
            name: member.name.clone(),
            peer_urls: vec![on("10.0.0.9", port)],
            peer_urls_before: vec![on("127.0.0.1", port)],
            ..ListedMember::default()
        };
        let member_list =
            MemberList { members: now.members.iter().zip(1..).map(announced).collect(), ..MemberList::default() };
        let after = now.after(&member_list).after(&member_list);
        assert_eq!(after.me(), now.me(), "others are told where this one is");
        let places = after.others().map(|member| [member.url.addr.as_str(), member.last.addr.as_str()]);
        assert_eq!(places.collect::<Vec<_>>(), [["10.0.0.9:2", "10.0.0.1:2"], ["10.0.0.9:3", "10.0.0.1:3"]]);
    }

    #[test]
    fn what_contradicts_the_folder_is_refused() {
        let cases = [
            ("n1=http://127.0.0.1:2,n2=http://127.0.0.1:1,n3=http://127.0.0.1:3", "the names are swapped"),
            ("n1=http://127.0.0.1:2,n2=http://127.0.0.1:3,n3=http://127.0.0.1:1", "n1 the address http://127.0.0.1:2"),
            ("n1=http://127.0.0.1:1,n4=http://127.0.0.1:4", "of n1, n2, n3, but --initial-cluster has n1, n2, n3, n4;"),
        ];
        for (members, expect) in cases {
            let error = moved(members).unwrap_err().to_string();
            assert!(error.contains(expect), "{members}: {error}");
        }
    }

    #[test]
    fn a_server_alone_is_a_cluster() {
        let alone = of("").unwrap();
        assert_eq!((alone.members.len(), alone.me().name.as_str()), (1, "default"));
        assert_eq!(alone.me().url.to_string(), "http://localhost:2380");
        let everywhere = of("--listen-peer-urls https://0.0.0.0:12380").unwrap();
        assert_eq!(everywhere.me().url.to_string(), "https://localhost:12380");
        let (advertised, entry) =
            ("--initial-advertise-peer-urls http://0.0.0.0:7", "--initial-cluster default=http://0.0.0.0:7");
        for flags in [advertised, entry, &format!("{advertised} {entry}")] {
            assert_eq!(of(flags).unwrap().me().url.to_string(), "http://localhost:7", "{flags}");
        }
    }

    #[test]
    fn members_that_find_each_other_are_as_if_listed() {
        let listed_all = listed(&format!("--name n2 --initial-cluster {THREE}")).unwrap();
        let alone = listed("--name n2 --initial-advertise-peer-urls http://127.0.0.1:2 --discovery-srv x").unwrap();
        assert_eq!((alone.members.len(), alone.first_members()), (1, None), "nobody has been found yet");
        let others = listed_all.others().cloned().collect();
        assert_eq!(alone.with_others(others), listed_all);
        assert_eq!(listed_all.first_members(), Some(3));
    }

    #[test]
    fn members_of_a_cluster_that_has_grown_beyond_the_limit_still_start() {
        let members: Vec<String> = (1..=MEMBERS_MAX + 1).map(|id| format!("n{id}=http://a:{id}")).collect();
        let flags = format!("--name n1 --initial-cluster {} --initial-cluster-state existing", members.join(","));
        assert_eq!(listed(&flags).map(|listed| listed.members.len()), Ok(members.len()));
    }

    #[test]
    fn contradictions_are_named() {
        let cases = [
            ("--name n9 --initial-cluster n1=http://a:1", "--name \"n9\" is not in --initial-cluster, which has n1"),
            (
                "--name n1 --initial-cluster n1=http://a:1,n2=http://a:2,n3=http://a:3,n4=http://a:4,n5=http://a:5,\
                 n6=http://a:6,n7=http://a:7,n8=http://a:8",
                "has 8 members",
            ),
            ("--name n1 --initial-cluster n1", "must be NAME=http://HOST:PORT"),
            ("--name n1 --initial-cluster n1=a:1", "must start with http://"),
            ("--name n1 --initial-cluster n1=http://a:1,n1=http://a:2", "lists \"n1\" twice"),
            (
                "--name n1 --initial-cluster n1=http://a:1,n2=http://a:1,n3=http://a:2",
                "assigns http://a:1 to two members",
            ),
            (
                "--name n1 --initial-cluster n1=http://a:1 --initial-advertise-peer-urls http://a:2",
                "advertises http://a:2; make them match",
            ),
            ("--name n1 --initial-cluster n1=http://0.0.0.0:1,n2=http://a:1", "specify --initial-advertise-peer-urls"),
            ("--discovery-srv x --listen-peer-urls http://0.0.0.0:2380", "specify --initial-advertise-peer-urls"),
            (
                "--initial-cluster default=http://a:1 --discovery-srv x",
                "--initial-cluster and --discovery-srv both define the members",
            ),
            (
                "--discovery-endpoints http://a:1 --discovery-token t --discovery-srv x",
                "--discovery-endpoints and --discovery-srv both define",
            ),
            ("--discovery-token t", "--discovery-token requires --discovery-endpoints"),
            ("--discovery-endpoints http://a:1", "--discovery-endpoints requires --discovery-token"),
            ("--discovery-srv-name x", "--discovery-srv-name requires --discovery-srv"),
        ];
        for (flags, expect) in cases {
            let error = of(flags).unwrap_err().to_string();
            assert!(error.contains(expect), "{flags}: {error}");
        }
    }
}
