//! Gives a process that joins a cluster the access lists that its flags lack, so that it is no more open than the members.
//!
//! | Process | Asks the members | Keeps an inherited access list |
//! |---|---|---|
//! | Store, proxy | At its start, and every few seconds | Until all members answer that they have none |
//! | Member | When it joins with an empty data directory; from then on like a store, for the lists that it got | Until a flag replaces it |
//!
//! Any member answers, with or without a leader. A process that has saved nothing waits for an answer before it serves.
//!
//! A running member inherits no further kinds of lists, and does not save its flags, because one flag would become a permanent setting of
//! the cluster. It follows only the other members' flags, so two members cannot keep an outdated list alive for each other.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use braid_common::pool::PoolPeer;
use braid_member::data_dir::{self, DataDir};
use braid_placement::access_lists;
use braid_placement_client::{CLUSTER_KEY, PlacementClient};
use braid_proto::election_timing::plus_round_trips;
use braid_proto::id::ClusterId;
use braid_proto::pb::{Guard, GuardKind, Guards};
use braid_tls::{error_text, merge_crls};
use braid_world::backoff::Backoff;
use futures::future::join_all;
use prost::Message as _;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::Security;

/// Pause between two questions of a running process.
const INTERVAL: Duration = Duration::from_secs(5);
/// Pause while no member has answered.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), INTERVAL);

/// Time limit for answers that a start can do without: members that are gone must not delay it.
const SHORT_TIMEOUT: Duration = Duration::from_millis(300);

pub struct GuardInheritance {
    security: Security,
    /// The kinds that the flags lack.
    wanted: Vec<GuardKind>,
    /// The inherited access lists in force.
    held: Vec<Guard>,
    /// Whether the process is a store or a proxy.
    follows_members: bool,
    /// Whether access lists that other members have inherited themselves are ignored.
    follows_only_flags: bool,
    /// The peer names in `held` are from before this start. The members may have other names by now.
    is_unconfirmed: bool,
    /// The data directory, if there is one, and whether its file has the access lists in force.
    dir: Option<PathBuf>,
    is_saved: bool,
    /// Whether the process has saved nothing before this start.
    is_new: bool,
    /// Once it is known, members of other clusters reject the questions.
    cluster: Option<ClusterId>,
}

/// What the members have said, in the order of their addresses.
#[derive(Default)]
struct MemberGuardResponses {
    /// Those that have answered.
    members: Vec<String>,
    guards: Vec<Guards>,
    /// Why the others have not answered.
    failures: Vec<String>,
}

impl GuardInheritance {
    /// For a member. Applies what `dir` has saved.
    pub fn of_member(security: &Security, dir: &DataDir) -> Result<Self> {
        Self::load(security, Some(dir), false)
    }

    /// The same for a store, or for a proxy, which has no directory.
    pub fn following(security: &Security, dir: Option<&DataDir>) -> Result<Self> {
        Self::load(security, dir, true)
    }

    fn load(security: &Security, dir: Option<&DataDir>, follows_members: bool) -> Result<Self> {
        let own = security.guards(false).lists;
        let mut this = Self {
            security: security.clone(),
            wanted: security.inheritable(),
            held: Vec::new(),
            follows_members,
            follows_only_flags: false,
            is_unconfirmed: follows_members,
            dir: dir.map(|dir| dir.path().to_owned()),
            is_saved: true,
            is_new: true,
            cluster: dir.and_then(|dir| dir.identity()?.cluster_id()),
        };
        let Some(dir) = dir.filter(|_| !this.wanted.is_empty() || !own.is_empty()) else { return Ok(this) };
        let file = dir.path().join(data_dir::access_lists::FILE);
        let mut recall = || {
            let saved = Guards::decode(data_dir::access_lists::load(dir)?.as_slice())?.lists;
            let kept = saved.into_iter().filter(|guard| own.iter().all(|flag| flag.kind != guard.kind));
            this.hold(kept.map(|guard| Guard { is_inherited: true, ..guard }).collect())
        };
        recall().with_context(|| {
            format!(
                "cannot use {}; delete it, and specify the allowed names and revocation lists with flags",
                file.display()
            )
        })?;
        Ok(Self { is_new: !file.exists(), ..this })
    }

    pub fn clear(&mut self) -> Result<()> {
        self.hold(Vec::new())
    }

    pub fn belong_to(&mut self, cluster: ClusterId) {
        self.cluster = Some(cluster);
    }

    /// Asks the members at these addresses once, and takes what those say that answer quickly.
    pub async fn fetch_once(&mut self, members: Vec<String>) {
        self.try_round(members, &[], plus_round_trips(SHORT_TIMEOUT)).await;
    }

