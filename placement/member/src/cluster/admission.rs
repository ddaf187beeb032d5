//! What follows from who is met at the addresses of `--initial-cluster`. Pure; `join` does the asking.
//!
//! A member with a new directory has no id yet, and cannot tell whether it is the first one of a new cluster, or has lost
//! its directory and belongs to one that others know:
//!
//! | The others | The member |
//! |---|---|
//! | one has a cluster with these names, and knows this member at its address | belongs to that |
//! | one has a cluster whose members come and go, and expects one at this address | belongs to that |
//! | one has another cluster, or this member elsewhere | ends: nothing has been written |
//! | all are there, and their directories are new | the first one by name gives the cluster an id, the others wait for it |
//! | some do not answer, the rest are new | waits |
//!
//! The id is drawn. So a cluster that began while the disks of the one before were not mounted is another one, and
//! nobody takes a directory of the one for a member of the other, although all flags are equal.
//!
//! A member whose directory has its cluster asks as well: while a majority has begun another one, there is nobody to go on
//! with.
//!
//! A member whose flags name nobody else has nobody to ask. It may have been the first of a cluster that has grown since; then
//! the others look for it, and it belongs to them ([`cluster_of_caller`]). So it does if all that its flags name have been replaced.

use braid_proto::id::ClusterId;
use braid_proto::pb::MeetResponse;
use braid_proto::url::Url;
use thiserror::Error;

use super::known_cluster::KnownCluster;
use super::{InitialCluster, MemberNames};

/// Who was met at the address of a member.
#[derive(Clone, Debug)]
pub enum IdentifyResult {
    /// A member's process.
    Member(MeetResponse),
    /// Nobody, and why.
    Unreachable(String),
}

/// What a member with a new directory does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdmissionStep {
    /// It belongs to this cluster.
    Join(KnownCluster),
    /// It gives the new cluster an id.
    Begin,
    /// It asks again; the text says for whom it waits, and is empty where that is a matter of moments.
    Wait(String),
}

/// Why a member with a new directory does not belong to those that it was told to belong to.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum JoinError {
    #[error(
        "{name} at {url} belongs to a cluster with a different --initial-cluster-token; correct it, or --initial-cluster"
    )]
    Token { name: String, url: Url },
    #[error(
        "{name} at {url} belongs to the cluster of {known}, but --initial-cluster has {given}; correct it, or add the new member first: \
         etcdctl member add NAME --peer-urls=URL"
    )]
    Names { name: String, url: Url, known: MemberNames, given: MemberNames },
    #[error("--initial-cluster has {name} at {url}, but {found} responds there; correct it")]
    Name { name: String, url: Url, found: String },
    #[error(
        "{name} at {url} has {me} registered at {known}, but --initial-cluster has it at {given}; a member with an empty data directory \
         can rejoin only at its registered address: correct --initial-cluster, or restart the others with the new address first"
    )]
    Elsewhere { name: String, url: Url, me: String, known: String, given: Box<Url> },
    #[error(
        "{name} at {url} expects no member at {given}; add the new member first: etcdctl member add {me} --peer-urls={given}"
    )]
    NotAdded { name: String, url: Url, me: String, given: Box<Url> },
    #[error(
        "cluster {cluster} expects its member {me} here, but the data directory is empty; mount its disk, or rejoin with the \
         --initial-cluster and --initial-cluster-token of that cluster. To bootstrap a new cluster, specify --initial-cluster {me}=URL \
         and another token"
    )]
    Expected { cluster: ClusterId, me: String },
}

