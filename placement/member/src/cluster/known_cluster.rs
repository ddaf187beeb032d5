//! Who the members of a cluster are: what directories remember, and what members tell those whose directory is new.

use std::collections::BTreeSet;

use braid_proto::id::ClusterId;
use braid_proto::pb::{ClusterMember, ListedMember, MeetResponse};
use braid_proto::url::Url;

use super::MemberNames;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KnownCluster {
    pub cluster_id: ClusterId,
    /// `--initial-cluster-token` when it began.
    pub token: String,
    /// Sorted by name.
    pub members: Vec<KnownMember>,
    /// Members have come or gone since the cluster began: these are the members, whatever `--initial-cluster` says.
    pub has_changed: bool,
    /// This member has just been added, so that its directory is its first one. Not kept.
    pub is_first: bool,
    /// Placement's group existed when this directory learned the cluster's id. Saved with the id, or new directories could pass that on to
    /// each other and create a second group under it.
    pub is_founded: bool,
    /// What `member update` has done to this member's address, as far as it knows.
    pub update: Option<AddressUpdate>,
}

/// A member's address in the member list, after `member update`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressUpdate {
    /// `host:port`.
    pub addr: String,
    /// The addresses that this update and earlier ones have replaced. The member's flags may still have any of them.
    pub replaced: BTreeSet<String>,
}

impl AddressUpdate {
    /// The update of member `id` among `members`, if there is one.
    pub fn of(id: u64, members: &[ListedMember], earlier: Option<&Self>) -> Option<Self> {
        let member = members.iter().find(|member| member.id == id)?;
        let addr = |urls: &[String]| Some(urls.first()?.parse::<Url>().ok()?.addr);
        let mut replaced = earlier.map(|earlier| earlier.replaced.clone()).unwrap_or_default();
        replaced.insert(addr(&member.peer_urls_before)?);
        Some(Self { addr: addr(&member.peer_urls)?, replaced })
    }

    /// Whether it moves a member that is at `url`.
    pub fn moves(&self, url: &Url) -> bool {
        self.addr != url.addr && self.replaced.contains(&url.addr)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KnownMember {
    /// Its id in placement's group.
    pub id: u64,
    /// Its name in `--initial-cluster`.
    pub name: String,
    /// Where it was reached last.
    pub url: Url,
}

impl KnownCluster {
    /// What a member says of its cluster; `None`: it has none, as its directory is new.
    pub fn from_response(answer: &MeetResponse) -> Option<Self> {
        let known = |member: &ClusterMember| KnownMember {
            id: member.id,
            name: member.name.clone(),
            url: Url::of_address(member.last_addr.clone()),
        };
        let mut members: Vec<KnownMember> = answer.members.iter().map(known).collect();
        members.sort_by(|one, other| one.name.cmp(&other.name));
        let cluster_id = ClusterId(answer.cluster_id);
        let (token, has_changed, is_founded) = (answer.token.clone(), answer.has_changed, answer.is_founded);
        cluster_id.is_valid().then_some(Self {
            cluster_id,
            token,
            members,
            has_changed,
            is_first: false,
            is_founded,
            update: None,
        })
    }

    /// The same with one member elsewhere.
    pub fn with(&self, (name, url): &(String, Url)) -> Self {
        let mut moved = self.clone();
        moved.members.iter_mut().filter(|known| known.name == *name).for_each(|known| known.url = url.clone());
        moved
    }

    /// The roster with the name of a member that was added by its URL alone; `None`: nobody is expected there.
    pub fn naming(&self, (name, url): &(String, Url)) -> Option<Self> {
        let mut named = self.clone();
        let is_expected = |known: &&mut KnownMember| known.name.is_empty() && known.url.addr == url.addr;
        named.members.iter_mut().find(is_expected)?.name.clone_from(name);
        // Others that are expected come by themselves.
        named.members.retain(|known| !known.name.is_empty());
        named.is_first = true;
        named.members.sort_by(|one, other| one.name.cmp(&other.name));
        Some(named)
    }

    pub fn names(&self) -> MemberNames {
        MemberNames::of(self.members.iter().map(|member| member.name.as_str()))
    }
}
