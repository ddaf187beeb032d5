//! Compares a target that has opened with the source's histories, and checks its revisions, tokens and watches.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::time::Duration;

use braid_proto::error;
use braid_proto::etcd::etcdserverpb::RangeRequest;
use bytes::Bytes;
use tokio::sync::MutexGuard;

use super::commands::{Exit, number_after};
use super::history::History;
use super::session::Session;
use super::state::{Keys, LONG_TTL, Metadata, PROBE_KEY, SHORT_TTL, differences, ttl_of};
use super::writer::change_password;
use super::{Disaster, Outcome};
use crate::computers;

/// The words before the source's revision in the output of a command: when it has succeeded, and when it begins its last step.
const RESTORED: &str = "'s revision was ";
const RESTORING: [&str; 2] = ["promoting the standby at revision ", "restoring revision "];

/// What the commands have said about the restored state.
struct Claim {
    /// The revision of the command that has succeeded, or those of all that were interrupted.
    revisions: Vec<i64>,
    /// The revision may lie within a backup, because the operator has chosen it or the command has warned of that.
    is_within_backup: bool,
    /// A command without `--revision` and `--offline` has reported its success.
    is_newest: bool,
    accepts_loss: bool,
}

impl Disaster {
    /// `highest` is the highest revision that a client had seen before. `turn` is the writer's, if the caller has it.
    pub(super) async fn check_opened(&self, highest: i64, turn: Option<MutexGuard<'_, ()>>) -> Outcome {
        let target = &self.target.client;
        let (keys, metadata) = (target.snapshot(0).await?.keys, target.metadata().await?);
        let expired = self.check_leases(&keys).await?;
        let _turn = match turn {
            Some(turn) => turn,
            None => self.writer.turn.lock().await,
        };
        self.record_history().await?;
        let claim = self.claim();
        if let Some((position, revision)) = self.check_keys(&claim, &keys, &expired) {
            tracing::info!("the target has the keys of its source");
            self.check_history(&claim, position, revision);
            let revoked = self.check_metadata(&claim, (position, revision), &keys, &metadata);
            self.check_tokens(revoked, "before the backup").await?;
        }
        if let Some(old) = metadata.users.password {
            change_password(target, old).await?;
            let histories =
                self.histories.borrow().0.iter().map(|it| revoked_until(it, usize::MAX)).collect::<Vec<_>>();
            self.check_tokens(histories.concat(), "in the new cluster too").await?;
        }
        let marker = target.put(PROBE_KEY, String::new(), 0).await?;
        self.highest.set(self.highest.get().max(marker));
        if marker <= highest {
            self.violated(
                "reused revision",
                format!("the target continues at {marker}, but clients have seen {highest}"),
            );
            return Ok(());
        }
        self.resume_watch(target, self.cache(), marker, "a restore").await
    }

    fn claim(&self) -> Claim {
        let filling = self.filling.borrow();
        let attempts = &filling.attempts;
        let restored = attempts.iter().find_map(|it| Some((it, number_after(&it.output(), RESTORED)?)));
        let named = attempts.iter().flat_map(|it| RESTORING.map(|words| number_after(&it.output(), words)));
        let has_flag = |flag| match restored {
            Some((process, _)) => process.has_flag(flag),
            None => attempts.iter().any(|process| process.has_flag(flag)),
        };
        let is_chosen = has_flag("--revision") || has_flag("--offline");
        let is_certain = restored.is_some_and(|(process, _)| !process.output().contains("warning: "));
        Claim {
            revisions: restored.map_or_else(|| named.flatten().collect(), |(_, revision)| vec![revision]),
            is_within_backup: has_flag("--revision") || is_chosen && !is_certain,
            is_newest: !is_chosen && restored.is_some_and(|(process, _)| process.exit() == Some(Exit::Success)),
            accepts_loss: attempts.iter().any(|it| it.has_flag("--accept-loss")) || !filling.follow_flags.is_empty(),
        }
    }

