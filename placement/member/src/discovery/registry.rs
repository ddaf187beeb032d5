//! How the members of a new cluster find each other in a running etcd or braid, by the keys of etcd's own members:
//!
//! | Key below `/_etcd/registry/TOKEN` | Value | Put there by |
//! |---|---|---|
//! | `/_config/size` | how many members the cluster has | whoever sets it up |
//! | `/members/ID` | `NAME=URL` | that member |
//!
//! The members that were there first are the cluster. The id is made of the URL: a member that begins once more, even
//! under another name, takes the place that it had.
//!
//! Pure; the program reads and writes.

use braid_placement::MEMBERS_MAX;
use braid_proto::url::Url;
use thiserror::Error;

use crate::cluster::MemberNames;
use crate::hash::stable;

/// Where etcd's members look.
const ROOT: &str = "/_etcd/registry";

/// The place of one new cluster.
#[derive(Clone, Debug)]
pub struct DiscoveryRegistry {
    /// `--discovery-token`.
    token: String,
}

/// A key below [`DiscoveryRegistry::prefix`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiscoveryEntry {
    /// The whole key.
    pub key: String,
    pub value: String,
    pub created: i64,
}

/// What a member does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiscoveryStep {
    /// It puts this key and looks again: another one may have been faster.
    Register {
        key: String,
        /// Its name and address.
        value: String,
    },
    /// It waits for a change; the text says for whom.
    Wait(String),
    /// These are the members.
    Begin(Vec<(String, Url)>),
}

/// Why a member does not belong to the cluster that it was told to begin.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum RegistryError {
    #[error(
        "--discovery-token {token}: this cluster is not set up; correct the token, or set the cluster size: etcdctl put {key} 3"
    )]
    NoSize { token: String, key: String },
    #[error("{key} is {value:?}, but must be the number of members, 1 to {max}; correct it", max = MEMBERS_MAX)]
    Size { key: String, value: String },
    #[error(
        "--discovery-token {token}: this cluster is full: {members}; to add this one, use etcdctl member add there and start it with the \
         settings printed; a new cluster needs a new token"
    )]
    Full { token: String, members: MemberNames },
    #[error(
        "{url} is registered as {name}, and the cluster of --discovery-token {token} is full; start this one with --name {name}, or with \
         another token"
    )]
    Renamed { token: String, name: String, url: Url },
    #[error(
        "{name} has also registered {url}, the address of this member; specify a unique --initial-advertise-peer-urls for each"
    )]
    SameUrl { name: String, url: Url },
    #[error(
        "{name} is already registered at {url}; specify a unique --name for this member, or remove the entry if it is stale: etcdctl del \
         {key}"
    )]
    SameName { name: String, url: String, key: String },
    #[error("{key} is {value:?}, but must be NAME=http://HOST:PORT with one URL; remove it: etcdctl del {key}")]
    Entry { key: String, value: String },
    #[error(
        "peer URLs must either all use TLS or all be plaintext, but {name} is registered at {url}, and this member at {own}; if that entry \
         is stale, remove it: etcdctl del {key}"
    )]
    Mixed { name: String, url: Url, own: Url, key: String },
    #[error("--name {0:?} must not contain = or , when --discovery-token is used")]
    Name(String),
}

struct RegisteredMember<'a> {
    entry: &'a DiscoveryEntry,
    name: &'a str,
    url: &'a str,
}

impl DiscoveryRegistry {
    /// The one of `--discovery-token`.
    pub fn new(token: &str) -> Self {
        Self { token: token.to_owned() }
    }

    /// What all keys begin with.
    pub fn prefix(&self) -> String {
        // As etcd joins paths: a slash too many is none.
        let parts = ROOT.split('/').chain(self.token.split('/')).filter(|part| !part.is_empty());
        parts.fold(String::new(), |path, part| path + "/" + part) + "/"
    }

    fn size_key(&self) -> String {
        self.prefix() + "_config/size"
    }

    fn members_prefix(&self) -> String {
        self.prefix() + "members/"
    }

    fn key_of(&self, url: &Url) -> String {
        format!("{}{:x}", self.members_prefix(), stable([self.token.as_str(), url.addr.as_str()]))
    }

