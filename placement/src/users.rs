//! Users and roles at placement's leader, which commits changes in the group.
//!
//! ```text
//!   proxy ── FollowUsers(my version) ──► recorded: uses that version
//!         ◄── what has changed, or nothing after a second ──
//!   change ──► group ──► sequencer ──► proxies' requests are answered ──► all have asked again, or are unresponsive ──► answer
//! ```
//!
//! From the moment at which the sequencer has the new version, no write or linearizable read passes on an older one (rule A1). The wait for
//! the proxies only lets serializable reads and open watches follow the change, too, on every proxy that responds.

use std::time::Duration;

use braid_auth::{AuthStore, PAGE_BYTES};
use braid_common::task_monitor::TaskMonitor;
use braid_control::pb::placement_command::Op;
use braid_control::pb::user_change::Change;
use braid_control::pb::{FollowUsersRequest, FollowUsersResponse, ReadUsersRequest, UserChange};
use braid_proto::election_timing::plus_round_trips;
use braid_proto::error::EtcdStatus;
use braid_proto::id::Term;
use braid_world::{sabotage, world};
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, timeout_at};

use crate::context::{NO_MAJORITY, PlacementContext};
use crate::state::state_machine::ProposeError;
use crate::state::{PlacementApplyResult, PlacementState};
use crate::stores::liveness::PROXY_DOWN;
use crate::users::auth_versions::{Followers, WAIT};
use crate::users::token_key::random_key;

pub mod access_lists;
pub mod auth_versions;
pub mod credentials;
pub mod peer_credential;
pub mod service;
pub mod source_users;
pub mod token_key;

/// How long a proxy's request waits for a change. The proxy then sends the next one at once.
const HOLD: Duration = Duration::from_secs(1);
/// How long a change waits for placement's group.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// After this time, tokens are signed with a new key. The previous key stays valid for the same time again.
const KEY_LIFE: Duration = Duration::from_secs(7 * 24 * 3_600);
/// How often the age of the key is checked.
const KEY_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Why a change of users and roles has failed.
#[derive(Debug, PartialEq, Eq)]
pub enum AuthChangeError {
    /// etcd rejects such a change, too.
    Judged(EtcdStatus),
    /// An administrator has to do something first.
    NotYet(String),
    /// The change has certainly not been made. Try again later.
    NotDone(String),
    /// The change may have been made.
    Unknown(String),
}

/// Changes users or roles. When this returns, the change applies everywhere. The same holds for a refusal: to a client whose first attempt
/// was not answered, "not granted" means that the right is gone.
pub async fn change(
    context: &PlacementContext,
    followers: &Followers,
    term: Term,
    change: Change,
) -> Result<(), AuthChangeError> {
    let was_enabled = context.replica.read(|state| state.users().is_enabled());
    let enables = matches!(change, Change::Enable(_));
    let mut turn = None;
    if enables && !was_enabled {
        proxies_know(context, followers, term).await?;
        turn = Some(prepare_credential(context, term).await?);
    }
    let committed = commit(context, term, change).await;
    drop(turn);
    let version = match &committed {
        Ok(version) => *version,
        Err(AuthChangeError::Judged(_)) => context.replica.read(|state| state.users().version()),
        Err(_) => return committed.map(drop),
    };
    // While authentication is off, no proxy uses it.
    let is_used = was_enabled || context.replica.read(|state| state.users().is_enabled());
    sabotage!(A1, let is_used = false);
    if is_used {
        await_propagation(followers, term, version).await;
    }
    committed.map(drop)
}

/// Draws a new token key, and with it the credential of peer ports, because anyone could read the earlier ones. While the returned turn is
/// held, no other request replaces what the proxies have received.
async fn prepare_credential(context: &PlacementContext, term: Term) -> Result<OwnedMutexGuard<()>, AuthChangeError> {
    let turn = context.lock_changes().await.map_err(AuthChangeError::NotDone)?;
    if !context.replica.read(|state| state.users().is_enabled()) {
        commit(context, term, Change::TokenKey(random_key())).await?;
        peer_credential::await_proxies(context, term).await.map_err(AuthChangeError::NotYet)?;
    }
    Ok(turn)
}

/// Returns the version that contains the change.
async fn commit(context: &PlacementContext, term: Term, change: Change) -> Result<u64, AuthChangeError> {
    let op = Op::ChangeUsers(UserChange { change: Some(change) });
    let decided = tokio::time::timeout(COMMIT_TIMEOUT, context.replica.propose(term, op)).await;
    context.sequencer.take_marks();
    context.users_changed.send_replace(());
    match decided {
        Ok(Ok(PlacementApplyResult::Users(result))) => result.map_err(AuthChangeError::Judged),
        Ok(Ok(other)) => Err(AuthChangeError::Unknown(format!("a change of users returned {other:?}"))),
        Ok(Err(why @ ProposeError::Unknown)) => Err(AuthChangeError::Unknown(why.to_string())),
        Ok(Err(why)) => Err(AuthChangeError::NotDone(why.to_string())),
        Err(_) => Err(AuthChangeError::Unknown(NO_MAJORITY.to_owned())),
    }
}

/// Waits until no responsive proxy uses a version older than `version`.
async fn await_propagation(followers: &Followers, term: Term, version: u64) {
    let mut followed = followers.followed.subscribe();
    // The lock is released before each wait.
    let behind = || followers.of(term).behind(version, Instant::now());
    while let Some(until) = behind() {
        _ = timeout_at(until, followed.changed()).await;
    }
}

