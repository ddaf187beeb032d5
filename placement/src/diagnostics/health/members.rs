//! Members of placement's group that do not respond, or do not take part.

use braid_control::pb::MemberState;

use super::impact::OutageImpact;
use super::{ClusterView, FindingSeverity, HealthFindings, Kind};
use crate::membership::tolerance::cannot_restart;

/// What to do about a server that cannot be started as it was.
const GIVEN_UP: &str = "Its store was permanently removed: remove the member with `etcdctl member remove`, or start it with an empty data directory";

pub fn check(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    let impact = |member: &MemberState| {
        let stores = cluster_view.colocated(member);
        if !stores.is_empty() {
            return Some(OutageImpact::of(cluster_view, &stores));
        }
        let had_store = cluster_view.records.keys().any(|store| cluster_view.is_colocated(*store, member));
        had_store.then(|| OutageImpact { is_given_up: true, ..OutageImpact::default() })
    };
    evaluate(cluster_view.members, impact, found);
    let ClusterView { context, leader_cache, .. } = *cluster_view;
    for member in cluster_view.members.iter().filter(|member| member.silent.is_empty()) {
        let leaves =
            context.replica.read(|state| state.listed_member(member.member_id).is_some_and(|listed| listed.leaves));
        if !leaves && cannot_restart(context, leader_cache, member) {
            let text = format!("{} would exit at its next start, so it counts as lost. {GIVEN_UP}", member.name);
            found.warning(Kind::StoreRemoved, text);
        }
    }
}

/// `impact`: what depends on the stores in the process of a member, if there are any.
fn evaluate(
    members: &[MemberState],
    impact: impl Fn(&MemberState) -> Option<OutageImpact>,
    found: &mut HealthFindings,
) {
    let counted = || members.iter().filter(|member| !member.learns);
    let (all, left) = (counted().count(), counted().filter(|member| member.silent.is_empty()).count());
    for member in members {
        let name = &member.name;
        if !member.silent.is_empty() {
            let impact = impact(member);
            // The heartbeats of its store may come through another member.
            let is_heard =
                impact.as_ref().is_some_and(|impact| impact.since.is_empty() && !impact.is_given_up) && left > all / 2;
            let state =
                if is_heard { "is partitioned from the placement leader, or has just stopped" } else { "is down" };
            let (rank, cure) = match impact {
                _ if left <= all / 2 => {
                    (FindingSeverity::Outage, "Restart it; writes fail without a quorum".to_owned())
                }
                None => (FindingSeverity::Warning, format!("Restart it; the other {left} maintain quorum until then")),
                Some(impact) if impact.is_given_up => (FindingSeverity::Warning, GIVEN_UP.to_owned()),
                Some(impact) if is_heard => {
                    (impact.rank(), "Its store still sends heartbeats: check its CPU, then the network".to_owned())
                }
                Some(impact) => {
                    (impact.rank(), format!("{}. {}", impact.remedy(&format!("the other {left}")), impact.since))
                }
            };
            let MemberState { peer_addr, silent, .. } = member;
            found.add(
                Kind::MemberDown,
                rank,
                format!(
                    "{name} {state}. {cure}. If it is running, investigate: placement member {name} does not respond at {peer_addr} \
                     ({silent}); reachable members: {left} of {all}"
                ),
            );
        } else if !member.votes && !member.learns {
            found.warning(Kind::MemberBehind, format!(
                "placement member {name} responds, but has not joined the placement group yet and counts as unavailable: see its log for \
                 the reason"
            ));
        } else if member.lags {
            found.warning(
                Kind::MemberBehind,
                format!(
                    "placement member {name} lags far behind the leader's log: check whether its CPU, disk and network keep up"
                ),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One letter for each member: `+` is healthy, `-` unresponsive, `w` waits to take part, `l` lags.
    fn judged(letters: &str) -> Vec<(FindingSeverity, String)> {
        let member = |(id, letter): (usize, char)| MemberState {
            name: format!("n{}", id + 1),
            peer_addr: "host:1".to_owned(),
            silent: if letter == '-' { "no answer".to_owned() } else { String::new() },
            votes: letter != 'w',
            lags: letter == 'l',
            ..MemberState::default()
        };
        let mut found = HealthFindings::default();
        // A learner has no vote, which is not a problem.
        let learner = MemberState { learns: true, ..MemberState::default() };
        evaluate(&[learner], |_| None, &mut found);
        assert!(found.0.is_empty());
        evaluate(&letters.chars().enumerate().map(member).collect::<Vec<_>>(), |_| None, &mut found);
        let short = |text: String| text.split_whitespace().take(4).collect::<Vec<_>>().join(" ");
        found.0.into_iter().map(|(_, rank, text)| (rank, short(text))).collect()
    }

    #[test]
    fn one_missing_member_is_a_warning_and_the_majority_an_outage() {
        let of = |rank, what: &str| (rank, what.to_owned());
        assert_eq!(judged("+"), []);
        assert_eq!(judged("+++"), []);
        assert_eq!(judged("++-"), [of(FindingSeverity::Warning, "n3 is down. Restart")]);
        assert_eq!(
            judged("+--"),
            [of(FindingSeverity::Outage, "n2 is down. Restart"), of(FindingSeverity::Outage, "n3 is down. Restart")]
        );
        assert_eq!(
            judged("+++--"),
            [of(FindingSeverity::Warning, "n4 is down. Restart"), of(FindingSeverity::Warning, "n5 is down. Restart")]
        );
        assert_eq!(judged("+-"), [of(FindingSeverity::Outage, "n2 is down. Restart")]);
        assert_eq!(
            judged("+wl"),
            [
                of(FindingSeverity::Warning, "placement member n2 responds,"),
                of(FindingSeverity::Warning, "placement member n3 lags")
            ]
        );
    }

    #[test]
    fn the_first_sentences_say_what_to_do_and_what_works_meanwhile() {
        let members = ["", "", "no answer"].map(|silent| MemberState {
            name: "n3".to_owned(),
            silent: silent.to_owned(),
            votes: true,
            ..MemberState::default()
        });
        let said = |members: &[MemberState], impact: Option<OutageImpact>| {
            let mut found = HealthFindings::default();
            evaluate(members, |_| impact.clone(), &mut found);
            found.0.remove(0).2
        };
        let begins = |text: String, with: &str| assert!(text.starts_with(with), "{text}");
        let since = "It has been unresponsive for 8 s".to_owned();
        begins(
            said(&members, Some(OutageImpact { since, ..OutageImpact::default() })),
            "n3 is down. Restart it; the other 2 serve all keys until then. It has been unresponsive for 8 s. If it is",
        );
        begins(
            said(&members, Some(OutageImpact::default())),
            "n3 is partitioned from the placement leader, or has just stopped. ",
        );
        let given_up = OutageImpact { is_given_up: true, ..OutageImpact::default() };
        begins(said(&members, Some(given_up)), "n3 is down. Its store was permanently removed: remove the member");
        begins(
            said(&members, None),
            "n3 is down. Restart it; the other 2 maintain quorum until then. If it is running",
        );
        begins(said(&members[1..], None), "n3 is down. Restart it; writes fail without a quorum. ");
    }
}
