//! Keeps users and roles in sync with placement by long polling: one request is always pending, and placement answers when something
//! changes.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use braid_auth::{AuthRowError, AuthRowKey, AuthStore};
use braid_placement_client::PlacementClient;
use braid_proto::id::ClusterId;
use braid_proto::pb::{FollowUsersRequest, FollowUsersResponse, UserRow};
use braid_store_client::deadline::Timeouts;
use braid_store_client::read_revision;
use braid_world::backoff::Backoff;
use braid_world::clocks::DualClockTime;
use braid_world::world;
use futures::future::join_all;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::Status;

use super::{Auth, AuthCache, OFF, ON, UNHEARD};

/// Time limit for a response. Placement delays it for up to a second.
const POLL_TIMEOUT: Duration = Duration::from_millis(2_000);
/// How long to wait for writes that earlier rights have allowed. Together with the next request, this is shorter than the time for which
/// this proxy may make decisions.
const WRITES_END: Duration = Duration::from_millis(700);
/// Pauses after requests without a response. They stay short, because this proxy soon may not decide without one.
const BACKOFF: Backoff = Backoff::from_millis(100, 400);

impl Auth {
    /// Follows placement for ever.
    pub async fn follow(self: Arc<Self>, placement: Arc<PlacementClient>, cluster_id: ClusterId, member_id: u64) {
        let who =
            FollowUsersRequest { cluster_id: cluster_id.0, member_id, life: world::random_u64(), ..Default::default() };
        // The version reported to placement: no write that older rights have allowed is running any more. The known version may be newer.
        let (mut version, mut generation) = (None, placement.generations().newest());
        let mut backoff = BACKOFF;
        loop {
            tokio::select! {
                biased;
                newer = placement.generations().after(generation) => generation = newer,
                () = self.poll(&placement, who, &mut version, &mut backoff) => continue,
            }
            self.forget();
            version = None;
        }
    }

    /// Stops using the known rights. After a recovery they may be those of a placement that has gone on by itself (rule G3).
    pub(super) fn forget(&self) {
        // Without the lock, a concurrent `on_response` could put them back in force.
        let _state = self.state.write();
        self.gate.store(UNHEARD, Ordering::Release);
    }

    /// Asks once. `version` is the one to report.
    async fn poll(
        &self,
        placement: &PlacementClient,
        who: FollowUsersRequest,
        version: &mut Option<u64>,
        backoff: &mut Backoff,
    ) {
        let asked = DualClockTime::now();
        let request = FollowUsersRequest { version: *version, ..who };
        match placement.follow_users(request, Instant::now() + POLL_TIMEOUT).await {
            Ok(response) => {
                *backoff = BACKOFF;
                self.on_response(request.version, response, asked);
                *version = self.wait_for_older_writes().await;
            }
            Err(error) => {
                tracing::debug!(%error, "cannot get users and roles from placement");
                tokio::time::sleep(backoff.advance()).await;
            }
        }
    }

    /// Waits for writes that were allowed by rights older than the current ones. Returns the version of the current ones; later ones
    /// require another wait.
    pub(super) async fn wait_for_older_writes(&self) -> Option<u64> {
        let (version, older) = {
            // The lock ensures that the version and the writes before it match.
            let _state = self.state.read();
            (self.known(), std::mem::take(&mut *self.older.lock()))
        };
        let end = join_all(older.iter().map(watch::Sender::closed));
        if timeout(WRITES_END, end).await.is_err() {
            tracing::debug!("writes authorized under the previous permissions are still in flight");
        }
        version
    }

    /// Waits until this proxy knows everything that placement knew when this was called.
    ///
    /// # Errors
    /// Placement does not answer in time.
    pub async fn catch_up(&self, placement: &PlacementClient, timeouts: Timeouts) -> Result<(), Status> {
        let request = FollowUsersRequest { version: self.known(), at_once: true, ..Default::default() };
        let response = placement.follow_users(request, timeouts.deadline).await.map_err(|error| {
            tracing::debug!(%error, "cannot get users and roles from placement");
            Status::from(read_revision::no_leader(timeouts))
        })?;
        let (mut heard, version) = (self.heard.subscribe(), response.version);
        self.on_response(request.version, response, DualClockTime::now());
        while self.known().is_none_or(|known| known < version) {
            if timeout_at(timeouts.deadline, heard.changed()).await.is_err() {
                return Err(read_revision::no_leader(timeouts).into());
            }
        }
        Ok(())
    }

    /// The known version; `None` if there is none.
    fn known(&self) -> Option<u64> {
        (self.gate.load(Ordering::Acquire) != UNHEARD).then(|| self.version())
    }

    /// Processes the response to a request that was sent at `asked` with `version`.
    pub(super) fn on_response(&self, version: Option<u64>, response: FollowUsersResponse, asked: DualClockTime) {
        let mut state = self.state.write();
        if version.is_some() && self.known().is_none() {
            // The request was sent before the rights were forgotten.
            return;
        }
        state.rate.sample(asked);
        let is_next = response.whole || (self.known() == version && version.is_some());
        // Rights that were forgotten are replaced whatever their version.
        let replaces = if self.known().is_none() { Some(state.store.version()) } else { version };
        if is_next && let Err(why) = state.take(replaces, response.whole, &response.rows) {
            // The last known state is kept, but soon no longer used for decisions.
            tracing::error!(%why, "cannot read users and roles; is this server older than the placement members?");
            return;
        }
        if state.store.version() >= response.version && response.decide_ms > 0 {
            state.until = Some(asked.plus(Duration::from_millis(response.decide_ms.into()), &state.rate));
        }
        let (version, gate) = (state.store.version(), if state.store.is_enabled() { ON } else { OFF });
        let is_news = self.version.swap(version, Ordering::AcqRel) != version;
        if is_news {
            self.older.lock().push(std::mem::take(&mut state.writing));
        }
        let is_news = self.gate.swap(gate, Ordering::AcqRel) != gate || is_news;
        drop(state);
        self.heard.send_replace(());
        if is_news {
            self.changed.send_replace(());
        }
    }
}

impl AuthCache {
    /// Takes what placement has answered to a request with the version `asked`.
    fn take(&mut self, asked: Option<u64>, whole: bool, rows: &[UserRow]) -> Result<(), AuthRowError> {
        if !whole {
            return rows.iter().try_for_each(|row| take(&mut self.store, row));
        }
        let mut auth_store = AuthStore::default();
        rows.iter().try_for_each(|row| take(&mut auth_store, row))?;
        // The response may be older than what is known by now. But placement's leader only knows less than the request said if it has
        // continued from an older copy, by `--force-new-cluster`. Then what it knows applies.
        let known = self.store.version();
        if auth_store.version() >= known || asked == Some(known) {
            self.store = auth_store;
        }
        Ok(())
    }
}

fn take(auth_store: &mut AuthStore, row: &UserRow) -> Result<(), AuthRowError> {
    let name = AuthRowKey::from_key(&row.name).ok_or(AuthRowError)?;
    auth_store.apply_row(&name, row.value.as_deref())
}
