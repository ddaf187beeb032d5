//! Lists of allowed names and of revoked certificates that are missing, differ, have no flag or can be bypassed; rejected handshakes, and
//! files that cannot be reloaded.
//!
//! Stores and proxies report what they lack in their heartbeats. Members are asked.

use std::collections::BTreeSet;

use braid_common::pool::PoolPeer;
use braid_control::pb::MemberState;
use braid_proto::cert_expiry;
use braid_proto::id::StoreId;
use braid_proto::pb::{Guard, Guards};
use futures::{StreamExt as _, stream};

use super::{ClusterView, FindingSeverity, HealthFindings, Kind};
use crate::context::PlacementContext;
use crate::context::findings::GuardsByAddress;
use crate::users::access_lists;

/// How many processes are asked at a time.
const AT_ONCE: usize = 64;

/// Asks the members, if this member leads a cluster with TLS.
pub async fn fetch(context: &PlacementContext, members: &[MemberState]) -> GuardsByAddress {
    if context.header().1.is_none() || cert_expiry::status().is_none() {
        return GuardsByAddress::new();
    }
    let answering = members.iter().filter(|member| member.silent.is_empty());
    let addresses: Vec<String> = answering.map(|member| member.peer_addr.clone()).collect();
    let answers = stream::iter(addresses).map(fetch_one).buffer_unordered(AT_ONCE);
    answers.collect::<Vec<_>>().await.into_iter().flatten().collect()
}

async fn fetch_one(address: String) -> Option<(String, Guards)> {
    let guards =
        access_lists::fetch(PoolPeer::at(&address).link(), access_lists::guards_request(false)).await.ok()??;
    Some((address, guards))
}

/// A process that responds.
struct GuardedProcess<'a> {
    who: String,
    /// `None`: it does not say.
    guards: Option<&'a Guards>,
    is_proxy: bool,
}

/// An access list, and the name of the member that has the list.
type MemberGuard<'a> = (&'a Guard, &'a str);

pub fn check(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    let mut lists = Vec::new();
    for member in cluster_view.members {
        let guards = cluster_view.guards.get(&member.peer_addr).into_iter().flat_map(|guards| &guards.lists);
        lists.extend(guards.map(|guard| (guard, member.name.as_str())));
    }
    // The first of each kind is the reference for the others, so flags come first.
    lists.sort_by_key(|(guard, _)| (guard.kind, guard.is_inherited));
    compare_members(&lists, found);

    let (liveness, stores) = (&cluster_view.leader_cache.liveness, cluster_view.context.stores());
    for store in stores.iter().filter(|store| liveness.is_heartbeating(StoreId(store.id), cluster_view.now)) {
        // Without a certificate it has no TLS, which members accept only while they accept everybody.
        let Some(told) = liveness.certificate(StoreId(store.id)) else { continue };
        let guards = cluster_view.guards.get(&store.peer_addr).or(told.guards.as_ref());
        evaluate(&GuardedProcess { who: cluster_view.name(StoreId(store.id)), guards, is_proxy: false }, &lists, found);
    }
    for member in cluster_view.members.iter().filter(|member| member.silent.is_empty()) {
        if stores.iter().all(|store| store.peer_addr != member.peer_addr) {
            let (who, guards) =
                (format!("placement member {}", member.name), cluster_view.guards.get(&member.peer_addr));
            evaluate(&GuardedProcess { who, guards, is_proxy: false }, &lists, found);
        }
    }
    for proxy in liveness.proxies(cluster_view.now).into_iter().filter(|proxy| proxy.member.peer_urls.is_empty()) {
        let guards = proxy.certificate.as_ref().and_then(|told| told.guards.as_ref());
        if guards.is_some() || proxy.member.client_urls.iter().any(|url| url.starts_with("https://")) {
            evaluate(
                &GuardedProcess { who: format!("proxy {}", proxy.member.name), guards, is_proxy: true },
                &lists,
                found,
            );
        }
    }
}