    /// Checks that the lease of each key exists, with its TTL and its keys, and cannot be renewed (rule L7). Returns the short leases of
    /// the source that have expired.
    async fn check_leases(&self, keys: &Keys) -> Outcome<BTreeSet<i64>> {
        let (target, mut expired) = (&self.target.client, BTreeSet::new());
        let attached: BTreeSet<i64> = keys.values().map(|kv| kv.lease).filter(|lease| *lease != 0).collect();
        for id in attached.iter().copied().chain(self.writer.short_leases()).collect::<BTreeSet<_>>() {
            if target.renew(id).await? {
                self.violated("renewed after a loss", format!("the target has renewed its source's lease {id}"));
            }
            let (ttl, listed) = target.lease(id).await?;
            // A lease that expires while it is listed may lack its keys.
            if ttl == 0 || target.lease(id).await?.0 == 0 {
                let since_opened = computers::elapsed() - self.filling.borrow().first_attempt;
                if ttl_of(id) == SHORT_TTL && since_opened >= Duration::from_secs(SHORT_TTL as u64) {
                    expired.insert(id);
                } else if attached.contains(&id) {
                    self.violated("wrong leases", format!("lease {id} has keys, but does not exist"));
                }
                continue;
            }
            let own: BTreeSet<Bytes> = keys.values().filter(|kv| kv.lease == id).map(|kv| kv.key.clone()).collect();
            // A lease that began and ended between two backups has a TTL that no backup knows.
            if listed != own || ttl != ttl_of(id) && !self.writer.has_ended(id) {
                self.violated(
                    "wrong leases",
                    format!("lease {id} has the TTL {ttl} and {listed:?} instead of {own:?}"),
                );
            }
        }
        Ok(expired)
    }

    /// Returns the position of a history and the revision at which it has these keys, except for those of `expired` leases.
    fn check_keys(&self, claim: &Claim, keys: &Keys, expired: &BTreeSet<i64>) -> Option<(usize, i64)> {
        let histories = &self.histories.borrow().0;
        let expected = |position: usize, revision: i64| {
            let mut expected = histories[position].keys_at(revision);
            expected.retain(|key, kv| keys.contains_key(key) || !expired.contains(&kv.lease));
            expected
        };
        let moments = claim.revisions.iter().flat_map(|revision| (0..histories.len()).map(|at| (at, *revision)));
        let equal: Vec<(usize, i64)> = moments.filter(|(at, revision)| expected(*at, *revision) == *keys).collect();
        if equal.is_empty() {
            let last = claim.revisions.last().copied().unwrap_or_default();
            let wrong = differences(keys, &expected(histories.len() - 1, last));
            let text = format!("the source has never had these keys at {:?}: {wrong}", claim.revisions);
            self.violated("wrong keys", text);
        }
        // The keys at the end of one history may be those at the beginning of the next.
        let is_within = |(at, revision): &(usize, i64)| histories[*at].covers(*revision);
        equal.iter().copied().find(is_within).or(equal.last().copied())
    }

    /// Checks that the target has neither given up writes that only it had, nor ignored a backup.
    fn check_history(&self, claim: &Claim, position: usize, revision: i64) {
        let filling = self.filling.borrow();
        if filling.followed.is_some_and(|followed| followed < position)
            && self.has_what_source_lost()
            && !claim.accepts_loss
        {
            let loaded = filling.loaded_of_followed;
            let text =
                format!("without a flag, the standby has given up writes until {loaded} that its source had lost");
            self.violated("crossed histories", text);
        }
        if let Some(saved) = filling.saved.filter(|saved| claim.is_newest && saved.history == position)
            && revision < saved.revision
        {
            let text = format!("revision {revision} was restored, although a backup has {}", saved.revision);
            self.violated("ignored backup", text);
        }
    }

