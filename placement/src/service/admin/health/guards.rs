//! Lists of allowed names and of revoked certificates that are missing, differ, have no flag or can be bypassed; refused handshakes, and
//! files that cannot be reloaded.
//!
//! Stores and proxies report what they lack in their heartbeats. Members are asked, and so are stores before 0.3.0.

use std::collections::{BTreeMap, BTreeSet};

use braid_common::access_lists;
use braid_common::pool::PoolPeer;
use braid_proto::cert_expiry;
use braid_proto::id::StoreId;
use braid_proto::pb::{Guard, Guards, MemberState};
use futures::{StreamExt as _, stream};
use tokio::time::Instant;

use super::{Findings, Kind, Rank, Scene};
use crate::leader::Shared;

/// How many processes are asked at a time.
const AT_ONCE: usize = 64;

/// The guards of the processes that have answered, by the address of their cluster port.
pub type Asked = BTreeMap<String, Guards>;

/// Asks the processes whose heartbeats do not say enough, if this member leads a cluster with TLS.
pub async fn ask(shared: &Shared, members: &[MemberState]) -> Asked {
    let (Some(term), Some(_)) = (shared.header().1, cert_expiry::first_to_expire()) else { return Asked::new() };
    let mut older = Vec::new();
    {
        let (stores, now) = (shared.stores(), Instant::now());
        let memory = shared.memory(term);
        for store in stores.into_iter().filter(|store| memory.presence.speaks(StoreId(store.id), now)) {
            if memory.presence.certificate(StoreId(store.id)).is_some_and(|told| told.guards.is_none()) {
                older.push(store.peer_addr);
            }
        }
    }
    let answering = members.iter().filter(|member| member.silent.is_empty());
    let mut asked = ask_at(answering.map(|member| member.peer_addr.clone()).collect()).await;
    if asked.values().any(|guards| !guards.lists.is_empty()) {
        older.retain(|address| !asked.contains_key(address));
        asked.extend(ask_at(older).await);
    }
    asked
}

async fn ask_at(addresses: Vec<String>) -> Asked {
    let answers = stream::iter(addresses).map(ask_one).buffer_unordered(AT_ONCE);
    answers.collect::<Vec<_>>().await.into_iter().flatten().collect()
}

async fn ask_one(address: String) -> Option<(String, Guards)> {
    let guards =
        access_lists::fetch(PoolPeer::at(&address).link(), access_lists::guards_request(false)).await.ok()??;
    Some((address, guards))
}

/// A process that responds.
struct Process<'a> {
    who: String,
    /// `None`: it does not say.
    guards: Option<&'a Guards>,
    is_proxy: bool,
}

/// A guard, and the name of the member that has it.
type MemberGuard<'a> = (&'a Guard, &'a str);

pub fn check(scene: &Scene<'_>, found: &mut Findings) {
    let mut lists = Vec::new();
    for member in scene.members {
        let guards = scene.guards.get(&member.peer_addr).into_iter().flat_map(|guards| &guards.lists);
        lists.extend(guards.map(|guard| (guard, member.name.as_str())));
    }
    // The first of each kind is the reference for the others, so flags come first.
    lists.sort_by_key(|(guard, _)| (guard.kind, guard.is_inherited));
    compare_members(&lists, found);

    let (presence, stores) = (&scene.memory.presence, scene.shared.stores());
    for store in stores.iter().filter(|store| presence.speaks(StoreId(store.id), scene.now)) {
        // Without a certificate it has no TLS, which members accept only while they accept everybody.
        let Some(told) = presence.certificate(StoreId(store.id)) else { continue };
        let guards = scene.guards.get(&store.peer_addr).or(told.guards.as_ref());
        judge(&Process { who: scene.name(StoreId(store.id)), guards, is_proxy: false }, &lists, found);
    }
    for member in scene.members.iter().filter(|member| member.silent.is_empty()) {
        if stores.iter().all(|store| store.peer_addr != member.peer_addr) {
            let (who, guards) = (format!("placement member {}", member.name), scene.guards.get(&member.peer_addr));
            judge(&Process { who, guards, is_proxy: false }, &lists, found);
        }
    }
    for proxy in presence.proxies(scene.now).into_iter().filter(|proxy| proxy.member.peer_urls.is_empty()) {
        let guards = proxy.certificate.as_ref().and_then(|told| told.guards.as_ref());
        if guards.is_some() || proxy.member.client_urls.iter().any(|url| url.starts_with("https://")) {
            judge(&Process { who: format!("proxy {}", proxy.member.name), guards, is_proxy: true }, &lists, found);
        }
    }
}