    /// The same, but a new process asks until one of them has answered.
    pub async fn fetch_with_retry(&mut self, members: Vec<String>) -> Result<()> {
        if !self.is_new {
            self.fetch_once(members).await;
            return Ok(());
        }
        let mut backoff = BACKOFF;
        while let Some(error) = self.round(members.clone(), &[], Duration::MAX).await? {
            warn!(error, "waiting for a placement member to provide the cluster's certificate restrictions");
            sleep(backoff.advance()).await;
        }
        Ok(())
    }

    /// A member has determined its cluster. From now on it asks only for the kinds of access lists that it has inherited.
    pub fn keep_only_inherited_kinds(&mut self) {
        self.wanted.retain(|kind| self.held.iter().any(|guard| guard.kind() == *kind));
        self.follows_only_flags = true;
    }

    /// Keeps asking, until the process ends. `members` returns the addresses to ask, and those of all current members if they are known.
    pub fn follow(mut self, members: impl Fn() -> (Vec<String>, Vec<String>) + Send + 'static) {
        if self.wanted.is_empty() {
            return;
        }
        tokio::spawn(async move {
            loop {
                let (asked, all) = members();
                self.try_round(asked, &all, Duration::MAX).await;
                sleep(INTERVAL).await;
            }
        });
    }

    /// Like [`Self::follow`], for the members that a store or a proxy knows.
    pub fn follow_placement(self, placement: Arc<PlacementClient>) {
        self.follow(move || (placement.endpoints(), placement.reported_members()));
    }

    async fn try_round(&mut self, members: Vec<String>, all: &[String], limit: Duration) {
        if let Err(error) = self.round(members, all, limit).await {
            warn!(
                error = format!("{error:#}"),
                "failed to inherit certificate restrictions from the placement members"
            );
        }
    }

    /// Asks, applies and saves. Returns the reasons if no lists were obtained. `limit` shortens the usual wait for an answer.
    /// `all` are the addresses of all current members; empty: they are not known.
    async fn round(&mut self, mut members: Vec<String>, all: &[String], limit: Duration) -> Result<Option<String>> {
        if self.wanted.is_empty() || members.is_empty() {
            self.save().await?;
            return Ok(None);
        }
        members.sort();
        members.dedup();
        let mut responses = self.request_all(&members, false, limit).await;
        let is_complete = !all.is_empty() && all.iter().all(|member| responses.members.contains(member));
        if self.choose(&responses, is_complete).iter().any(lacks_contents) {
            responses = self.request_all(&responses.members, true, Duration::MAX).await;
            if !responses.failures.is_empty() {
                return Ok(Some(responses.failures.join("; ")));
            }
        }
        let chosen = self.choose(&responses, is_complete);
        let mut offered = responses.guards.iter().flat_map(|response| &response.lists);
        let has_names = offered.any(|guard| guard.kind() == GuardKind::PeerNames);
        let confirms = self.is_unconfirmed && (is_complete || has_names);
        if chosen != self.held || confirms {
            self.is_unconfirmed &= !confirms;
            self.hold(chosen)?;
        }
        if responses.guards.is_empty() {
            return Ok(Some(responses.failures.join("; ")));
        }
        self.save().await?;
        Ok(None)
    }

    fn choose(&self, responses: &MemberGuardResponses, is_complete: bool) -> Vec<Guard> {
        let of_kind = |kind: &GuardKind| {
            let offered = responses.guards.iter().flat_map(|response| &response.lists);
            let offered = offered.filter(|guard| !(self.follows_only_flags && guard.is_inherited));
            let offered: Vec<&Guard> = offered.filter(|guard| guard.kind() == *kind).collect();
            let chosen = choose(self.held.iter().find(|guard| guard.kind() == *kind), &offered, is_complete)?;
            Some(Guard { follows_members: chosen.follows_members && self.follows_members, ..chosen })
        };
        self.wanted.iter().filter_map(of_kind).collect()
    }

    async fn request_all(&self, members: &[String], with_revoked: bool, limit: Duration) -> MemberGuardResponses {
        let asked = members.iter().map(|member| {
            let mut question = access_lists::guards_request(with_revoked);
            if let Some(cluster) = self.cluster {
                question.metadata_mut().insert(CLUSTER_KEY, cluster.to_string().parse().expect("an id is ASCII"));
            }
            async move {
                let response = timeout(limit, access_lists::fetch(PoolPeer::at(member).link(), question)).await;
                match response.map_err(|_| "no response".to_owned())? {
                    Ok(guards) => Ok(guards.unwrap_or_default()),
                    Err(status) => Err(error_text::of_call(&status).unwrap_or_else(|| status.message().to_owned())),
                }
            }
        });
        let mut responses = MemberGuardResponses::default();
        for (member, response) in members.iter().zip(join_all(asked).await) {
            match response {
                Ok(guards) => {
                    responses.members.push(member.clone());
                    responses.guards.push(guards);
                }
                Err(why) => responses.failures.push(format!("{member}: {why}")),
            }
        }
        responses
    }

