//! The coordinator's side of last-agent commit (rule M10): locks all regions but one, and has that one evaluate and decide.
//!
//! The last agent is the region whose keys have last met another transaction's lock, or else the first one. If keys in two regions are
//! contended, transactions have to take turns, and the caller locks all regions in key order.

use std::sync::Arc;
use std::time::Duration;

use braid_proto::etcd::etcdserverpb::compare::TargetUnion;
use braid_proto::etcd::etcdserverpb::{TxnRequest, TxnResponse, response_op::Response};
use braid_proto::id::RegionId;
use braid_proto::key::{KeyRange, user_key};
use braid_proto::pb::{
    DecideRequest, HoldRequest, LastAgent, LockToken, OutcomeRequest, Participant, Share, TxnId, outcome_response,
    region_request, region_response,
};
use braid_world::batch;
use bytes::Bytes;
use dashmap::DashMap;
use futures::future::{join_all, try_join};
use prost::Message as _;
use tokio::time::Instant;
use tonic::Status;

use super::taking::FAILS;
use super::{How, LockAnswer, LockTerms, Locks, NotLocked, Part, RELEASE_TIMEOUT, release};
use crate::deadline::Timeouts;
use crate::lost;
use crate::regions::{Ask, NoAnswer, RegionClient};

/// Enough to find the contended region, and then its new leader.
const ATTEMPTS_MAX: usize = 3;
/// The maximum size of the data under the locks, which is sent on to the last agent.
const LOCKED_BYTES_MAX: usize = 1 << 20;
/// A key counts as contended for this long after a conflict.
const CONTENDED_FOR: Duration = Duration::from_secs(2);
/// If more keys have had conflicts, all are forgotten. Those that matter soon have another one.
const CONFLICTS_MAX: usize = 4_096;
/// Conflicts of longer keys are remembered by a prefix.
const KEY_BYTES_MAX: usize = 1_024;
/// A leader that has not responded for this long must do so before it gets a decision.
const RESPONSIVE_FOR: Duration = Duration::from_millis(100);
/// How long until a region whose leader is older than 0.5.0 is asked again.
const UNSUPPORTED_FOR: Duration = Duration::from_secs(10);

/// What a process remembers to choose last agents. A wrong guess costs an attempt.
#[derive(Debug, Default)]
pub struct LastAgents {
    leaders: DashMap<RegionId, KnownLeader>,
    /// When a lock request with this key last met another lock.
    conflicts: DashMap<Box<[u8]>, Instant>,
}

#[derive(Clone, Copy, Debug)]
struct KnownLeader {
    /// `None`: it cannot be a last agent.
    token: Option<LockToken>,
    heard_at: Instant,
}

impl KnownLeader {
    fn is_newer_than(&self, age: Duration) -> bool {
        batch::now() < self.heard_at + age
    }
}

#[derive(Debug)]
pub enum LastAgentOutcome {
    Committed(TxnResponse),
    Unchanged(TxnResponse),
    /// An error, or the wrong kind of response.
    Error(region_response::Result),
    /// Nothing has happened, for this reason. The transaction has to lock all regions.
    Declined(&'static str),
    /// The last agent has not responded. The transaction may have committed.
    Unknown(Status),
}

impl LastAgents {
    /// Runs `txn`, which names only single keys, all of them in `parts`.
    pub async fn commit(
        &self,
        regions: &Arc<RegionClient>,
        terms: &LockTerms,
        (txn, parts): (&TxnRequest, &[Part]),
        timeouts: Timeouts,
    ) -> Result<LastAgentOutcome, NotLocked> {
        // A last agent compares one commit later than a lock does, so it would lose every race against writes within its region.
        if terms.is_wanted(parts[0].key()) && swaps(&parts[0]) {
            return Ok(LastAgentOutcome::Declined("contended"));
        }
        let mut rejected_by = None;
        for _ in 0..ATTEMPTS_MAX {
            let Some(index) = self.choose(parts) else { break };
            let own = &parts[index];
            let known = self.leaders.get(&own.region).map(|known| *known);
            let known = match known.filter(|known| known.token.is_some() || known.is_newer_than(UNSUPPORTED_FOR)) {
                Some(known) => known,
                None => self.ask_leader(regions, own, timeouts).await?,
            };
            let Some(leader) = known.token else { return Ok(LastAgentOutcome::Declined("old_leader")) };
            if rejected_by == Some((leader.region_id, leader.term)) {
                return Ok(LastAgentOutcome::Declined("aborted"));
            }
            let mut locks = Locks::new(regions, &parts[index..]);
            locks.has_last_agent = true;
            let others: Vec<&Part> = parts[..index].iter().chain(&parts[index + 1..]).collect();
            // A decision that goes to a lost region leaves the locks in doubt until that region returns.
            let responds = async {
                if known.is_newer_than(RESPONSIVE_FOR) {
                    Ok(known)
                } else {
                    self.ask_leader(regions, own, timeouts).await
                }
            };
            let happened = terms.last_happened();
            let participants = match try_join(self.lock_all(&mut locks, &others, &happened, timeouts), responds).await {
                Ok((participants, _)) => participants,
                Err(why) => {
                    locks.give_up().await;
                    match why {
                        NotLocked::Again(CONFLICT) => continue,
                        NotLocked::TooLarge => return Ok(LastAgentOutcome::Declined("large")),
                        why => return Err(why),
                    }
                }
            };
            let sent = LastAgent {
                txn: Some(txn.clone()),
                leader: Some(leader),
                ranges: own.ranges.clone(),
                attaches: own.attaches.clone(),
                participants,
                deferrable: own.deferrable,
            };
            if let Some(outcome) = decide(locks, terms, own, sent, timeouts).await? {
                if matches!(outcome, LastAgentOutcome::Committed(_) | LastAgentOutcome::Unchanged(_)) {
                    self.leaders.insert(own.region, KnownLeader { token: Some(leader), heard_at: batch::now() });
                }
                if matches!(outcome, LastAgentOutcome::Unchanged(_)) && index == 0 && swaps(own) {
                    terms.met(own.key());
                }
                return Ok(outcome);
            }
            self.leaders.remove(&own.region);
            rejected_by = Some((leader.region_id, leader.term));
        }
        Ok(LastAgentOutcome::Declined("contended"))
    }