/// What follows for a member with a new directory from whom it has `met` at the addresses of all others, in their order.
/// `begins`: it may begin a cluster.
pub fn decide_admission(
    listed: &InitialCluster,
    begins: bool,
    met: &[IdentifyResult],
) -> Result<AdmissionStep, JoinError> {
    let met: Vec<(&(String, Url), &IdentifyResult)> = listed.others().zip(met).collect();
    let (mut clusters, mut refusal): (Vec<(&str, KnownCluster)>, _) = (Vec::new(), None);
    for ((name, url), met) in &met {
        if let IdentifyResult::Member(answer) = met
            && let Some(known_cluster) = KnownCluster::from_response(answer)
        {
            let known = match known_cluster.has_changed {
                true => admitted(listed, (name, url), answer, &known_cluster),
                false => reject_mismatch(listed, (name, url), answer, &known_cluster).map(|()| known_cluster),
            };
            match known {
                Ok(known_cluster) => clusters.push((name, known_cluster)),
                Err(why) => refusal = refusal.or(Some(why)),
            }
        }
    }
    // Where members come and go, one may have heard of it later than another.
    clusters.sort_by_key(|(_, known_cluster)| (!known_cluster.has_changed, !known_cluster.is_founded));
    let is_expected = clusters.first().is_some_and(|(_, known_cluster)| known_cluster.has_changed);
    if let Some(why) = refusal.filter(|_| !is_expected) {
        return Err(why);
    }
    if let Some((first, known_cluster)) = clusters.first() {
        let other = clusters.iter().find(|(_, other)| other.cluster_id != known_cluster.cluster_id);
        return Ok(match other {
            None => AdmissionStep::Join(known_cluster.clone()),
            Some((other, _)) => AdmissionStep::Wait(format!(
                "{first} and {other} belong to two clusters with the same members: one was bootstrapped while the other's data directories \
                 were missing; start the servers with the data directories of one cluster"
            )),
        });
    }
    Ok(among_new(listed, begins, &met))
}

/// `listed` with the cluster's names, if `member add` has registered this member's address. The order stays that of `met`.
///
/// Inventories that number hosts by position reuse names, which etcd allows. braid identifies members and stores by name, so a new
/// member whose name is taken appends its id.
pub fn with_registered_names(mut listed: InitialCluster, met: &[IdentifyResult]) -> InitialCluster {
    let own = listed.me().1.clone();
    let expecting = met.iter().find_map(|met| {
        let IdentifyResult::Member(answer) = met else { return None };
        let known_cluster = KnownCluster::from_response(answer)?;
        let id = known_cluster.members.iter().find(|known| known.name.is_empty() && known.url == own)?.id;
        Some((known_cluster, id))
    });
    let Some((known_cluster, id)) = expecting else { return listed };
    let others = || known_cluster.members.iter().filter(|known| !known.name.is_empty() && known.url != own);
    for (name, url) in &mut listed.members {
        if let Some(known) = others().find(|known| known.url == *url) {
            name.clone_from(&known.name);
        } else if *url == own && others().any(|known| known.name == *name) {
            *name = format!("{name}-{id:x}");
        }
    }
    listed
}

/// The cluster of somebody who looks for a member where this one is, if it is this one: by its name, or because somebody is
/// expected at its address. `None`: another one had the address before.
pub fn cluster_of_caller(listed: &InitialCluster, answer: &MeetResponse) -> Option<KnownCluster> {
    let known_cluster =
        KnownCluster::from_response(answer).filter(|known_cluster| known_cluster.token == listed.token)?;
    let url = known_cluster.members.iter().find(|known| known.name == answer.name).map(|known| known.url.clone())?;
    let known = admitted(listed, (&answer.name, &url), answer, &known_cluster).ok()?;
    // The flags name this member alone, so they do not say who the others are.
    Some(KnownCluster { has_changed: true, ..known })
}

/// Whether somebody else says to be this member, whose directory is of cluster `cluster`: then the directory is a copy.
pub fn is_duplicate(listed: &InitialCluster, cluster: ClusterId, met: &IdentifyResult) -> bool {
    matches!(met, IdentifyResult::Member(answer) if answer.cluster_id == cluster.0 && answer.name == listed.me().0)
}

