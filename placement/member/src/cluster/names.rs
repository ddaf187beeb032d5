//! Members that are known by their addresses alone, as DNS has them, say their names when they are met. A member that has a
//! cluster already knows everybody's.

use braid_proto::pb::MeetResponse;
use braid_proto::url::Url;

use super::InitialCluster;
use super::admission::IdentifyResult;

/// What a member knows of the others' names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NameLookup {
    All,
    /// More than before: it asks again, with this list.
    More(InitialCluster),
    /// It waits; the text says for whom.
    Waits(String),
}

/// What follows from who was `met` at the addresses of all others, in their order.
pub fn names(listed: &InitialCluster, met: &[IdentifyResult]) -> NameLookup {
    if listed.others().all(|(name, _)| !name.is_empty()) {
        return NameLookup::All;
    }
    let answers = met.iter().filter_map(|met| match met {
        IdentifyResult::Member(answer) => Some(answer),
        _ => None,
    });
    if let Some(answer) = answers.clone().find(|answer| answer.cluster_id != 0) {
        let more = of_cluster(listed, answer);
        return match more.members.len() {
            ..=1 => NameLookup::Waits(format!(
                "a cluster at these hosts already has a member named {}: start this one with another --name",
                answer.name
            )),
            _ => NameLookup::More(more),
        };
    }
    let mut others: Vec<(String, Url)> = listed.others().cloned().collect();
    let mut has_more = false;
    for ((name, _), met) in others.iter_mut().zip(met) {
        if let IdentifyResult::Member(answer) = met
            && name.is_empty()
        {
            name.clone_from(&answer.name);
            has_more = true;
        }
    }
    let more = listed.with_others(others);
    let twins = more.members.windows(2).find(|pair| !pair[0].0.is_empty() && pair[0].0 == pair[1].0);
    if let Some([(name, one), (_, other)]) = twins {
        return NameLookup::Waits(format!(
            "two members are named {name}, at {one} and {other}: restart one of them with another --name"
        ));
    }
    if has_more {
        return NameLookup::More(more);
    }
    let silent = listed.others().zip(met).filter_map(|((name, url), met)| match met {
        IdentifyResult::Unreachable(why) if name.is_empty() => Some(format!("{url}: {why}")),
        _ => None,
    });
    NameLookup::Waits(format!(
        "the cluster bootstraps when all hosts of its SRV records are up; a member with an empty data directory waits for all of them, or \
         for one that has already bootstrapped; {}",
        silent.collect::<Vec<_>>().join("; ")
    ))
}

/// The same member among those of a cluster that one of them has told of.
fn of_cluster(listed: &InitialCluster, answer: &MeetResponse) -> InitialCluster {
    let (own_name, own) = listed.me();
    let others = answer.members.iter().filter(|member| !member.name.is_empty() && member.name != *own_name);
    let url = |addr: &String| Url { addr: addr.clone(), ..own.clone() };
    listed.with_others(others.map(|member| (member.name.clone(), url(&member.peer_addr))).collect())
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::ClusterMember;

    use super::*;

    fn url(addr: &str) -> Url {
        Url::of_address(addr.to_owned())
    }

    /// n1 at a:1, whom DNS has told of b:1 and c:1.
    fn found() -> InitialCluster {
        let alone = InitialCluster::alone("n1", url("a:1"));
        alone.at_hosts(&url("a:1"), &[url("c:1"), url("a:1"), url("b:1")])
    }

    fn says(name: &str, cluster_id: u64) -> IdentifyResult {
        let member = |(name, addr): (&str, &str)| ClusterMember {
            name: name.to_owned(),
            peer_addr: addr.to_owned(),
            ..ClusterMember::default()
        };
        // The last one has been added and never been started.
        let members = [("n1", "a:1"), ("n2", "b:1"), ("n3", "c:1"), ("", "d:1")].map(member).to_vec();
        IdentifyResult::Member(MeetResponse { name: name.to_owned(), cluster_id, members, ..MeetResponse::default() })
    }

    fn nobody() -> IdentifyResult {
        IdentifyResult::Unreachable("no answer".to_owned())
    }

    fn more(listed: &InitialCluster, met: &[IdentifyResult]) -> InitialCluster {
        match names(listed, met) {
            NameLookup::More(listed) => listed,
            other => panic!("nothing new: {other:?}"),
        }
    }

    fn list(listed: &InitialCluster) -> Vec<(&str, &str)> {
        listed.members.iter().map(|(name, url)| (name.as_str(), url.addr.as_str())).collect()
    }

    #[test]
    fn members_of_a_new_cluster_say_their_names() {
        let listed = found();
        assert_eq!(list(&listed), [("", "b:1"), ("", "c:1"), ("n1", "a:1")]);
        let listed = more(&listed, &[nobody(), says("n0", 0)]);
        assert_eq!(list(&listed), [("", "b:1"), ("n0", "c:1"), ("n1", "a:1")]);
        let NameLookup::Waits(why) = names(&listed, &[nobody(), says("n0", 0)]) else { panic!("b is silent") };
        assert!(why.ends_with("; http://b:1: no answer"), "{why}");
        let listed = more(&listed, &[says("n2", 0), says("n0", 0)]);
        assert_eq!(list(&listed), [("n0", "c:1"), ("n1", "a:1"), ("n2", "b:1")]);
        assert_eq!((listed.me().0.as_str(), names(&listed, &[nobody(), nobody()])), ("n1", NameLookup::All));
    }

    #[test]
    fn one_member_of_a_cluster_knows_all_names() {
        let listed = more(&found(), &[nobody(), says("n3", 7)]);
        assert_eq!(list(&listed), [("n1", "a:1"), ("n2", "b:1"), ("n3", "c:1")]);
        // One that has just been added is not among them by its name.
        let new = InitialCluster::alone("n4", url("d:1")).at_hosts(&url("d:1"), &[url("c:1"), url("d:1")]);
        assert_eq!(list(&more(&new, &[says("n3", 7)])), [("n1", "a:1"), ("n2", "b:1"), ("n3", "c:1"), ("n4", "d:1")]);
    }

    #[test]
    fn a_member_with_the_name_of_the_only_other_one_begins_no_cluster() {
        let only = ClusterMember { name: "n1".to_owned(), peer_addr: "b:1".to_owned(), ..ClusterMember::default() };
        let answer =
            MeetResponse { name: "n1".to_owned(), cluster_id: 7, members: vec![only], ..MeetResponse::default() };
        let NameLookup::Waits(why) = names(&found(), &[IdentifyResult::Member(answer), nobody()]) else {
            panic!("it is alone")
        };
        assert!(why.contains("another --name"), "{why}");
    }

    #[test]
    fn two_members_with_one_name_are_told() {
        let NameLookup::Waits(why) = names(&found(), &[says("n2", 0), says("n1", 0)]) else {
            panic!("n1 is there twice")
        };
        assert!(why.starts_with("two members are named n1"), "{why}");
    }
}