/// A proxy that does not reach placement would miss the credential of peer ports, and be locked out.
async fn proxies_know(context: &PlacementContext, followers: &Followers, term: Term) -> Result<(), AuthChangeError> {
    let mut followed = followers.followed.subscribe();
    let until = Instant::now() + plus_round_trips(WAIT);
    while let Some(why) = non_following_proxy_advice(context, followers, term) {
        if timeout_at(until, followed.changed()).await.is_err() {
            return Err(AuthChangeError::NotYet(why));
        }
    }
    Ok(())
}

/// What to do about a proxy that was active recently, but does not follow users and roles.
fn non_following_proxy_advice(context: &PlacementContext, followers: &Followers, term: Term) -> Option<String> {
    let (leader_cache, now) = (context.leader_cache(term), Instant::now());
    // Every proxy that is up sends its next request within this time. If it takes longer, the caller waits for it.
    let lately = now - plus_round_trips(HOLD);
    let cut_off = |name: &str| {
        format!(
            "{name} cannot reach placement, and would miss the change: restore its connection or stop it, and try \
             again {} seconds later",
            PROXY_DOWN.as_secs()
        )
    };
    let heard = leader_cache.liveness.proxies(now).into_iter().find_map(|proxy| {
        let (id, name) = (proxy.member.member_id, &proxy.member.name);
        let followers = followers.of(term);
        match (followers.follows(id), followers.has_requested(id, lately)) {
            (false, _) => Some(format!(
                "{name} serves clients but does not enforce authentication yet: wait for it, or stop it, and try again"
            )),
            (true, false) => Some(cut_off(name)),
            (true, true) => None,
        }
    });
    // The previous leader may have been cut off together with its proxy, which was active until then.
    let unheard = |state: &PlacementState| {
        let proxy = state.proxies().find(|proxy| leader_cache.liveness.may_be_up_unheard(proxy.member_id, now));
        proxy.map(|proxy| cut_off(&proxy.name))
    };
    heard.or_else(|| context.replica.read(unheard))
}

/// Records which version a proxy uses, and answers when there is a newer one.
pub async fn follow(
    context: &PlacementContext,
    followers: &Followers,
    term: Term,
    request: &FollowUsersRequest,
) -> FollowUsersResponse {
    if request.at_once {
        let (version, updates) =
            context.replica.read(|state| (state.users().version(), updates_since(state.users(), request.version)));
        return FollowUsersResponse { version, ..updates.unwrap_or_default() };
    }
    let deadline = Instant::now() + HOLD;
    let mut changed = context.users_changed.subscribe();
    // Recorded before the state is read: a change that is not in this answer waits for this proxy.
    let newest = context.replica.read(|state| state.users().version());
    let version = followers.of(term).on_request(request, newest, Instant::now());
    followers.followed.send_replace(());
    loop {
        let updates = context.replica.read(|state| updates_since(state.users(), version));
        if let Some(updates) = updates {
            return updates;
        }
        if timeout_at(deadline, changed.changed()).await.is_err() {
            return FollowUsersResponse { version: version.unwrap_or_default(), ..Default::default() };
        }
    }
}

/// What a proxy with `version` lacks; `None`: nothing.
fn updates_since(book: &AuthStore, version: Option<u64>) -> Option<FollowUsersResponse> {
    if version == Some(book.version()) {
        return None;
    }
    let whole = version.and_then(|version| book.changed_since(version)).is_none();
    let request = ReadUsersRequest { since: version.filter(|_| !whole), ..ReadUsersRequest::default() };
    let page = book.page(&request, PAGE_BYTES);
    let needs_pages = page.next.is_some();
    let rows = if needs_pages { Vec::new() } else { page.rows };
    Some(FollowUsersResponse { version: book.version(), rows, whole, needs_pages, ..Default::default() })
}

/// Creates a new key for tokens when the last one is old.
pub async fn renew_keys(context: &PlacementContext, term: Term) {
    let monitor = TaskMonitor::new("rotate the token signing key");
    loop {
        tokio::time::sleep(KEY_CHECK_INTERVAL).await;
        let is_due = context.replica.read(|state| {
            let since = state.users().token_keys().last().map_or(0, |key| key.since_ms);
            state.users().is_enabled() && world::unix_ms().saturating_sub(since) > KEY_LIFE.as_millis() as u64
        });
        if is_due && let Err(why) = commit(context, term, Change::TokenKey(random_key())).await {
            monitor.fail(&format!("{why:?}"));
        } else {
            monitor.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use braid_control::pb::TokenKey;

    use super::*;

    #[test]
    fn more_than_a_page_is_not_sent_in_one_response() {
        let mut book = AuthStore::default();
        book.apply(Change::TokenKey(TokenKey { secret: vec![7; PAGE_BYTES].into(), ..random_key() })).expect("done");
        for version in [None, Some(0)] {
            let update = updates_since(&book, version).expect("one change");
            assert_eq!((update.needs_pages, update.rows.len(), update.whole), (true, 0, version.is_none()));
        }
    }

    #[test]
    fn who_follows_is_told_what_it_lacks() {
        let mut book = AuthStore::default();
        assert!(updates_since(&book, None).is_some_and(|updates| updates.whole), "an empty state has to be sent, too");
        assert_eq!(updates_since(&book, Some(0)), None);
        book.apply(Change::TokenKey(random_key())).expect("done");
        let update = updates_since(&book, Some(0)).expect("one change");
        assert_eq!((update.version, update.rows.len(), update.whole), (1, 1, false));
        assert!(
            updates_since(&book, Some(7)).is_some_and(|updates| updates.whole),
            "it has a version that does not exist"
        );
    }
}