/// What follows where nobody who answers has a cluster.
fn among_new(listed: &InitialCluster, begins: bool, met: &[(&(String, Url), &IdentifyResult)]) -> AdmissionStep {
    let silent = met.iter().filter_map(|((name, url), met)| match met {
        IdentifyResult::Unreachable(why) => Some(format!("{name} ({url}): {why}")),
        _ => None,
    });
    let silent: Vec<String> = silent.collect();
    if !silent.is_empty() {
        return AdmissionStep::Wait(format!(
            "the cluster bootstraps when all members of --initial-cluster are up; a member with an empty data directory waits for all of \
             them, or for one that has already bootstrapped; {}",
            silent.join("; ")
        ));
    }
    let answers = || {
        met.iter().filter_map(|((name, _), met)| match met {
            IdentifyResult::Member(answer) => Some((name.as_str(), answer)),
            _ => None,
        })
    };
    if let Some((name, _)) = answers().find(|(name, answer)| !has_same_flags(listed, name, answer)) {
        return AdmissionStep::Wait(format!(
            "{name} was started with a different --initial-cluster or token; use the same on all members"
        ));
    }
    let me = listed.me().0.as_str();
    let first = answers().filter(|(_, answer)| answer.begins).map(|(name, _)| name).chain(begins.then_some(me)).min();
    match first {
        Some(first) if first == me => AdmissionStep::Begin,
        Some(_) => AdmissionStep::Wait(String::new()),
        None => AdmissionStep::Wait(
            "no other member of --initial-cluster has bootstrapped the cluster, although --initial-cluster-state is existing"
                .to_owned(),
        ),
    }
}

/// The roster of a cluster whose members come and go, if this one is among them. As in etcd, it is known by its URL as long as
/// it has not been started once, and by its name afterwards.
fn admitted(
    listed: &InitialCluster,
    (name, url): (&str, &Url),
    answer: &MeetResponse,
    known_cluster: &KnownCluster,
) -> Result<KnownCluster, JoinError> {
    let me = listed.me();
    if known_cluster.members.iter().any(|known| known.name == me.0) {
        reject_elsewhere(listed, (name.to_owned(), url.clone()), answer)?;
        let members = known_cluster.members.iter().filter(|known| !known.name.is_empty()).cloned().collect();
        return Ok(KnownCluster { members, ..known_cluster.clone() });
    }
    known_cluster.naming(me).ok_or_else(|| JoinError::NotAdded {
        name: name.to_owned(),
        url: url.clone(),
        me: me.0.clone(),
        given: Box::new(me.1.clone()),
    })
}

fn reject_mismatch(
    listed: &InitialCluster,
    (name, url): (&str, &Url),
    answer: &MeetResponse,
    known_cluster: &KnownCluster,
) -> Result<(), JoinError> {
    let (name, url) = (name.to_owned(), url.clone());
    if answer.token != listed.token {
        return Err(JoinError::Token { name, url });
    }
    if known_cluster.names() != listed.names() {
        return Err(JoinError::Names { name, url, known: known_cluster.names(), given: listed.names() });
    }
    // If the cluster has the name at this URL too, the flag is right. DNS then still has an address that another member has taken over.
    let is_registered = known_cluster.members.iter().any(|known| known.name == name && known.url.addr == url.addr);
    if answer.name != name && !is_registered {
        return Err(JoinError::Name { name, url, found: answer.name.clone() });
    }
    reject_elsewhere(listed, (name, url), answer)
}

/// Rejects a new directory at another address than the others know this member at.
fn reject_elsewhere(
    listed: &InitialCluster,
    (name, url): (String, Url),
    answer: &MeetResponse,
) -> Result<(), JoinError> {
    let (me, given) = listed.me();
    let known = answer.members.iter().find(|member| member.name == *me);
    match known.filter(|known| known.peer_addr != given.addr && known.last_addr != given.addr) {
        Some(known) => {
            let known = Url { addr: known.last_addr.clone(), ..given.clone() }.to_string();
            let given = Box::new(given.clone());
            Err(JoinError::Elsewhere { name, url, me: me.clone(), known, given })
        }
        None => Ok(()),
    }
}