    /// What follows for `me` from everything below [`Self::prefix`]. `has_registered`: it has put its key since it was
    /// started.
    pub fn next_step(
        &self,
        me: &(String, Url),
        has_registered: bool,
        entries: &[DiscoveryEntry],
    ) -> Result<DiscoveryStep, RegistryError> {
        let size = self.size(entries)?;
        let members = self.members(entries, size);
        let is_full = members.len() == size;
        let own_key = self.key_of(&me.1);
        let own = members.iter().find(|member| member.entry.key == own_key);

        reject_duplicate_name(me, own, &members)?;
        if is_full && own.is_none() {
            let members = MemberNames::of(members.iter().map(|member| member.name));
            return Err(RegistryError::Full { token: self.token.clone(), members });
        }
        let read = members.iter().map(|member| member.read(&me.1)).collect::<Result<Vec<_>, _>>()?;
        match own {
            Some(own) if own.name != me.0 && has_registered => {
                return Err(RegistryError::SameUrl { name: own.name.to_owned(), url: me.1.clone() });
            }
            // The others may have begun with the name that they have read.
            Some(own) if own.name != me.0 && is_full => {
                let (token, name) = (self.token.clone(), own.name.to_owned());
                return Err(RegistryError::Renamed { token, name, url: me.1.clone() });
            }
            Some(own) if own.name == me.0 => {}
            _ if me.0.contains(['=', ',']) => return Err(RegistryError::Name(me.0.clone())),
            _ => return Ok(DiscoveryStep::Register { key: own_key, value: format!("{}={}", me.0, me.1) }),
        }
        Ok(self.among_registered(size, read))
    }

    /// How many members the cluster has.
    pub fn size(&self, entries: &[DiscoveryEntry]) -> Result<usize, RegistryError> {
        let key = self.size_key();
        let Some(entry) = entries.iter().find(|entry| entry.key == key) else {
            return Err(RegistryError::NoSize { token: self.token.clone(), key });
        };
        let size = entry.value.trim().parse().ok().filter(|size| (1..=MEMBERS_MAX).contains(size));
        size.ok_or_else(|| RegistryError::Size { key, value: entry.value.clone() })
    }

    /// Those who belong to the cluster, in the order in which they have come. As in etcd, what says no name is passed over.
    fn members<'a>(&self, entries: &'a [DiscoveryEntry], size: usize) -> Vec<RegisteredMember<'a>> {
        let data_dir = self.members_prefix();
        let registered = entries.iter().filter(|entry| entry.key.starts_with(&data_dir)).filter_map(|entry| {
            let (name, url) = entry.value.trim().split_once('=')?;
            Some(RegisteredMember { entry, name, url })
        });
        let mut members: Vec<RegisteredMember> = registered.collect();
        members.sort_by_key(|member| member.entry.created);
        members.truncate(size);
        members
    }

    /// What follows where this member is among those who belong to the cluster.
    fn among_registered(&self, size: usize, mut members: Vec<(String, Url)>) -> DiscoveryStep {
        let names = MemberNames::of(members.iter().map(|(name, _)| name.as_str()));
        if members.len() < size {
            let (found, token) = (members.len(), &self.token);
            return DiscoveryStep::Wait(format!(
                "the cluster bootstraps when all members are up: {found} of {size} have registered with --discovery-token {token}: {names}"
            ));
        }
        members.sort();
        match members.windows(2).find(|pair| pair[0].0 == pair[1].0) {
            Some([(name, one), (_, other)]) => DiscoveryStep::Wait(format!(
                "two members are named {name}, at {one} and {other}: restart one of them with another --name"
            )),
            _ => DiscoveryStep::Begin(members),
        }
    }
}

/// Rejects a name that another member has had before. That one goes on.
fn reject_duplicate_name(
    (name, _): &(String, Url),
    own: Option<&RegisteredMember>,
    members: &[RegisteredMember],
) -> Result<(), RegistryError> {
    let own = own.filter(|own| own.name == name);
    let is_before = |member: &&RegisteredMember| own.is_none_or(|own| member.entry.created < own.entry.created);
    match members.iter().filter(is_before).find(|member| member.name == name) {
        Some(other) => {
            let (name, url, key) = (name.clone(), other.url.to_owned(), other.entry.key.clone());
            Err(RegistryError::SameName { name, url, key })
        }
        None => Ok(()),
    }
}