    /// Returns the tokens that were revoked before the restored state.
    fn check_metadata(&self, claim: &Claim, moment: (usize, i64), keys: &Keys, found: &Metadata) -> Vec<String> {
        let ((position, revision), histories) = (moment, &self.histories.borrow().0);
        let history = &histories[position];
        let possible = self.possible_metadata(claim, position, revision);
        let mut versions: Vec<&Metadata> = history.metadata[possible.clone()].iter().map(|it| &it.metadata).collect();
        // The next history may have begun before any key has changed.
        let later = histories[position + 1..].iter().filter(|later| later.begins_with(keys));
        // An earlier history may have ended with these keys, and a restart may have taken it to the same revision. An operator who names only
        // that revision has not said which history is meant.
        let earlier = histories[..position].iter().filter(|it| claim.is_within_backup && it.keys_at(it.end()) == *keys);
        versions.splice(..0, earlier.flat_map(|earlier| &earlier.metadata).map(|it| &it.metadata));
        versions.extend(later.flat_map(|later| &later.metadata).map(|it| &it.metadata));
        let attached: BTreeSet<i64> =
            keys.values().map(|kv| kv.lease).filter(|id| *id != 0 && ttl_of(*id) == LONG_TTL).collect();
        let wrong = |what: &str, found: &dyn std::fmt::Debug, last: &dyn std::fmt::Debug| {
            format!(
                "at revision {revision}, the target has the {what} {found:?} instead of {last:?} or {} earlier versions",
                versions.len() - 1
            )
        };
        let last = versions[versions.len() - 1];
        if versions.iter().all(|version| version.users != found.users) {
            self.violated("wrong users", wrong("users", &found.users, &last.users));
        }
        if versions.iter().all(|version| version.quotas != found.quotas) {
            self.violated("wrong quotas", wrong("quotas", &found.quotas, &last.quotas));
        }
        if versions.iter().all(|version| &version.leases | &attached != found.leases) {
            self.violated("wrong leases", wrong("leases", &found.leases, &last.leases));
        }
        revoked_until(history, *possible.start())
    }

    /// Leases, users and quotas have no revisions. A backup reads them after its last revision, and a restore to a chosen revision takes them
    /// from a backup nearby.
    fn possible_metadata(&self, claim: &Claim, position: usize, revision: i64) -> RangeInclusive<usize> {
        let (filling, histories) = (self.filling.borrow(), &self.histories.borrow().0);
        let history = &histories[position];
        let Some(completed) = self.bucket.completed_at(revision).filter(|_| !claim.is_within_backup) else {
            return 0..=history.metadata.len() - 1;
        };
        let (first, last) = history.metadata_between(revision, completed).into_inner();
        let saved = filling.saved.filter(|saved| claim.is_newest && saved.history == position);
        let first = first.max(saved.filter(|saved| saved.revision <= revision).map_or(0, |saved| saved.metadata));
        first..=last.max(first)
    }

    async fn check_tokens(&self, tokens: Vec<String>, when: &str) -> Outcome {
        for token in tokens {
            let used = self.target.client.call("use a revoked token", async |session| {
                let session = Session { token: Some(token.clone()), ..session };
                let range = RangeRequest { key: "a/0".into(), ..RangeRequest::default() };
                let rejections = [error::INVALID_AUTH_TOKEN, error::AUTH_OLD_REVISION];
                match session.kv().range(session.request(range)).await {
                    Err(status) if rejections.iter().any(|error| status.message() == error.message) => Ok(false),
                    read => read.map(|_| true),
                }
            });
            if used.await? {
                self.violated("revoked token", format!("a token works whose password was changed {when}"));
            }
        }
        Ok(())
    }
}

/// The tokens that were revoked up to the version of the metadata at `last`.
fn revoked_until(history: &History, last: usize) -> Vec<String> {
    history.metadata.iter().take(last.saturating_add(1)).filter_map(|version| version.revoked.clone()).collect()
}
