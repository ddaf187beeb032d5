//! Follows the steps in the documentation of the parent module, for one transaction.

use std::slice;
use std::sync::Arc;

use braid_proto::pb::TxnId;
use futures::future::join_all;

use super::{GrantedLock, How, LockAnswer, LockTerms, Locks, NotLocked, Part, Unattached};
use crate::deadline::Timeouts;
use crate::regions::RegionClient;

/// Locks that are being taken.
pub struct Taking<'a> {
    regions: &'a Arc<RegionClient>,
    terms: &'a LockTerms,
    parts: &'a [Part],
    timeouts: Timeouts,
    locks: Locks,
    /// The locks of the first parts, without a gap.
    taken: Vec<GrantedLock>,
    /// Transactions that have been decided, but may still hold locks.
    happened: Vec<TxnId>,
}

/// The result of trying all locks that are left.
enum Tried {
    /// Everything is locked.
    All,
    /// A lock is in the way. Nothing beyond it is locked, unless it is the primary's: then everything has to be released.
    InTheWay,
}

impl<'a> Taking<'a> {
    pub fn new(regions: &'a Arc<RegionClient>, terms: &'a LockTerms, parts: &'a [Part], timeouts: Timeouts) -> Self {
        let locks = Locks::new(regions, parts);
        terms.sample_clocks(locks.begun);
        Self { regions, terms, parts, timeouts, locks, taken: Vec::new(), happened: terms.last_happened() }
    }

    pub async fn run(mut self) -> Result<(Locks, Vec<GrantedLock>), NotLocked> {
        let primary = &self.parts[0];
        let parallel = self.terms.parallel(primary.region, primary.key()).filter(|_| self.parts.len() > 1);
        if parallel.is_some() {
            match self.try_rest(parallel).await? {
                Tried::All => return Ok((self.locks, self.taken)),
                Tried::InTheWay if !self.taken.is_empty() => {}
                Tried::InTheWay => self.begin_again().await,
            }
        }
        loop {
            self.wait_for_next(parallel).await?;
            if self.taken.len() == self.parts.len() || matches!(self.try_rest(None).await?, Tried::All) {
                return Ok((self.locks, self.taken));
            }
        }
    }

    /// Tries all locks that are left at once. `parallel`: the primary's is one of them, and must be granted in this term.
    async fn try_rest(&mut self, parallel: Option<(u64, u64)>) -> Result<Tried, NotLocked> {
        // One of them may have to wait, and the primary needs signs of life meanwhile.
        self.hold();
        let first = self.taken.len();
        let left = &self.parts[first..];
        self.locks.asked.extend(left.iter().map(|part| part.key().clone()));
        let asked = left.iter().enumerate().map(|(at, part)| {
            let how = How::Try { happened: &self.happened, parallel: parallel.filter(|_| at == 0) };
            self.locks.ask(part, how, self.timeouts)
        });
        let answers: Vec<LockAnswer> = join_all(asked).await.into_iter().collect::<Result<_, _>>()?;
        self.locks.asked.truncate(self.locks.asked.len() - left.len());
        let (mut missing, mut fails, mut conflicts) = (Vec::new(), false, false);
        let mut behind = Vec::new();
        for ((at, part), answer) in (first..).zip(left).zip(answers) {
            match answer {
                LockAnswer::Taken { lock, .. } => {
                    self.locks.asked.push(part.key().clone());
                    match conflicts {
                        true => behind.push(lock),
                        false => self.taken.push(lock),
                    }
                }
                LockAnswer::Conflict => conflicts = true,
                LockAnswer::Fails => fails = true,
                LockAnswer::Unattached(leases) => missing.push(Unattached { part: at, leases }),
            }
        }
        // Without its leases, a region grants nothing, however often it is asked.
        if !missing.is_empty() {
            return Err(self.given_up(NotLocked::Unattached(missing)).await);
        }
        if fails {
            return Err(self.given_up(NotLocked::Again(FAILS)).await);
        }
        if !conflicts {
            return Ok(Tried::All);
        }
        if self.taken.is_empty() {
            return Ok(Tried::InTheWay);
        }
        self.locks.asked.truncate(self.taken.len());
        if !behind.is_empty() {
            self.locks.give_back(behind, self.timeouts).await;
        }
        Ok(Tried::InTheWay)
    }

    /// Takes the next lock, and waits for whatever is in the way. `parallel`: the term in which the primary was tried.
    async fn wait_for_next(&mut self, parallel: Option<(u64, u64)>) -> Result<(), NotLocked> {
        let at = self.taken.len();
        let part = &self.parts[at];
        self.locks.asked.push(part.key().clone());
        let answer = self.locks.ask(part, How::Wait, self.timeouts).await?;
        if let LockAnswer::Taken { lock, happened, .. } = answer {
            if at == 0 {
                // If the leader's term has changed, that was why the first attempt was refused.
                let refused = parallel.is_some_and(|(term, _)| term == lock.token.term);
                match refused || !happened.is_empty() {
                    true => self.terms.met(part.key()),
                    false => self.terms.met_nobody(part.key()),
                }
                self.terms.learn(lock.token);
            }
            self.happened.extend(happened);
            self.taken.push(lock);
            self.hold();
            return Ok(());
        }
        let why = match answer {
            LockAnswer::Unattached(leases) => NotLocked::Unattached(vec![Unattached { part: at, leases }]),
            LockAnswer::Fails => {
                self.terms.met(self.parts[0].key());
                NotLocked::Again(FAILS)
            }
            // An earlier copy of the request may have arrived after all, and its lock may be in the way.
            LockAnswer::Conflict | LockAnswer::Taken { .. } => {
                let why = self.given_up(NotLocked::Again("conflict")).await;
                if at > 0 {
                    Box::pin(self.wait_alone(part)).await?;
                }
                return Err(why);
            }
        };
        self.locks.asked.pop();
        Err(self.given_up(why).await)
    }

    /// Waits until the keys of `part` are free, without holding any lock meanwhile.
    async fn wait_alone(&self, part: &Part) -> Result<(), NotLocked> {
        let part = Part { reads: Vec::new(), attaches: Vec::new(), compares: Vec::new(), ..part.clone() };
        let mut alone = Locks::new(self.regions, slice::from_ref(&part));
        alone.asked.push(part.key().clone());
        alone.ask(&part, How::Wait, self.timeouts).await?;
        alone.give_up().await;
        Ok(())
    }

    /// Releases everything, and starts again under another id.
    async fn begin_again(&mut self) {
        metrics::counter!("braid_proxy_lock_conflicts_total").increment(1);
        self.taken.clear();
        std::mem::replace(&mut self.locks, Locks::new(self.regions, self.parts)).give_up().await;
    }

    /// Releases everything. So whatever the caller does next cannot have to wait for these locks.
    async fn given_up(&mut self, why: NotLocked) -> NotLocked {
        self.taken.clear();
        std::mem::replace(&mut self.locks, Locks::new(self.regions, self.parts)).give_up().await;
        why
    }

    /// From now on, the primary gets signs of life.
    fn hold(&mut self) {
        if self.locks.holding.is_none() {
            self.locks.hold();
        }
    }
}

/// Why a transaction must be evaluated again before it locks anything.
pub const FAILS: &str = "compare";
