//! Which directories the group may depend on.
//!
//! A member that has rejoined votes like any other. But its new directory may vanish again: it may be on a path where a disk was not
//! mounted, and then the disk is mounted. One such directory does no harm, but several may take the majority with them. So an old peer is
//! removed only if a majority of the members have permanent directories: their original ones, old ones that came back, new ones that have
//! been in use for long enough, and new ones whose predecessor is known to be lost.

use std::time::Duration;

use braid_proto::id::{StoreId, Term};
use braid_proto::pb::{MemberResponse, Region};
use futures::future::join_all;
use tokio::time::Instant;

use crate::context::PlacementContext;
use crate::context::member_list::{MemberConfig, quorum};

/// When a member has been running for this long, its old store, which was in the old directory, certainly counts as unresponsive.
const OLD_STORE_SILENT: Duration = Duration::from_secs(10);

/// Whether the group may depend on a member's directory.
struct DirTrust<'a> {
    name: &'a str,
    proven: bool,
}

/// Why the old peer of `joiner` must stay for now. `says` is what `joiner` says about itself.
pub async fn rejection_reason(
    context: &PlacementContext,
    term: Term,
    group: &Region,
    joiner: StoreId,
    says: &MemberResponse,
) -> Option<String> {
    let votes = |member: &&MemberConfig| group.peer_on(StoreId(member.id)).is_some_and(|peer| !peer.learner);
    let members = context.members();
    let others = members.iter().filter(|member| member.id != joiner.0).filter(votes);
    let asked = join_all(others.map(async |member| match member.id == context.member {
        true => (member, Ok(context.own_status())),
        false => (member, context.fetch_member_status(member.id).await),
    }));
    // If a member's directory has another peer than the group, or none, that member's vote is not available.
    let has_its_vote = |(member, says): &(&MemberConfig, MemberResponse)| {
        group.peer_on(StoreId(member.id)).is_some_and(|peer| peer.id == says.peer_id)
    };
    let answers = asked.await.into_iter().filter_map(|(member, says)| Some((member, says.ok()?))).filter(has_its_vote);
    let itself = members.iter().find(|member| member.id == joiner.0).map(|member| (member, says.clone()));
    // One setting applies to all directories: how long it takes to notice that a disk is not mounted.
    let proven_ms = context.leader_cache(term).dispatch.settings().config.store_proven_ms_min;
    let lasting = Duration::from_millis(proven_ms);
    let mut folders = Vec::new();
    for (member, says) in answers.chain(itself) {
        let age = Duration::from_secs(says.young_seconds.into());
        let has_lasted = age.is_zero() || age >= lasting;
        let proven = has_lasted || (age >= OLD_STORE_SILENT && is_given_up(context, term, &member.name));
        folders.push(DirTrust { name: &member.name, proven });
    }
    // No majority depends on learners.
    let voters = members.iter().filter(|member| !context.is_learner(member.id)).count();
    weigh(voters, &folders, lasting)
}

/// Whether the old directory of a member is known to be lost, because the store in it was removed. A store that may still be needed is
/// removed only by an administrator.
fn is_given_up(context: &PlacementContext, term: Term, name: &str) -> bool {
    let (leader_cache, now) = (context.leader_cache(term), Instant::now());
    let speaks = |id: StoreId| leader_cache.liveness.is_heartbeating(id, now);
    context.replica.read(|state| {
        let same = state.stores().filter(|record| record.name == name);
        all_are_known(same.map(|record| (record.removed.is_some(), speaks(StoreId(record.store.id)))))
    })
}

/// Each item says whether a store was removed, and whether it responds. Returns whether at least one was removed, and all others respond.
fn all_are_known(stores: impl Iterator<Item = (bool, bool)>) -> bool {
    let mut any_removed = false;
    let mut known = stores.map(|(removed, speaks)| {
        any_removed |= removed;
        removed || speaks
    });
    known.all(|known| known) && any_removed
}

/// Why too few of these directories are permanent, for a group of `members`. `lasting`: how long a new directory must have been in use.
fn weigh(members: usize, folders: &[DirTrust], lasting: Duration) -> Option<String> {
    let needed = quorum(members);
    let mut young: Vec<&str> =
        folders.iter().filter(|member_dir| !member_dir.proven).map(|member_dir| member_dir.name).collect();
    if folders.len() - young.len() >= needed {
        return None;
    }
    if folders.len() < needed {
        return Some(format!("{} of {members} members respond, {needed} are needed", folders.len()));
    }
    young.sort_unstable();
    // The wording must not depend on anything that changes: a new text is logged at once.
    Some(format!(
        "the group would depend on the new data directories of {}, and lose quorum if the old ones replace them; start this member with \
         its old data directory; if that is lost, the member rejoins once the new ones have been in use for {} s, or you remove an old \
         store of these servers with `braid admin store remove`",
        young.join(" and "),
        lasting.as_secs()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn weighed(members: usize, folders: &[(&'static str, bool)]) -> Option<String> {
        let folders: Vec<DirTrust> = folders.iter().map(|(name, proven)| DirTrust { name, proven: *proven }).collect();
        weigh(members, &folders, Duration::from_secs(600))
    }

    #[test]
    fn a_majority_of_folders_stays() {
        assert_eq!(weighed(3, &[("n1", true), ("n2", true), ("n3", false)]), None, "the first lost folder");
        let second = weighed(3, &[("n1", true), ("n3", false), ("n2", false)]).expect("it waits");
        assert!(second.contains("new data directories of n2 and n3, and"), "{second}");
        assert_eq!(
            weighed(3, &[("n1", false), ("n2", true), ("n3", true)]),
            None,
            "the first new folder is permanent by now"
        );
        assert_eq!(weighed(5, &[("n1", true), ("n2", true), ("n3", true), ("n4", false), ("n5", false)]), None);
        assert!(weighed(5, &[("n1", true), ("n2", true), ("n3", false), ("n4", false), ("n5", false)]).is_some());
    }

    #[test]
    fn an_old_store_that_was_removed_is_not_expected_back() {
        let known = |stores: &[(bool, bool)]| all_are_known(stores.iter().copied());
        assert!(known(&[(true, false), (false, true)]));
        assert!(!known(&[(false, false), (false, true)]), "it may be back");
        assert!(!known(&[(true, false), (false, false), (false, true)]), "only an earlier store was removed, long ago");
        assert!(!known(&[(false, true)]) && !known(&[]), "no store was removed");
    }

    #[test]
    fn who_does_not_answer_is_nobody_to_depend_on() {
        let few = weighed(5, &[("n1", true), ("n5", false)]).expect("it waits");
        assert_eq!(few, "2 of 5 members respond, 3 are needed");
        assert!(weighed(5, &[("n1", true), ("n2", true), ("n5", false)]).is_some());
    }
}
