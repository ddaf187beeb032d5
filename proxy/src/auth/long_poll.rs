//! Keeps users and roles in sync with placement by long polling: one request is always pending, and placement answers when something
//! changes.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use braid_auth::{AuthRowError, AuthRowKey, AuthStore, PageReader};
use braid_control::pb::{FollowUsersRequest, FollowUsersResponse, UserRow};
use braid_placement_client::{ClientError, PlacementClient};
use braid_proto::election_timing::{plus_elections, plus_round_trips};
use braid_proto::id::ClusterId;
use braid_store_client::deadline::Timeouts;
use braid_store_client::read_revision;
use braid_store_client::trace::{self, RequestPhase};
use braid_world::backoff::Backoff;
use braid_world::{sabotage, world};
use tokio::time::{Instant, timeout, timeout_at};
use tonic::Status;

use super::{Auth, OFF, ON, RightsAge, UNHEARD};
use crate::control_calls::ControlCalls as _;

/// Time limit for a response. Placement delays it for up to a second.
const POLL_TIMEOUT: Duration = Duration::from_millis(2_000);
/// Time limit for one page of users and roles, including the search for a new leader. All pages together have none.
const PAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// See [`Auth::try_catch_up`].
const LEADER_WAIT: Duration = Duration::from_secs(1);
/// Pauses after requests without a response. They stay short, because a change waits for this proxy.
const BACKOFF: Backoff = Backoff::from_millis(100, 400);

impl Auth {
    /// Follows placement for ever.
    pub async fn follow(self: Arc<Self>, placement: Arc<PlacementClient>, cluster_id: ClusterId, member_id: u64) {
        let who =
            FollowUsersRequest { cluster_id: cluster_id.0, member_id, life: world::random_u64(), ..Default::default() };
        self.tokens.set_cluster(cluster_id, placement.generations().clone());
        self.placement.get_or_init(|| Arc::clone(&placement));
        let mut generation = placement.generations().newest();
        let mut backoff = BACKOFF;
        loop {
            tokio::select! {
                biased;
                newer = placement.generations().after(generation) => generation = newer,
                () = self.poll(&placement, who, &mut backoff) => continue,
            }
            self.forget();
        }
    }

    /// Stops using the known rights. After a recovery they may be those of a placement that has gone on by itself (rule G3).
    pub(super) fn forget(&self) {
        // Without the lock, a concurrent `on_response` could put them back in force.
        let _state = self.state.write();
        self.gate.store(UNHEARD, Ordering::Release);
        self.load_failure.record("waiting for placement after its recovery");
    }

    /// Asks once.
    async fn poll(&self, placement: &PlacementClient, who: FollowUsersRequest, backoff: &mut Backoff) {
        let request = FollowUsersRequest { version: self.known(), ..who };
        let mut requesting = pin!(request_users(placement, request, Instant::now() + plus_round_trips(POLL_TIMEOUT)));
        let response = loop {
            match timeout(PAGE_TIMEOUT, &mut requesting).await {
                Ok(response) => break response,
                Err(_) if self.known().is_none() => self.load_failure.record("still reading them from placement"),
                Err(_) => {}
            }
        };
        match response {
            Ok(response) => {
                self.on_response(request.version, response);
                if self.load_failure.get().is_none() {
                    *backoff = BACKOFF;
                    return;
                }
            }
            Err(error) if self.known().is_none() => self.load_failure.record(error),
            Err(error) => tracing::debug!(%error, "cannot get users and roles from placement"),
        }
        tokio::time::sleep(backoff.advance()).await;
    }

    /// Waits until this proxy knows every change that placement had answered when this was called. Concurrent callers share requests.
    ///
    /// # Errors
    /// Placement does not answer in time.
    pub async fn catch_up(&self, timeouts: Timeouts) -> Result<(), Status> {
        let (earlier, timeouts) = (self.catch_ups_begun.load(Ordering::SeqCst), timeouts.for_next_step());
        self.wait_until_known(RightsAge::Known, timeouts).await?;
        let (_wait, deadline) = (trace::wait(RequestPhase::Network), timeouts.leader_deadline());
        let no_leader = || Status::from(read_revision::no_leader(timeouts));
        let mut caught_up = timeout_at(deadline, self.caught_up.lock()).await.map_err(|_| no_leader())?;
        // Only a request that has begun after this call will do (rule Q1).
        if *caught_up <= earlier {
            let number = self.catch_ups_begun.fetch_add(1, Ordering::SeqCst) + 1;
            self.fetch(deadline).await.ok_or_else(no_leader)?;
            *caught_up = number;
        }
        Ok(())
    }

    /// The same for queries of the cluster's state, which must also work without a leader. Returns whether a leader has answered soon.
    pub async fn try_catch_up(&self, timeouts: Timeouts) -> bool {
        let deadline = timeouts.deadline.min(Instant::now() + plus_elections(LEADER_WAIT));
        self.catch_up(Timeouts { deadline, ..timeouts }).await.is_ok()
    }