/// Whether a member with a new directory was started with the same flags.
fn has_same_flags(listed: &InitialCluster, name: &str, answer: &MeetResponse) -> bool {
    let members = answer.members.iter().map(|member| (member.name.as_str(), member.peer_addr.as_str()));
    let same = members.eq(listed.members.iter().map(|(name, url)| (name.as_str(), url.addr.as_str())));
    same && answer.token == listed.token && answer.name == name
}

/// Why a member whose directory is of `cluster` cannot go on: so many others are of another one that no majority is left.
pub fn majority_is_foreign(listed: &InitialCluster, cluster: ClusterId, met: &[IdentifyResult]) -> Option<String> {
    let is_other = |met: &IdentifyResult| matches!(met, IdentifyResult::Member(answer) if answer.cluster_id != 0 && answer.cluster_id != cluster.0);
    let others = listed.others().zip(met).filter(|(_, met)| is_other(met));
    let others: Vec<&str> = others.map(|((name, _), _)| name.as_str()).collect();
    (others.len() > (listed.members.len() - 1) / 2).then(|| {
        format!(
            "{} run a different cluster from the one in this data directory: it was bootstrapped while their data directories were \
             missing; start them with the directories of cluster {:016x} to resume it",
            others.join(" and "),
            cluster.0
        )
    })
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::ClusterMember;

    use super::*;
    use crate::cluster::known_cluster::KnownMember;

    fn listed(me: usize, members: &[(&str, &str)]) -> InitialCluster {
        let member = |(name, addr): &(&str, &str)| ((*name).to_owned(), Url::of_address((*addr).to_owned()));
        InitialCluster { token: "t".to_owned(), members: members.iter().map(member).collect(), are_first: true, me }
    }

    /// n1, n2 and n3, seen by the first of them.
    fn three() -> InitialCluster {
        listed(0, &[("n1", "a:1"), ("n2", "b:1"), ("n3", "c:1")])
    }

    /// What `name` says, whose directory is of cluster `cluster_id`, or new.
    fn says(name: &str, cluster_id: u64) -> MeetResponse {
        let id = |at: usize| if cluster_id == 0 { 0 } else { 10 + at as u64 };
        let member = |(at, (name, url)): (usize, (String, Url))| ClusterMember {
            id: id(at),
            name,
            peer_addr: url.addr.clone(),
            last_addr: url.addr,
        };
        let members = three().members.into_iter().enumerate().map(member).collect();
        let (name, token) = (name.to_owned(), "t".to_owned());
        MeetResponse { name, token, cluster_id, members, begins: true, ..MeetResponse::default() }
    }

    fn met(name: &str, cluster_id: u64) -> IdentifyResult {
        IdentifyResult::Member(says(name, cluster_id))
    }

    fn nobody() -> IdentifyResult {
        IdentifyResult::Unreachable("no answer".to_owned())
    }

    /// For whom the first one waits.
    fn waits(met: &[IdentifyResult]) -> String {
        match decide_admission(&three(), true, met) {
            Ok(AdmissionStep::Wait(why)) => why,
            other => panic!("it does not wait: {other:?}"),
        }
    }

    #[test]
    fn the_first_of_all_gives_a_new_cluster_its_id() {
        let new = [met("n2", 0), met("n3", 0)];
        assert_eq!(decide_admission(&three(), true, &new), Ok(AdmissionStep::Begin));
        assert!(waits(&[met("n2", 0), nobody()]).contains("n3 (http://c:1): no answer"));
        let second = InitialCluster { me: 1, ..three() };
        assert_eq!(
            decide_admission(&second, true, &[met("n1", 0), met("n3", 0)]),
            Ok(AdmissionStep::Wait(String::new()))
        );
        // The first one is told that the cluster exists; it is left to the next one.
        let waiting = IdentifyResult::Member(MeetResponse { begins: false, ..says("n1", 0) });
        assert_eq!(decide_admission(&second, true, &[waiting, met("n3", 0)]), Ok(AdmissionStep::Begin));
        assert_eq!(decide_admission(&three(), false, &new), Ok(AdmissionStep::Wait(String::new())));
        let other = IdentifyResult::Member(MeetResponse { token: "u".to_owned(), ..says("n3", 0) });
        assert!(waits(&[met("n2", 0), other]).starts_with("n3 was started with a different --initial-cluster"));
    }

    #[test]
    fn a_cluster_that_one_knows_is_joined_with_the_ids_that_it_has() {
        let Ok(AdmissionStep::Join(known_cluster)) = decide_admission(&three(), true, &[nobody(), met("n3", 7)]) else {
            panic!("it is let in")
        };
        let ids: Vec<u64> = known_cluster.members.iter().map(|member| member.id).collect();
        assert_eq!((known_cluster.cluster_id, ids), (ClusterId(7), vec![10, 11, 12]));
        assert!(waits(&[met("n2", 8), met("n3", 7)]).starts_with("n2 and n3 belong to two clusters"));
    }

    #[test]
    fn who_does_not_belong_to_a_cluster_is_told_why() {
        let met = [met("n2", 7), nobody()];
        let refused = |listed: &InitialCluster| {
            decide_admission(listed, true, &met).expect_err("it does not belong there").to_string()
        };
        let other_token = InitialCluster { token: "u".to_owned(), ..three() };
        assert!(refused(&other_token).contains("a different --initial-cluster-token"));
        let stranger = listed(2, &[("n2", "b:1"), ("n3", "c:1"), ("n4", "d:1")]);
        assert!(refused(&stranger).contains("cluster of n1, n2, n3, but --initial-cluster has n2, n3, n4"));
        let elsewhere = listed(0, &[("n1", "x:1"), ("n2", "b:1"), ("n3", "c:1")]);
        assert!(
            refused(&elsewhere).contains("has n1 registered at http://a:1, but --initial-cluster has it at http://x:1")
        );
        let exchanged = listed(0, &[("n1", "a:1"), ("n2", "c:1"), ("n3", "b:1")]);
        let met = [IdentifyResult::Member(says("n3", 7)), nobody()];
        let refused = decide_admission(&exchanged, true, &met).expect_err("the names are swapped").to_string();
        assert!(refused.contains("has n2 at http://c:1, but n3 responds there"), "{refused}");
    }

    #[test]
    fn a_member_that_responds_at_the_former_address_of_another_names_the_cluster() {
        let step = decide_admission(&three(), true, &[nobody(), met("n2", 7)]);
        assert!(matches!(&step, Ok(AdmissionStep::Join(known)) if known.cluster_id == ClusterId(7)), "{step:?}");
    }

    #[test]
    fn a_member_that_was_added_is_known_by_its_url_and_then_by_its_name() {
        let mut answer = MeetResponse { has_changed: true, ..says("n2", 7) };
        answer.members.push(ClusterMember {
            id: 20,
            peer_addr: "d:1".into(),
            last_addr: "d:1".into(),
            ..Default::default()
        });
        answer.members.push(ClusterMember {
            id: 21,
            peer_addr: "e:1".into(),
            last_addr: "e:1".into(),
            ..Default::default()
        });
        let met = [IdentifyResult::Member(answer), nobody()];
        // Neither the token nor the rest of the list matters, as in etcd.
        let new = InitialCluster { token: "u".to_owned(), ..listed(2, &[("n1", "a:1"), ("n2", "b:1"), ("n4", "d:1")]) };
        let Ok(AdmissionStep::Join(known_cluster)) = decide_admission(&new, false, &met[..]) else {
            panic!("it is let in")
        };
        let known: Vec<(&str, u64)> =
            known_cluster.members.iter().map(|known| (known.name.as_str(), known.id)).collect();
        assert_eq!(known, [("n1", 10), ("n2", 11), ("n3", 12), ("n4", 20)]);
        assert_eq!((known_cluster.token.as_str(), known_cluster.has_changed), ("t", true));
        let stranger = listed(1, &[("n2", "b:1"), ("n5", "f:1")]);
        let refused = decide_admission(&stranger, false, &met[..1]).expect_err("nobody expects it").to_string();
        assert!(refused.contains("etcdctl member add n5 --peer-urls=http://f:1"), "{refused}");
        let elsewhere = listed(0, &[("n1", "x:1"), ("n2", "b:1")]);
        assert!(decide_admission(&elsewhere, false, &met[..1]).is_err(), "n1 lives at another address");
    }

    #[test]
    fn an_added_member_joins_after_renumbering_although_its_name_is_taken() {
        let mut answer = MeetResponse { has_changed: true, ..says("n1", 7) };
        answer.members[1] =
            ClusterMember { id: 0x2a, name: String::new(), peer_addr: "d:1".into(), last_addr: "d:1".into() };
        let met = [IdentifyResult::Member(answer), nobody()];
        let at = |addr: &str| with_registered_names(listed(2, &[("n1", "a:1"), ("n2", "c:1"), ("n3", addr)]), &met);
        assert_eq!(at("d:1"), listed(2, &[("n1", "a:1"), ("n3", "c:1"), ("n3-2a", "d:1")]));
        let Ok(AdmissionStep::Join(known_cluster)) = decide_admission(&at("d:1"), false, &met) else {
            panic!("it is let in")
        };
        assert_eq!((known_cluster.members[2].name.as_str(), known_cluster.members[2].id), ("n3-2a", 0x2a));
        assert!(decide_admission(&at("e:1"), false, &met).is_err(), "this address was not added");
    }

    #[test]
    fn a_member_alone_belongs_to_those_who_look_for_it() {
        let alone = |name: &str, addr: &str| listed(0, &[(name, addr)]);
        let Some(known_cluster) = cluster_of_caller(&alone("n1", "a:1"), &says("n2", 7)) else { panic!("it is n1") };
        let ids: Vec<u64> = known_cluster.members.iter().map(|member| member.id).collect();
        assert_eq!((known_cluster.cluster_id, ids, known_cluster.has_changed), (ClusterId(7), vec![10, 11, 12], true));
        assert_eq!(cluster_of_caller(&alone("billing", "a:1"), &says("n2", 7)), None, "n1 had the address before");
        assert_eq!(cluster_of_caller(&alone("n1", "x:1"), &says("n2", 7)), None, "n1 is elsewhere");
        assert_eq!(
            cluster_of_caller(&InitialCluster { token: "u".to_owned(), ..alone("n1", "a:1") }, &says("n2", 7)),
            None
        );
        assert_eq!(cluster_of_caller(&alone("n1", "a:1"), &says("n2", 0)), None, "it has no cluster itself");
    }

    #[test]
    fn a_folder_waits_while_a_majority_runs_another_cluster() {
        let alone = |met: &[IdentifyResult]| majority_is_foreign(&three(), ClusterId(7), met);
        assert!(
            alone(&[met("n2", 8), met("n3", 8)])
                .is_some_and(|why| why.starts_with("n2 and n3 run a different cluster"))
        );
        assert_eq!(alone(&[met("n2", 7), met("n3", 8)]), None);
        assert_eq!(alone(&[nobody(), met("n3", 8)]), None, "n2 may have the right folder");
        assert_eq!(alone(&[met("n2", 0), met("n3", 0)]), None);
    }

    #[test]
    fn another_cluster_at_the_addresses_of_those_who_have_left_is_not_waited_for() {
        let begun = three().new_membership(ClusterId(7));
        let stays = |known: &KnownMember| known.name != "n2";
        let members: Vec<KnownMember> = begun.members.iter().filter(|known| stays(known)).cloned().collect();
        let left = three().with_changes(&KnownCluster { members, has_changed: true, ..begun.clone() });
        assert_eq!(
            left.others().map(|(name, _)| name.as_str()).collect::<Vec<_>>(),
            ["n3"],
            "nobody asks where n2 was"
        );
        assert_eq!(majority_is_foreign(&left, ClusterId(7), &[met("n3", 7)]), None);
        assert!(majority_is_foreign(&left, ClusterId(7), &[met("n3", 8)]).is_some());
        assert_eq!(three().with_changes(&begun).others().count(), 2);
    }
}