    fn hold(&mut self, guards: Vec<Guard>) -> Result<()> {
        self.security.inherit(&guards, self.is_unconfirmed)?;
        for guard in guards.iter().filter(|guard| !self.held.contains(guard)) {
            let names = guard.has_names().then(|| [&guard.common_names[..], &guard.hosts].concat().join(","));
            info!(flag = guard.flag(), names, "flag not set; applying the inherited list");
        }
        for guard in self.held.iter().filter(|held| guards.iter().all(|guard| guard.kind != held.kind)) {
            info!(flag = guard.flag(), "dropped an inherited list");
        }
        (self.held, self.is_saved) = (guards, false);
        Ok(())
    }

    /// Writes the access lists to the directory, if they have changed.
    pub async fn save(&mut self) -> Result<()> {
        let Some(dir) = self.dir.clone().filter(|_| !self.is_saved) else { return Ok(()) };
        let mut lists = self.held.clone();
        if self.follows_members {
            // If a flag is removed, its list covers the time until the members answer.
            let own = self.security.guards(true).lists.into_iter().filter(|guard| !guard.is_inherited);
            lists.extend(own.map(|guard| Guard { follows_members: true, ..guard }));
        }
        let contents = Guards { lists, ..Guards::default() }.encode_to_vec();
        let file = dir.join(data_dir::access_lists::FILE);
        let written = spawn_blocking(move || data_dir::access_lists::write(&dir, &contents)).await?;
        written.map_err(|error| anyhow!("cannot write {}: {error}", file.display()))?;
        self.is_saved = true;
        Ok(())
    }
}

/// Chooses among access lists of one kind. `is_complete`: every member has answered.
///
/// 1. That of the first member with a flag. For peer names, the union of all flags, because members may each list only the others.
/// 2. The one that is held, unless it follows the members and none of them has the flag any more.
/// 3. One that a member has saved.
///
/// In cases 1 and 3, revocation lists are [merged](union_of_crls) instead.
fn choose(held: Option<&Guard>, offered: &[&Guard], is_complete: bool) -> Option<Guard> {
    let (saved, mut flagged): (Vec<&Guard>, Vec<&Guard>) =
        offered.iter().copied().partition(|guard| guard.is_inherited);
    // One member's `*` does not open a peer port that the list of another closes.
    if !flagged.iter().all(|guard| guard.allows_all()) {
        flagged.retain(|guard| guard.kind() != GuardKind::PeerNames || !guard.allows_all());
    }
    let is_withdrawn = is_complete && offered.iter().all(|guard| guard.is_inherited);
    if flagged.is_empty() && held.is_some_and(|held| !held.follows_members || !is_withdrawn) {
        return held.cloned();
    }
    let first = *flagged.first().or(saved.first())?;
    if !first.has_names() {
        return Some(union_of_crls(held, &[flagged, saved].concat(), is_complete));
    }
    let mut chosen = first.clone();
    // A member does not add its own host name to its list, so a missing member may be the only one that lists a running peer.
    let held_hosts = held.filter(|_| !is_complete && !first.hosts.is_empty());
    let held_hosts = held_hosts.map(|held| Guard { kind: held.kind, hosts: held.hosts.clone(), ..Guard::default() });
    for guard in flagged.into_iter().chain(&held_hosts).filter(|guard| guard.kind() == GuardKind::PeerNames) {
        for (all, more) in [(&mut chosen.common_names, &guard.common_names), (&mut chosen.hosts, &guard.hosts)] {
            let new: Vec<_> = more.iter().filter(|name| !all.contains(name)).cloned().collect();
            all.extend(new);
        }
    }
    Some(Guard { is_inherited: true, follows_members: true, ..chosen })
}

/// Revokes what any member revokes. Held revocations stay while a member is missing, because it may be the only one that has them.
///
/// The digest identifies the `offered` lists, so that they are fetched only after a change. It is inverted if held lists were added.
fn union_of_crls(held: Option<&Guard>, offered: &[&Guard], is_complete: bool) -> Guard {
    let digests: BTreeSet<u64> = offered.iter().map(|guard| guard.digest).collect();
    let digest = digests.into_iter().fold(0, u64::wrapping_add);
    let mut union =
        Guard { kind: offered[0].kind, digest, is_inherited: true, follows_members: true, ..Guard::default() };
    if let Some(held) = held.filter(|held| held.digest == digest || held.digest == !digest && !is_complete) {
        return Guard { revoked: held.revoked.clone(), digest: held.digest, ..union };
    }
    if offered.iter().copied().any(lacks_contents) {
        return union;
    }
    union.revoked.clone_from(&offered[0].revoked);
    offered[1..].iter().for_each(|guard| merge_crls(&mut union.revoked, &guard.revoked));
    if let Some(held) = held.filter(|_| !is_complete) {
        let count = union.revoked.len();
        merge_crls(&mut union.revoked, &held.revoked);
        union.digest = if union.revoked.len() > count { !digest } else { digest };
    }
    union
}