    /// Asks placement's leader, which confirms its leadership before it answers. `None`: the `deadline` has passed.
    async fn fetch(&self, deadline: Instant) -> Option<()> {
        let placement = self.placement.get()?;
        let mut backoff = BACKOFF;
        loop {
            let request = FollowUsersRequest { version: self.known(), at_once: true, ..Default::default() };
            let response = timeout_at(deadline, request_users(placement, request, deadline)).await.ok()?;
            let response = response
                .inspect_err(|error| tracing::debug!(%error, "cannot get users and roles from placement"))
                .ok()?;
            let (mut heard, version) = (self.heard.subscribe(), response.version);
            self.on_response(request.version, response);
            if self.known().is_some_and(|known| known >= version) {
                return Some(());
            }
            // The response to another request has changed the book meanwhile, so this one did not fit.
            heard.mark_unchanged();
            _ = timeout_at(deadline.min(Instant::now() + backoff.advance()), heard.changed()).await;
            if Instant::now() >= deadline {
                return None;
            }
        }
    }

    /// Waits until this proxy knows `version`, which a store has heard of, or knows that a recovery has lost it (rule A2).
    pub async fn wait_for_version(&self, version: u64) {
        sabotage!(A2, return);
        let mut backoff = BACKOFF;
        while self.version() < version
            && Box::pin(self.catch_up(Timeouts::within(plus_round_trips(POLL_TIMEOUT)))).await.is_err()
        {
            tokio::time::sleep(backoff.advance()).await;
        }
    }

    /// The known version; `None` if there is none.
    fn known(&self) -> Option<u64> {
        (self.gate.load(Ordering::Acquire) != UNHEARD).then(|| self.version())
    }

    /// Processes the response to a request that was sent with `version`.
    pub(super) fn on_response(&self, version: Option<u64>, response: FollowUsersResponse) {
        let mut state = self.state.write();
        if version.is_some() && self.known().is_none() {
            // The request was sent before the rights were forgotten.
            return;
        }
        let is_next = response.whole || (self.known() == version && version.is_some());
        // Rights that were forgotten are replaced whatever their version.
        let replaces = if self.known().is_none() { Some(state.version()) } else { version };
        if is_next && let Err(why) = take_rows(&mut state, replaces, response.whole, &response.rows) {
            // The last known state is kept, and the sequencer refuses what it authorises.
            self.load_failure.record(format_args!("{why}; is this server older than the placement members?"));
            return;
        }
        if is_next {
            self.load_failure.clear();
        }
        let (version, gate) = (state.version(), if state.is_enabled() { ON } else { OFF });
        let is_switched = self.gate.swap(gate, Ordering::AcqRel) != gate;
        let is_news = self.version.swap(version, Ordering::AcqRel) != version || is_switched;
        drop(state);
        self.heard.send_replace(());
        if is_news {
            self.changed.send_replace(());
        }
    }
}

/// Sends `request`, and reads the pages if the rows are too many for its response. `deadline` limits only that response.
pub(crate) async fn request_users(
    placement: &PlacementClient,
    request: FollowUsersRequest,
    deadline: Instant,
) -> Result<FollowUsersResponse, ClientError> {
    // `Gate::Since0_8`: without `reads_pages`, a leader of 0.7.0 sends any number of rows in one response.
    let response = placement.follow_users(FollowUsersRequest { reads_pages: true, ..request }, deadline).await?;
    if !response.needs_pages {
        return Ok(response);
    }
    let mut reader = PageReader::new(request.cluster_id, request.version.filter(|_| !response.whole));
    loop {
        let page = placement.read_users(reader.request(), Instant::now() + plus_elections(PAGE_TIMEOUT)).await?;
        if let Some(all) = reader.on_page(page) {
            return Ok(all);
        }
    }
}

/// Applies to `state` what placement has answered to a request with the version `asked`.
fn take_rows(state: &mut AuthStore, asked: Option<u64>, whole: bool, rows: &[UserRow]) -> Result<(), AuthRowError> {
    if !whole {
        return rows.iter().try_for_each(|row| take(state, row));
    }
    let mut auth_store = AuthStore::default();
    rows.iter().try_for_each(|row| take(&mut auth_store, row))?;
    // The response may be older than what is known by now. But placement's leader only knows less than the request said if it has
    // continued from an older copy, by `--force-new-cluster`. Then what it knows applies.
    let known = state.version();
    if auth_store.version() >= known || asked == Some(known) {
        *state = auth_store;
    }
    Ok(())
}

fn take(auth_store: &mut AuthStore, row: &UserRow) -> Result<(), AuthRowError> {
    let name = AuthRowKey::from_key(&row.name).ok_or(AuthRowError)?;
    auth_store.apply_row(&name, row.value.as_deref())
}
