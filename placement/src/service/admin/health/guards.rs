//! Processes that accept certificates which a member refuses, because they lack one of its lists and could not inherit it.
//!
//! Stores and proxies report what they lack in their heartbeats. Members are asked, and so are stores before 0.3.0.

use std::collections::BTreeMap;

use braid_common::guards;
use braid_common::pool::Peer;
use braid_proto::certificate;
use braid_proto::id::StoreId;
use braid_proto::pb::{Guard, Guards, MemberState};
use futures::{StreamExt as _, stream};
use tokio::time::Instant;

use super::{Findings, Kind, Scene};
use crate::leader::Shared;

/// How many processes are asked at a time.
const AT_ONCE: usize = 64;

/// The guards of the processes that have answered, by the address of their cluster port.
pub type Asked = BTreeMap<String, Guards>;

/// Asks the processes whose heartbeats do not say enough, if this member leads a cluster with TLS.
pub async fn ask(shared: &Shared, members: &[MemberState]) -> Asked {
    let (Some(term), Some(_)) = (shared.header().1, certificate::first_to_end()) else { return Asked::new() };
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
    let guards = guards::ask(Peer::at(&address).link(), guards::question(false)).await.ok()??;
    Some((address, guards))
}

pub fn check(scene: &Scene<'_>, found: &mut Findings) {
    // One guard of each kind, with the name of a member that has it.
    let mut expected = BTreeMap::new();
    for member in scene.members {
        for guard in scene.guards.get(&member.peer_addr).into_iter().flat_map(|guards| &guards.lists) {
            expected.entry(guard.kind).or_insert((guard, member.name.as_str()));
        }
    }
    let (presence, stores) = (&scene.memory.presence, scene.shared.stores());
    for (guard, owner) in expected.into_values() {
        let mut check = |who: String, has: Option<&Guards>| {
            if let Some(text) = judge(&who, has, guard, owner) {
                found.error(Kind::CertificateList, text);
            }
        };
        for store in stores.iter().filter(|store| presence.speaks(StoreId(store.id), scene.now)) {
            // Without a certificate it has no TLS, which members accept only while they accept everybody.
            let Some(told) = presence.certificate(StoreId(store.id)) else { continue };
            check(scene.name(StoreId(store.id)), scene.guards.get(&store.peer_addr).or(told.guards.as_ref()));
        }
        for member in scene.members.iter().filter(|member| member.silent.is_empty()) {
            if stores.iter().all(|store| store.peer_addr != member.peer_addr) {
                check(format!("placement member {}", member.name), scene.guards.get(&member.peer_addr));
            }
        }
        for proxy in presence.proxies(scene.now).into_iter().filter(|proxy| proxy.member.peer_urls.is_empty()) {
            let has = proxy.certificate.as_ref().and_then(|told| told.guards.as_ref());
            // One before 0.3.0 cannot be asked, because it has no cluster port. So only its client port is in doubt.
            let has_tls = proxy.member.client_urls.iter().any(|url| url.starts_with("https://"));
            if has.is_some() || guard.is_for_clients() && has_tls {
                check(format!("proxy {}", proxy.member.name), has);
            }
        }
    }
}

/// What is wrong if `who` has these guards (`None`: it does not say), and the member `owner` has `guard`.
fn judge(who: &str, has: Option<&Guards>, guard: &Guard, owner: &str) -> Option<String> {
    let flag = guard.flag();
    let authorities = if guard.is_for_clients() { "--trusted-ca-file" } else { "--peer-trusted-ca-file" };
    match has {
        Some(has) if has.lacking.contains(&guard.kind) => Some(format!(
            "{who} accepts certificates that {owner} refuses by {flag}: restart it with that flag and {authorities}"
        )),
        Some(_) => None,
        None => Some(format!(
            "{who} may accept certificates that {owner} refuses by {flag}, because it does not say whether it has that \
             flag: upgrade it if it runs an older version, or else ask again"
        )),
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::GuardKind;

    use super::*;

    #[test]
    fn a_process_that_lacks_a_guard_or_does_not_say_is_named_with_the_flag() {
        let guard = Guard { kind: GuardKind::PeerRevoked.into(), ..Guard::default() };
        let lacking = |kind: GuardKind| Guards { lists: Vec::new(), lacking: vec![kind.into()] };
        let judged = |has: Option<&Guards>| judge("disk4 (s4)", has, &guard, "n1").unwrap_or_default();
        let open = judged(Some(&lacking(GuardKind::PeerRevoked)));
        assert!(open.starts_with("disk4 (s4) accepts certificates that n1 refuses by --peer-crl-file: "), "{open}");
        assert!(judged(None).starts_with("disk4 (s4) may accept certificates that n1 refuses by --peer-crl-file, "));
        assert_eq!(judged(Some(&lacking(GuardKind::PeerNames))), "");
    }
}
