//! Which version of users and roles each proxy uses, and how long a change waits for a proxy that uses an older version.

use std::collections::BTreeMap;
use std::time::Duration;

use braid_control::pb::FollowUsersRequest;
use braid_host::RECOVERY_JUMP;
use braid_proto::id::Term;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::Instant;

/// How long after a proxy's last request the leader waits for that proxy.
pub const WAIT: Duration = Duration::from_millis(3_100);
/// How many proxies are remembered before those are removed whose time is over.
const FOLLOWERS_KEPT: usize = 1_000;

/// The proxies that follow users and roles. Proxies stop serving if they wait for this lock, so it is not part of the leader's memory.
/// Callers that need both locks take this one last.
#[derive(Debug, Default)]
pub struct Followers {
    /// Wakes the tasks that wait for a proxy's next request.
    pub followed: watch::Sender<()>,
    current: Mutex<(Term, AuthFollowers)>,
}

impl Followers {
    /// What the leader of `term` knows. Everything from earlier terms is forgotten.
    pub fn of(&self, term: Term) -> MappedMutexGuard<'_, AuthFollowers> {
        let mut current = self.current.lock();
        if current.0 < term {
            *current = (term, AuthFollowers::new(term));
        }
        MutexGuard::map(current, |current| &mut current.1)
    }
}

#[derive(Debug)]
struct AuthFollower {
    member: u64,
    version: Option<u64>,
    until: Instant,
}

/// Which version of users and roles each proxy uses, as far as this leader knows.
#[derive(Debug, Default)]
pub struct AuthFollowers {
    /// Placement's group has continued from one member's copy at some time, so a proxy may know other changes by the same versions.
    forced: bool,
    known: BTreeMap<u64, AuthFollower>,
}

impl AuthFollowers {
    /// The leader of `term` starts to receive requests.
    pub fn new(term: Term) -> Self {
        Self { forced: has_lost_changes(term), known: BTreeMap::new() }
    }

    /// Records a request. Returns the version from which the proxy needs only the changes; `None`: it needs everything. `newest` is the
    /// newest version that exists.
    pub fn on_request(&mut self, request: &FollowUsersRequest, newest: u64, now: Instant) -> Option<u64> {
        if self.known.len() >= FOLLOWERS_KEPT {
            self.known.retain(|_, follower| follower.until > now);
        }
        let is_ours = !self.forced || self.known.contains_key(&request.life);
        let version = request.version.filter(|version| is_ours && *version <= newest);
        let follower = AuthFollower { member: request.member_id, version, until: now + WAIT };
        self.known.insert(request.life, follower);
        version
    }

    /// Until when to wait for the proxies that use an older version than `version`; `None`: there are none.
    pub fn behind(&self, version: u64, now: Instant) -> Option<Instant> {
        // A proxy that had no version has received one since, but it is not known which.
        let lags = |follower: &&AuthFollower| follower.version.is_none_or(|known| known < version);
        let known = self.known.values().filter(lags).map(|follower| follower.until);
        known.filter(|until| *until > now).max()
    }

    pub fn follows(&self, member: u64) -> bool {
        self.known.values().any(|follower| follower.member == member)
    }

    /// Whether a proxy has sent a request after `since`.
    pub fn has_requested(&self, member: u64, since: Instant) -> bool {
        self.known.values().any(|follower| follower.member == member && follower.until > since + WAIT)
    }
}

/// Whether placement's group has continued from one member's copy ([`crate::force_new_cluster`]) at some time before `term`, so that later
/// changes may be lost. No group has as many elections.
fn has_lost_changes(term: Term) -> bool {
    term.0 > RECOVERY_JUMP
}

#[cfg(test)]
mod tests {
    use braid_host::RECOVERY_JUMP;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn asks(life: u64, version: Option<u64>) -> FollowUsersRequest {
        FollowUsersRequest { member_id: life, life, version, ..Default::default() }
    }

    #[test]
    fn auth_change_waits_for_all_stale_proxies() {
        let (mut followers, now) = (AuthFollowers::new(Term(5)), Instant::now());
        assert_eq!(followers.behind(1, now), None);
        followers.on_request(&asks(1, Some(4)), 9, now);
        followers.on_request(&asks(2, Some(5)), 9, now + SECOND);
        assert_eq!(followers.behind(5, now + SECOND), Some(now + WAIT), "one proxy has an older version");
        assert_eq!(followers.behind(6, now + SECOND), Some(now + SECOND + WAIT), "two have older versions");
        followers.on_request(&asks(3, None), 9, now + SECOND);
        assert_eq!(followers.behind(5, now + SECOND), Some(now + SECOND + WAIT), "one has just started");
        followers.on_request(&asks(3, Some(5)), 9, now + SECOND);
        followers.on_request(&asks(1, Some(5)), 9, now + SECOND);
        assert_eq!(followers.behind(5, now + SECOND), None);
        assert_eq!(followers.behind(9, now + SECOND + WAIT), None, "all of them had to stop by now");
        assert!(followers.follows(3) && !followers.follows(4));
        assert!(followers.has_requested(3, now) && !followers.has_requested(3, now + SECOND));
    }

    #[test]
    fn a_proxy_that_knows_what_force_new_cluster_has_lost_is_told_everything() {
        let (mut followers, now) = (AuthFollowers::new(Term(5 + RECOVERY_JUMP)), Instant::now());
        assert_eq!(followers.on_request(&asks(1, Some(5)), 9, now), None, "there may have been another version 5");
        assert_eq!(followers.behind(5, now), Some(now + WAIT));
        assert_eq!(followers.on_request(&asks(1, Some(9)), 9, now), Some(9));
        assert_eq!(followers.on_request(&asks(1, Some(12)), 9, now), None);
        assert_eq!(
            AuthFollowers::new(Term(5)).on_request(&asks(1, Some(5)), 9, now),
            Some(5),
            "no other leader has lost any"
        );
    }
}