    /// The index of the last agent. `None`: several parts are contended.
    fn choose(&self, parts: &[Part]) -> Option<usize> {
        let conflict = |part: &Part| keys_of(part).filter_map(|key| self.conflicts.get(key).map(|at| *at)).max();
        let conflicts: Vec<_> =
            parts.iter().enumerate().filter_map(|(index, part)| Some((conflict(part)?, index))).collect();
        let contended = conflicts.iter().filter(|(at, _)| batch::now() < *at + CONTENDED_FOR).count();
        (contended <= 1).then(|| conflicts.iter().max().map_or(0, |(_, index)| *index))
    }

    fn note_conflict(&self, part: &Part) {
        metrics::counter!("braid_proxy_lock_conflicts_total").increment(1);
        if self.conflicts.len() >= CONFLICTS_MAX {
            self.conflicts.clear();
        }
        for key in keys_of(part) {
            self.conflicts.insert(key.into(), batch::now());
        }
    }

    async fn ask_leader(
        &self,
        regions: &RegionClient,
        part: &Part,
        timeouts: Timeouts,
    ) -> Result<KnownLeader, NotLocked> {
        let op = region_request::Op::Hold(HoldRequest::default());
        let ask = Ask { anchor: part.key(), within: |range: &KeyRange| part.lies_in(range), op: &op };
        let leader = match Box::pin(regions.ask(ask, timeouts)).await {
            Ok(region_response::Result::Hold(answer)) => answer.leader,
            Ok(other) => return Err(NotLocked::Answer(other)),
            Err(NoAnswer::Spread | NoAnswer::TooLarge) => return Err(NotLocked::Again("split")),
            Err(NoAnswer::Failed(status)) => return Err(NotLocked::Failed(status)),
        };
        let known = KnownLeader { token: leader, heard_at: batch::now() };
        self.leaders.insert(leader.map_or(part.region, |leader| RegionId(leader.region_id)), known);
        Ok(known)
    }