fn by_kind<'a>(lists: &'a [MemberGuard<'a>]) -> impl Iterator<Item = &'a [MemberGuard<'a>]> {
    lists.chunk_by(|(one, _), (other, _)| one.kind == other.kind)
}

fn compare_members(lists: &[MemberGuard<'_>], found: &mut HealthFindings) {
    for same_kind in by_kind(lists) {
        let (first, owner) = same_kind[0];
        for (guard, name) in same_kind {
            if guard.is_inherited {
                report_saved(name, guard, found);
            }
            if differ(first, guard) {
                // Flags may allow different names on purpose. Any other difference is an outdated list.
                let rank = if guard.has_names() && !guard.is_inherited {
                    FindingSeverity::Notice
                } else {
                    FindingSeverity::Warning
                };
                let text = format!(
                    "{owner} and {name} have different lists for {}, so one may accept a certificate that the other rejects: configure the \
                     same list on both",
                    guard.flag()
                );
                found.add(Kind::CertificateListsDiffer, rank, text);
            }
        }
    }
}

fn differ(one: &Guard, other: &Guard) -> bool {
    let names = |guard: &Guard| [&guard.common_names, &guard.hosts].map(|names| BTreeSet::from_iter(names.clone()));
    names(one) != names(other) || one.digest != other.digest && one.digest != 0 && other.digest != 0
}

fn report_saved(who: &str, guard: &Guard, found: &mut HealthFindings) {
    let text = format!(
        "{who} has no {}, and applies the list that is saved in the file `guards` of its data directory: restart it \
         with that flag to replace the list",
        guard.flag()
    );
    found.add(Kind::CertificateListSaved, FindingSeverity::Notice, text);
}

/// Checks one process against the `lists` of the members.
fn evaluate(
    GuardedProcess { who, guards, is_proxy }: &GuardedProcess<'_>,
    lists: &[MemberGuard<'_>],
    found: &mut HealthFindings,
) {
    for (guard, owner) in by_kind(lists).filter_map(|lists| lists.iter().find(|(guard, _)| !guard.allows_all())) {
        let flag = guard.flag();
        let authorities = if guard.is_for_clients() { "--trusted-ca-file" } else { "--peer-trusted-ca-file" };
        match guards {
            Some(guards) if guards.lacking.contains(&guard.kind) => {
                let text = format!(
                    "{who} accepts certificates that {owner} rejects by {flag}: restart it with that flag and {authorities}"
                );
                found.error(Kind::CertificateList, text);
            }
            // A proxy has no peer port, so only its client port is in doubt.
            None if !is_proxy || guard.is_for_clients() => {
                let text = format!(
                    "{who} may accept certificates that {owner} rejects by {flag}, because it has not reported whether it has that flag: \
                     check again"
                );
                found.add(Kind::CertificateList, FindingSeverity::Notice, text);
            }
            _ => {}
        }
    }
    let Some(guards) = guards else { return };
    for guard in guards.lists.iter().filter(|guard| guard.is_inherited && !is_proxy) {
        if lists.iter().all(|(listed, _)| listed.kind != guard.kind) {
            report_saved(who, guard, found);
        }
    }
    for error in &guards.reload_errors {
        let text = format!(
            "{who} cannot reload a file, and uses its previous contents: {error}. Replace it before the next restart"
        );
        found.warning(Kind::CertificateReload, text);
    }
    for flag in &guards.ineffective_flags {
        let text = format!(
            "{flag} has no effect on {who}, whose port accepts callers without a certificate: restart it with \
             https:// and a trusted CA file, or without that flag"
        );
        found.warning(Kind::CertificateListIneffective, text);
    }
    if guards.is_tls_optional {
        let text = format!(
            "{who} has --peer-tls-optional, so it accepts peers without TLS or a certificate: restart it without that \
             flag once all processes use https://"
        );
        found.warning(Kind::TlsOptional, text);
    }
    for refusal in &guards.refusals {
        let text = format!("{who} recently rejected a TLS handshake at its {refusal}");
        found.add(Kind::HandshakeRefused, FindingSeverity::Notice, text);
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::GuardKind;

    use super::*;

    fn names(names: &str) -> Guard {
        Guard { common_names: names.split(',').map(str::to_owned).collect(), ..Guard::default() }
    }

    fn saved(guard: Guard) -> Guard {
        Guard { is_inherited: true, ..guard }
    }

    fn revoked(digest: u64) -> Guard {
        Guard { kind: GuardKind::PeerRevoked.into(), digest, ..Guard::default() }
    }

    fn findings(check: impl FnOnce(&mut HealthFindings)) -> Vec<(Kind, FindingSeverity)> {
        let mut found = HealthFindings::default();
        check(&mut found);
        found.0.into_iter().map(|(kind, rank, _)| (kind, rank)).collect()
    }

    #[test]
    fn a_process_is_checked_against_the_lists_of_the_members() {
        let lacking = |kind: GuardKind| Some(Guards { lacking: vec![kind.into()], ..Guards::default() });
        let inherited = Some(Guards { lists: vec![saved(names("a"))], ..Guards::default() });
        let optional = Some(Guards { is_tls_optional: true, ..Guards::default() });
        for (guards, list, expect) in [
            (lacking(GuardKind::PeerRevoked), revoked(1), Some((Kind::CertificateList, FindingSeverity::Error))),
            (lacking(GuardKind::PeerNames), revoked(1), None),
            (lacking(GuardKind::PeerNames), names("*"), None),
            (None, revoked(1), Some((Kind::CertificateList, FindingSeverity::Notice))),
            (inherited.clone(), names("a"), None),
            (inherited, revoked(1), Some((Kind::CertificateListSaved, FindingSeverity::Notice))),
            (optional, names("a"), Some((Kind::TlsOptional, FindingSeverity::Warning))),
        ] {
            let process = GuardedProcess { who: "disk4".to_owned(), guards: guards.as_ref(), is_proxy: false };
            let found = findings(|found| evaluate(&process, &[(&list, "n1")], found));
            assert_eq!(found, expect.as_slice(), "{guards:?} and {list:?}");
        }
    }

    #[test]
    fn members_with_different_or_saved_lists_are_reported() {
        let (is_saved, differs) = ((Kind::CertificateListSaved, FindingSeverity::Notice), Kind::CertificateListsDiffer);
        for (one, other, expect) in [
            (names("a,b"), names("b,a"), vec![]),
            (names("a"), names("b"), vec![(differs, FindingSeverity::Notice)]),
            (names("a"), saved(names("a")), vec![is_saved]),
            (names("a"), saved(names("a,b")), vec![is_saved, (differs, FindingSeverity::Warning)]),
            (revoked(1), revoked(2), vec![(differs, FindingSeverity::Warning)]),
            (revoked(1), revoked(0), vec![]),
        ] {
            let found = findings(|found| compare_members(&[(&one, "n1"), (&other, "n2")], found));
            assert_eq!(found, expect, "{one:?} and {other:?}");
        }
    }
}