/// Whether it stands for revocation lists that were not sent.
fn lacks_contents(guard: &Guard) -> bool {
    guard.digest != 0 && guard.revoked.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flag(names: &str) -> Guard {
        Guard { common_names: names.split(',').map(str::to_owned).collect(), ..Guard::default() }
    }

    fn saved(names: &str) -> Guard {
        Guard { is_inherited: true, ..flag(names) }
    }

    fn followed(names: &str) -> Guard {
        Guard { follows_members: true, ..saved(names) }
    }

    #[test]
    fn a_list_is_dropped_only_when_every_member_has_answered() {
        let held = followed("a");
        assert_eq!(choose(Some(&held), &[], true), None);
        assert_eq!(choose(Some(&held), &[], false), Some(followed("a")));
        assert_eq!(choose(Some(&held), &[&saved("b")], false), Some(followed("a")));
        assert_eq!(choose(Some(&held), &[&saved("b")], true), Some(followed("b")));
    }

    #[test]
    fn a_saved_list_stays_until_a_flag_replaces_it() {
        assert_eq!(choose(Some(&saved("a")), &[], true), Some(saved("a")));
        assert_eq!(choose(Some(&saved("a")), &[&saved("b"), &flag("c")], false), Some(followed("c")));
        assert_eq!(choose(None, &[&saved("b")], false), Some(followed("b")), "members pass it on");
    }

    #[test]
    fn peer_names_are_those_that_any_member_lists() {
        for (one, other, expect) in [("a,b", "b,c", "a,b,c"), ("*", "a", "a"), ("a", "*", "a"), ("*", "*", "*")] {
            assert_eq!(choose(None, &[&flag(one), &flag(other)], false), Some(followed(expect)));
        }
    }

    #[test]
    fn a_host_name_stays_while_the_member_that_lists_it_is_missing() {
        let hosts = |names: &str| Guard { hosts: names.split(',').map(str::to_owned).collect(), ..Guard::default() };
        let (of_m1, of_m2) = (hosts("m2,m3"), hosts("m1,m3"));
        let held = choose(None, &[&of_m1, &of_m2], true).unwrap();
        assert_eq!(choose(Some(&held), &[&of_m1], false).unwrap().hosts, ["m2", "m3", "m1"]);
        assert_eq!(choose(Some(&held), &[&of_m1], true).unwrap().hosts, ["m2", "m3"]);
    }

    #[test]
    fn a_revocation_is_inherited_until_all_members_answer_without_it() {
        let ca = braid_tls::CertificateAuthority::new("ca").unwrap();
        let [a, b] = ["a", "b"].map(|name| ca.certificate(name, &[], 1).unwrap().certificate);
        let list = |digest, revoked: &[&str]| {
            let der = braid_tls::pem::revocation_lists(ca.revoke(revoked).unwrap().as_bytes()).unwrap()[0].to_vec();
            Guard { kind: GuardKind::ClientRevoked.into(), digest, revoked: vec![der.into()], ..Guard::default() }
        };
        let (one, other, newest) = (list(1, &[&a]), list(2, &[&b]), list(4, &[&a, &b]));
        let union = choose(None, &[&one, &other], true).unwrap();
        assert_eq!(union.revoked, [&one.revoked[..], &other.revoked].concat());
        let kept = choose(Some(&union), &[&one], false).unwrap();
        assert_eq!(kept.revoked, union.revoked, "the other member is down");
        let unsent = Guard { revoked: Vec::new(), ..one.clone() };
        assert_eq!(choose(Some(&kept), &[&unsent], false).unwrap(), kept, "nothing is fetched again");
        assert_eq!(choose(Some(&kept), &[&newest], false).unwrap().revoked, newest.revoked, "lists do not pile up");
        assert_eq!(choose(Some(&kept), &[&one], true).unwrap().revoked, one.revoked);
    }

    #[test]
    fn revocation_lists_are_fetched_only_when_they_have_changed() {
        let list = |digest| Guard { kind: GuardKind::PeerRevoked.into(), digest, ..Guard::default() };
        let held = Guard { revoked: vec!["list".into()], is_inherited: true, follows_members: true, ..list(1) };
        let chosen = |digest| choose(Some(&held), &[&list(digest)], true).expect("a member has one");
        assert_eq!(chosen(1), held);
        assert!(lacks_contents(&chosen(2)));
    }
}
