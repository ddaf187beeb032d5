//! Keeps the members' event logs equal. A leader and a follower exchange everything when they meet; then the leader sends what changes.
//! Nothing is sent while nothing happens.

use std::collections::BTreeMap;
use std::time::Duration;

use braid_proto::pb::EventLogCopy;
use braid_world::backoff::Backoff;
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use crate::context::PlacementContext;
use crate::context::member_list::MemberConfig;

/// The shortest pause between two rounds.
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// The longest pause between two rounds.
const PAUSE: Duration = Duration::from_secs(1);
/// The pause after a member has not answered.
const RETRY: Backoff = Backoff::from_millis(1_000, 16_000);

/// What the leader knows about the other members' copies.
#[derive(Default)]
pub struct EventLogReplicator(BTreeMap<u64, EventLogProgress>);

#[derive(Clone, Copy, Default)]
struct EventLogProgress {
    /// The leader's versions that the member has; `None` before the first exchange.
    versions: Option<(u64, u64)>,
    failures: u32,
    retry_at: Option<Instant>,
}

impl EventLogReplicator {
    /// Updates all copies once. The first call also fetches what the other members have.
    pub async fn update(&mut self, context: &PlacementContext) {
        let mut updates = Vec::new();
        for member in context.other_members() {
            let copy = self.0.get(&member.id).copied().unwrap_or_default();
            updates.push(async move { (member.id, copy.update(context, &member).await) });
        }
        self.0 = join_all(updates).await.into_iter().collect();
    }

    /// Updates the copies for as long as it is polled.
    pub async fn keep_updated(mut self, context: &PlacementContext) {
        loop {
            if timeout(PAUSE, context.event_log.recorded.notified()).await.is_ok() {
                sleep(PAUSE_MIN).await;
            }
            self.update(context).await;
        }
    }
}

impl EventLogProgress {
    async fn update(self, context: &PlacementContext, member: &MemberConfig) -> Self {
        let versions = Some(context.event_log.versions());
        if self.versions == versions || self.retry_at.is_some_and(|at| Instant::now() < at) {
            return self;
        }
        match exchange(context, member, self.versions.map(|(events, _)| events)).await {
            true => Self { versions, ..Self::default() },
            false => Self {
                failures: self.failures + 1,
                retry_at: Some(Instant::now() + RETRY.after(self.failures)),
                ..self
            },
        }
    }
}

/// Fetches the event log of `leader`, which does not know whether this member has restarted. Never returns.
pub async fn follow(context: &PlacementContext, leader: Option<u64>) {
    if let Some(leader) = leader.filter(|leader| *leader != context.member) {
        for failures in 0..u32::MAX {
            let member = context.members().into_iter().find(|member| member.id == leader);
            if let Some(member) = member
                && exchange(context, &member, None).await
            {
                break;
            }
            sleep(RETRY.after(failures)).await;
        }
    }
    std::future::pending().await
}

/// Sends `member` the events after `version`. Without one, both send everything. Returns whether the member has answered.
async fn exchange(context: &PlacementContext, member: &MemberConfig, version: Option<u64>) -> bool {
    let ours = context.event_log.copy_after(version.unwrap_or(0));
    let ours = EventLogCopy { cluster_id: context.cluster_id.0, wants_all: version.is_none(), ..ours };
    let Some(theirs) = context.member_client.send_events(member, ours).await else { return false };
    context.event_log.merge(theirs);
    true
}