impl RegisteredMember<'_> {
    /// Name and URL, for a member at `own`.
    fn read(&self, own: &Url) -> Result<(String, Url), RegistryError> {
        let DiscoveryEntry { key, value, .. } = self.entry;
        let url: Url = self.url.parse().map_err(|_| RegistryError::Entry { key: key.clone(), value: value.clone() })?;
        if url.has_tls() != own.has_tls() {
            return Err(RegistryError::Mixed { name: self.name.to_owned(), url, own: own.clone(), key: key.clone() });
        }
        Ok((self.name.to_owned(), url))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str, url: &str) -> (String, Url) {
        (name.to_owned(), url.parse().expect("a URL"))
    }

    /// A registry as a server would hold it.
    struct Kept {
        registry: DiscoveryRegistry,
        entries: Vec<DiscoveryEntry>,
        revision: i64,
    }

    impl Kept {
        fn of(size: &str) -> Self {
            let mut kept = Self { registry: DiscoveryRegistry::new("t"), entries: Vec::new(), revision: 0 };
            kept.put("/_etcd/registry/t/_config/size", size);
            kept
        }

        fn put(&mut self, key: &str, value: &str) {
            self.revision += 1;
            match self.entries.iter_mut().find(|entry| entry.key == key) {
                Some(entry) => value.clone_into(&mut entry.value),
                None => self.entries.push(DiscoveryEntry {
                    key: key.to_owned(),
                    value: value.to_owned(),
                    created: self.revision,
                }),
            }
        }

        fn judge(&self, me: &(String, Url), has_registered: bool) -> Result<DiscoveryStep, RegistryError> {
            self.registry.next_step(me, has_registered, &self.entries)
        }

        /// A member that is started: it registers, unless it has before, and looks once more.
        fn start(&mut self, name: &str, url: &str) -> Result<DiscoveryStep, RegistryError> {
            let me = member(name, url);
            match self.judge(&me, false)? {
                DiscoveryStep::Register { key, value } => {
                    self.put(&key, &value);
                    self.judge(&me, true)
                }
                next => Ok(next),
            }
        }

        fn refuses(&mut self, name: &str, url: &str) -> String {
            self.start(name, url).expect_err("it is refused").to_string()
        }
    }

    fn waits(next: Result<DiscoveryStep, RegistryError>) -> String {
        match next {
            Ok(DiscoveryStep::Wait(why)) => why,
            other => panic!("it does not wait: {other:?}"),
        }
    }

    #[test]
    fn keys_are_those_of_etcd() {
        let registry = DiscoveryRegistry::new("t");
        assert_eq!(registry.prefix(), "/_etcd/registry/t/");
        assert_eq!(registry.size_key(), "/_etcd/registry/t/_config/size");
        let me = member("n1", "http://a:1");
        let entries = [DiscoveryEntry { key: registry.size_key(), value: "3\n".to_owned(), created: 1 }];
        let Ok(DiscoveryStep::Register { key, value }) = registry.next_step(&me, false, &entries) else {
            panic!("it registers")
        };
        let id = key.strip_prefix("/_etcd/registry/t/members/").expect("a member's key");
        assert!(u64::from_str_radix(id, 16).is_ok(), "{id}");
        assert_eq!(value, "n1=http://a:1");
        assert_eq!(DiscoveryRegistry::new("/a//b/").prefix(), "/_etcd/registry/a/b/");
    }

    #[test]
    fn members_wait_for_each_other_and_agree() {
        let mut kept = Kept::of("3");
        assert!(waits(kept.start("n2", "http://b:1")).contains("1 of 3 have registered with --discovery-token t: n2"));
        assert!(waits(kept.start("n1", "http://a:1")).ends_with("n2, n1"));
        let all = vec![member("n1", "http://a:1"), member("n2", "http://b:1"), member("n3", "http://c:1")];
        assert_eq!(kept.start("n3", "http://c:1"), Ok(DiscoveryStep::Begin(all.clone())));
        for me in &all {
            assert_eq!(kept.judge(me, true), Ok(DiscoveryStep::Begin(all.clone())), "{me:?}");
            assert_eq!(kept.judge(me, false), Ok(DiscoveryStep::Begin(all.clone())), "{me:?} has lost its folder");
        }
    }

    #[test]
    fn one_too_many_is_refused_also_when_all_come_at_once() {
        let mut kept = Kept::of("1");
        let (first, second) = (member("n1", "http://a:1"), member("n2", "http://b:1"));
        let asked = [&first, &second].map(|me| kept.judge(me, false));
        for next in asked {
            let Ok(DiscoveryStep::Register { key, value }) = next else { panic!("there is room: {next:?}") };
            kept.put(&key, &value);
        }
        assert_eq!(kept.judge(&first, true), Ok(DiscoveryStep::Begin(vec![first.clone()])));
        let late = kept.judge(&second, true).expect_err("it was second").to_string();
        assert!(late.contains("is full: n1; to add this one, use etcdctl member add"), "{late}");
        assert_eq!(kept.refuses("n3", "http://c:1"), late);
    }

    #[test]
    fn a_cluster_that_nobody_has_set_up_is_not_begun() {
        let nowhere = DiscoveryRegistry::new("u")
            .next_step(&member("n1", "http://a:1"), false, &[])
            .expect_err("no size")
            .to_string();
        assert!(nowhere.ends_with("etcdctl put /_etcd/registry/u/_config/size 3"), "{nowhere}");
        for size in ["", "0", "-1", "three", "8"] {
            let why = Kept::of(size).refuses("n1", "http://a:1");
            assert!(why.contains("must be the number of members, 1 to 7"), "{size}: {why}");
        }
    }

    #[test]
    fn a_member_that_begins_again_has_its_place() {
        let mut kept = Kept::of("2");
        waits(kept.start("default", "http://a:1"));
        assert!(waits(kept.start("n1", "http://a:1")).ends_with(": n1"), "it has another name now");
        assert!(matches!(kept.start("n2", "http://b:1"), Ok(DiscoveryStep::Begin(_))));
        let renamed = kept.refuses("n3", "http://a:1");
        assert!(renamed.contains("http://a:1 is registered as n1") && renamed.contains("--name n1"), "{renamed}");
    }

    #[test]
    fn two_members_with_one_address_or_one_name_are_told() {
        let mut kept = Kept::of("3");
        let first = member("n1", "http://localhost:2380");
        waits(kept.start("n1", "http://localhost:2380"));
        waits(kept.start("n2", "http://localhost:2380"));
        let lost = kept.judge(&first, true).expect_err("another one is there").to_string();
        assert!(lost.contains("n2 has also registered http://localhost:2380,"), "{lost}");

        let namesake = kept.refuses("n2", "http://b:1");
        assert!(
            namesake.contains("n2 is already registered at http://localhost:2380; specify a unique --name"),
            "{namesake}"
        );
        // Both have registered at once: the first one goes on, and whoever sees both waits until one has another name.
        let key = |url: &str| kept.registry.key_of(&url.parse().expect("a URL"));
        let (second, third) = (key("http://b:1"), key("http://c:1"));
        kept.put(&second, "n2=http://b:1");
        kept.put(&third, "n3=http://c:1");
        assert!(matches!(kept.judge(&member("n2", "http://b:1"), true), Err(RegistryError::SameName { .. })));
        for (name, url) in [("n2", "http://localhost:2380"), ("n3", "http://c:1")] {
            assert!(waits(kept.judge(&member(name, url), true)).starts_with("two members are named n2"));
        }
    }

    #[test]
    fn entries_that_nobody_can_use_are_named() {
        let mut kept = Kept::of("3");
        kept.put("/_etcd/registry/t/members/1", "no name");
        kept.put("/_etcd/registry/t/members/2", "n2=http://b:1,n2=http://b:2");
        let why = kept.refuses("n1", "http://a:1");
        assert!(why.ends_with("remove it: etcdctl del /_etcd/registry/t/members/2"), "{why}");
        kept.put("/_etcd/registry/t/members/2", "n2=https://b:1");
        let why = kept.refuses("n1", "http://a:1");
        assert!(why.contains("n2 is registered at https://b:1, and this member at http://a:1"), "{why}");
    }
}