fn by_kind<'a>(lists: &'a [MemberGuard<'a>]) -> impl Iterator<Item = &'a [MemberGuard<'a>]> {
    lists.chunk_by(|(one, _), (other, _)| one.kind == other.kind)
}

fn compare_members(lists: &[MemberGuard<'_>], found: &mut Findings) {
    for same_kind in by_kind(lists) {
        let (first, owner) = same_kind[0];
        for (guard, name) in same_kind {
            if guard.is_inherited {
                report_saved(name, guard, found);
            }
            if differ(first, guard) {
                // Flags may allow different names on purpose. Any other difference is an outdated list.
                let rank = if guard.has_names() && !guard.is_inherited { Rank::Notice } else { Rank::Warning };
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

fn report_saved(who: &str, guard: &Guard, found: &mut Findings) {
    let text = format!(
        "{who} has no {}, and applies the list that is saved in the file `guards` of its data directory: restart it \
         with that flag to replace the list",
        guard.flag()
    );
    found.add(Kind::CertificateListSaved, Rank::Notice, text);
}

/// Checks one process against the `lists` of the members.
fn judge(Process { who, guards, is_proxy }: &Process<'_>, lists: &[MemberGuard<'_>], found: &mut Findings) {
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
                    "{who} may accept certificates that {owner} rejects by {flag}, because it does not report whether it has that flag: \
                     upgrade it if it runs an older version, or else check again"
                );
                found.add(Kind::CertificateList, Rank::Notice, text);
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
        found.add(Kind::HandshakeRefused, Rank::Notice, text);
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

    fn findings(check: impl FnOnce(&mut Findings)) -> Vec<(Kind, Rank)> {
        let mut found = Findings::default();
        check(&mut found);
        found.0.into_iter().map(|(kind, rank, _)| (kind, rank)).collect()
    }

    #[test]
    fn a_process_is_checked_against_the_lists_of_the_members() {
        let lacking = |kind: GuardKind| Some(Guards { lacking: vec![kind.into()], ..Guards::default() });
        let inherited = Some(Guards { lists: vec![saved(names("a"))], ..Guards::default() });
        let optional = Some(Guards { is_tls_optional: true, ..Guards::default() });
        for (guards, list, expect) in [
            (lacking(GuardKind::PeerRevoked), revoked(1), Some((Kind::CertificateList, Rank::Error))),
            (lacking(GuardKind::PeerNames), revoked(1), None),
            (lacking(GuardKind::PeerNames), names("*"), None),
            (None, revoked(1), Some((Kind::CertificateList, Rank::Notice))),
            (inherited.clone(), names("a"), None),
            (inherited, revoked(1), Some((Kind::CertificateListSaved, Rank::Notice))),
            (optional, names("a"), Some((Kind::TlsOptional, Rank::Warning))),
        ] {
            let process = Process { who: "disk4".to_owned(), guards: guards.as_ref(), is_proxy: false };
            let found = findings(|found| judge(&process, &[(&list, "n1")], found));
            assert_eq!(found, expect.as_slice(), "{guards:?} and {list:?}");
        }
    }

    #[test]
    fn members_with_different_or_saved_lists_are_reported() {
        let (is_saved, differs) = ((Kind::CertificateListSaved, Rank::Notice), Kind::CertificateListsDiffer);
        for (one, other, expect) in [
            (names("a,b"), names("b,a"), vec![]),
            (names("a"), names("b"), vec![(differs, Rank::Notice)]),
            (names("a"), saved(names("a")), vec![is_saved]),
            (names("a"), saved(names("a,b")), vec![is_saved, (differs, Rank::Warning)]),
            (revoked(1), revoked(2), vec![(differs, Rank::Warning)]),
            (revoked(1), revoked(0), vec![]),
        ] {
            let found = findings(|found| compare_members(&[(&one, "n1"), (&other, "n2")], found));
            assert_eq!(found, expect, "{one:?} and {other:?}");
        }
    }
}