    /// Tries all `parts` at once, and waits only for transactions that have committed. After an error, the caller releases `locks`.
    async fn lock_all(
        &self,
        locks: &mut Locks,
        parts: &[&Part],
        happened: &[TxnId],
        timeouts: Timeouts,
    ) -> Result<Vec<Participant>, NotLocked> {
        locks.asked = parts.iter().map(|part| part.key().clone()).collect();
        let asked = parts.iter().map(|part| locks.ask(part, How::Try { happened, parallel: None }, timeouts));
        let answers: Vec<LockAnswer> = join_all(asked).await.into_iter().collect::<Result<_, _>>()?;
        locks.asked.clear();
        let (mut participants, mut failure, mut is_complete) = (Vec::with_capacity(parts.len()), None, true);
        for (part, answer) in parts.iter().zip(answers) {
            match answer {
                LockAnswer::Taken { lock, .. } => {
                    locks.asked.push(lock.key);
                    is_complete &= lock.data.iter().all(|data| !data.left);
                    participants.push(Participant {
                        token: Some(lock.token),
                        ranges: part.ranges.clone(),
                        attaches: part.attaches.clone(),
                        kvs: lock.data.into_iter().flat_map(|data| data.kvs).collect(),
                    });
                }
                LockAnswer::Conflict => {
                    self.note_conflict(part);
                    failure = failure.or(Some(CONFLICT));
                }
                LockAnswer::Fails => failure = Some(FAILS),
                LockAnswer::Unattached(_) => failure = Some("unattached"),
            }
        }
        if let Some(reason) = failure {
            return Err(NotLocked::Again(reason));
        }
        let fits = is_complete && participants.iter().map(Participant::encoded_len).sum::<usize>() <= LOCKED_BYTES_MAX;
        if fits { Ok(participants) } else { Err(NotLocked::TooLarge) }
    }
}

const CONFLICT: &str = "conflict";

/// Whether `part` compares a key with a version that exists, and writes it.
fn swaps(part: &Part) -> bool {
    part.compares.iter().any(|compare| {
        let key = user_key(&compare.key);
        matches!(
            compare.target_union,
            Some(TargetUnion::ModRevision(1..) | TargetUnion::Version(1..) | TargetUnion::Value(_))
        ) && part.ranges.iter().any(|range| range.exclusive && range.start == key)
    })
}

fn keys_of(part: &Part) -> impl Iterator<Item = &[u8]> {
    part.ranges.iter().map(|range| &range.start[..range.start.len().min(KEY_BYTES_MAX)])
}

/// Sends the decision. `None`: the last agent has aborted the transaction.
async fn decide(
    mut locks: Locks,
    terms: &LockTerms,
    own: &Part,
    sent: LastAgent,
    timeouts: Timeouts,
) -> Result<Option<LastAgentOutcome>, NotLocked> {
    // From here on, shares may need the locks, so dropping this future must not release them.
    let asked = std::mem::take(&mut locks.asked);
    let shares = vec![Share { key: own.key().clone(), ..Share::default() }];
    let op =
        region_request::Op::Decide(DecideRequest { txn: Some(locks.txn), shares, last_agent: Some(Box::new(sent)) });
    let ask = Ask { anchor: own.key(), within: |range: &KeyRange| own.lies_in(range), op: &op };
    let outcome = match locks.regions.ask(ask, timeouts).await {
        Ok(region_response::Result::Txn(response)) if has_written(&response) => {
            terms.happened(locks.txn);
            return Ok(Some(LastAgentOutcome::Committed(response)));
        }
        Ok(region_response::Result::Txn(response)) => Ok(Some(LastAgentOutcome::Unchanged(response))),
        Ok(region_response::Result::Decide(_)) => Ok(None),
        // An error does not prove an abort: there may have been no memory for the response.
        Ok(answer) => {
            tokio::spawn(abort(Arc::clone(&locks.regions), locks.txn, own.key().clone(), asked));
            return Ok(Some(LastAgentOutcome::Error(answer)));
        }
        // A write gets this error only if all its attempts were rejected.
        Err(NoAnswer::Failed(status)) if lost::is(&status) => Err(NotLocked::Failed(status)),
        Err(NoAnswer::Failed(status)) => {
            tokio::spawn(abort(Arc::clone(&locks.regions), locks.txn, own.key().clone(), asked));
            return Ok(Some(LastAgentOutcome::Unknown(status)));
        }
        Err(NoAnswer::TooLarge) => Ok(Some(LastAgentOutcome::Declined("large"))),
        Err(NoAnswer::Spread) => Err(NotLocked::Again("split")),
    };
    locks.asked = asked;
    locks.give_up().await;
    outcome
}

/// Has the last agent abort `txn` unless it has committed, and then releases the locks at `keys`.
async fn abort(regions: Arc<RegionClient>, txn: TxnId, primary: Bytes, keys: Vec<Bytes>) {
    let op = region_request::Op::Outcome(OutcomeRequest { txn: Some(txn), ..OutcomeRequest::default() });
    let (ask, timeouts) = (Ask { anchor: &primary, within: |_: &_| true, op: &op }, Timeouts::within(RELEASE_TIMEOUT));
    let answer = regions.ask(ask, timeouts).await;
    if matches!(answer, Ok(region_response::Result::Outcome(answer)) if answer.outcome() == outcome_response::Outcome::Over)
    {
        release(regions, txn, keys, timeouts).await;
    }
}

fn has_written(response: &TxnResponse) -> bool {
    response.responses.iter().any(|op| match &op.response {
        Some(Response::ResponsePut(_)) => true,
        Some(Response::ResponseDeleteRange(delete)) => delete.deleted > 0,
        Some(Response::ResponseTxn(nested)) => has_written(nested),
        Some(Response::ResponseRange(_)) | None => false,
    })
}
