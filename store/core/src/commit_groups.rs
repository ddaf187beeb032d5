//! When the regions of a store begin their next entries. They do so together, in commit groups.
//!
//! A commit group takes one request to the sequencer, one sync on each store, and one frame each way between two stores, however many
//! regions and requests it has. So while a commit group is under way, the next one waits until it has as many requests. Then commit groups
//! grow with the load, and a lone request waits for nothing.
//!
//! Steps of transactions over several regions can be *deferrable*. They take part in the next commit group, but begin one themselves only
//! when none is under way, and the first of them has waited for as long as the last commit group took. *Deferred* steps, for which no
//! client waits, do the same after a longer time, and for most of it take part only if their region has an entry anyway.
//!
//! This decides only about time. Each region numbers, proposes and commits its entries by itself.

use std::collections::VecDeque;

/// Commit groups that may be under way at once, without eager requests.
const GROUPS_IN_FLIGHT_MAX: usize = 2;
/// How many milliseconds a commit group keeps others waiting at most, unless CPU is short. Its regions may be far away, or have lost their
/// quorum.
pub const ROUND_WAIT_MS_MAX: u64 = 20;
/// The most that a lack of CPU adds to that.
const CPU_WAIT_MS_MAX: u64 = 300;
/// A CPU wait that the granularity of timers does not explain.
const SATURATED_MS: u64 = 10;

/// How long a commit group keeps [eager](WaitingCounts::is_eager) requests waiting, unless CPU is short. One that takes longer is
/// presumably waiting for disks or the network.
const EAGER_WAIT_MS: u64 = 4;

/// The least and the most milliseconds that deferrable requests wait for company, unless CPU is short.
const LINGER_MS_MIN: u64 = 1;
const LINGER_MS_MAX: u64 = 5;
/// How long deferred requests wait for a commit group. A read of their keys ends the wait, but then takes as long as a write.
const DEFER_MS: u64 = 50;
/// For this part of it, they wait for another request of their region, whose entry they can share.
const SHARE_ENTRY_MS: u64 = 40;
/// So many deferrable requests are worth a commit group, and count as urgent.
const DEFERRABLE_MAX: usize = 32;

/// Numbers of requests that wait for a commit group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WaitingCounts {
    /// Those that begin one as soon as possible.
    pub urgent: usize,
    /// One of these is a step of a last-agent commit, whose client waits for two commit groups in a row.
    pub is_eager: bool,
    /// Those that wait for company.
    pub deferrable: usize,
    /// Those that no client waits for.
    pub deferred: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommitGroupId(u64);

struct InFlightGroup {
    id: CommitGroupId,
    requests: usize,
    begun_ms: u64,
    until_ms: u64,
}

/// The commit groups of one store, whose regions are of type `R`. Times are milliseconds of the shell's clock.
pub struct CommitGroups<R> {
    waiting: Vec<R>,
    requests: usize,
    is_eager: bool,
    deferrable: usize,
    /// When the first deferrable or deferred request stops waiting for company.
    linger_until_ms: Option<u64>,
    /// How long the last commit group took.
    took_ms: u64,
    cpu_wait_ms: u64,
    /// Oldest first.
    in_flight: VecDeque<InFlightGroup>,
    begun: u64,
    last_requests: usize,
}

impl<R> Default for CommitGroups<R> {
    fn default() -> Self {
        Self {
            waiting: Vec::new(),
            requests: 0,
            is_eager: false,
            deferrable: 0,
            linger_until_ms: None,
            took_ms: 0,
            cpu_wait_ms: 0,
            in_flight: VecDeque::new(),
            begun: 0,
            last_requests: 0,
        }
    }
}

impl<R> CommitGroups<R> {
    /// Adds requests to the next commit group, and their region unless it waits already.
    pub fn join(&mut self, region: Option<R>, requests: usize) {
        self.waiting.extend(region);
        self.requests += requests;
    }

    /// One of the requests that have joined is [eager](WaitingCounts::is_eager).
    pub fn mark_eager(&mut self) {
        self.is_eager = true;
    }

    /// Adds deferrable requests of a region that has joined.
    pub fn add_deferrable(&mut self, requests: usize, now_ms: u64) {
        // While CPU is short, requests would otherwise spend this time waiting behind the work of small commit groups.
        let saturated_ms = self.cpu_wait_ms.min(2 * self.took_ms).min(DEFER_MS);
        self.linger_until(now_ms + self.took_ms.clamp(LINGER_MS_MIN, LINGER_MS_MAX).max(saturated_ms));
        self.deferrable += requests;
        if self.deferrable >= DEFERRABLE_MAX {
            self.requests += std::mem::take(&mut self.deferrable);
        }
    }

    /// Adds deferred requests of a region that has joined.
    pub fn add_deferred(&mut self, now_ms: u64) {
        self.linger_until(now_ms + DEFER_MS);
    }

    fn linger_until(&mut self, until_ms: u64) {
        self.linger_until_ms = Some(self.linger_until_ms.map_or(until_ms, |before| before.min(until_ms)));
    }

    /// Whether requests come one by one, so that it is useless to look for company.
    pub fn is_quiet(&self) -> bool {
        self.in_flight.is_empty() && self.last_requests <= 1 && self.requests == 0 && self.deferrable == 0
    }

    /// From when on the next commit group may begin; `None` if nobody waits.
    pub fn due(&self) -> Option<u64> {
        if self.requests == 0 && !self.waiting.is_empty() {
            return Some(self.in_flight.back().map_or(0, |last| last.until_ms).max(self.linger_until_ms.unwrap_or(0)));
        }
        // Overlapping commit groups hide latency, which helps only while there is CPU to spare.
        let larger =
            self.in_flight.back().filter(|last| last.requests > self.requests || self.cpu_wait_ms >= SATURATED_MS);
        let in_the_way = larger.or_else(|| self.in_flight.iter().nth_back(GROUPS_IN_FLIGHT_MAX - 1));
        let due = in_the_way.map_or(0, |group| group.until_ms);
        let overlapped = self.in_flight.back().filter(|_| self.is_eager && self.cpu_wait_ms < SATURATED_MS);
        (!self.waiting.is_empty()).then(|| overlapped.map_or(due, |last| due.min(last.begun_ms + EAGER_WAIT_MS)))
    }

    /// A request waits this long for a CPU, and presumably as long again at the followers. More commit groups would only add to that, so
    /// they keep each other waiting for longer.
    pub fn note_cpu_wait(&mut self, wait_ms: u64) {
        self.cpu_wait_ms = (2 * wait_ms).min(CPU_WAIT_MS_MAX);
    }

    pub fn begin(&mut self, now_ms: u64) -> Option<(CommitGroupId, Vec<R>)> {
        self.due().filter(|due| *due <= now_ms)?;
        self.in_flight.retain(|group| group.until_ms > now_ms);
        self.begun += 1;
        self.is_eager = false;
        (self.deferrable, self.linger_until_ms) = (0, None);
        self.last_requests = std::mem::take(&mut self.requests);
        let id = CommitGroupId(self.begun);
        let until_ms = now_ms + ROUND_WAIT_MS_MAX + self.cpu_wait_ms;
        self.in_flight.push_back(InFlightGroup { id, requests: self.last_requests, begun_ms: now_ms, until_ms });
        Some((id, std::mem::take(&mut self.waiting)))
    }

    /// [`Self::begin`] without the regions that can still wait for an entry. `deferred_since` returns when a region has joined, if all its
    /// requests are deferred. A commit group of only such regions takes them all, or each would need its own.
    pub fn begin_needed(
        &mut self,
        now_ms: u64,
        deferred_since: impl Fn(&R) -> Option<u64>,
    ) -> Option<(CommitGroupId, Vec<R>)> {
        let (id, mut regions) = self.begin(now_ms)?;
        if regions.iter().any(|region| deferred_since(region).is_none()) {
            let mut until_ms = u64::MAX;
            let stays = |region: &mut R| match deferred_since(region) {
                Some(since_ms) if now_ms < since_ms + SHARE_ENTRY_MS => {
                    until_ms = until_ms.min(since_ms + DEFER_MS);
                    true
                }
                _ => false,
            };
            self.waiting.extend(regions.extract_if(.., stays));
            self.linger_until_ms = (!self.waiting.is_empty()).then_some(until_ms);
        }
        Some((id, regions))
    }

    /// A commit group keeps nobody waiting any more.
    pub fn end(&mut self, id: CommitGroupId, now_ms: u64) {
        if let Some(group) = self.in_flight.iter().find(|group| group.id == id) {
            self.took_ms = now_ms.saturating_sub(group.begun_ms);
        }
        self.in_flight.retain(|group| group.id != id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_group_needs_as_many_requests_and_a_third_waits_for_the_first() {
        let mut groups = CommitGroups::default();
        assert!(groups.is_quiet() && groups.begin(0).is_none());
        groups.join(Some('a'), 3);
        let (first, _) = groups.begin(0).unwrap();
        groups.join(Some('b'), 1);
        groups.join(Some('c'), 1);
        assert!(groups.begin(1).is_none());
        groups.join(None, 1);
        assert_eq!(groups.begin(1).unwrap().1, ['b', 'c']);
        groups.join(Some('d'), 100);
        assert_eq!(groups.due(), Some(ROUND_WAIT_MS_MAX));
        groups.end(first, 2);
        assert_eq!(groups.begin(2).unwrap().1, ['d']);
    }

    #[test]
    fn eager_requests_overlap_slow_groups_unless_cpu_is_short() {
        let mut groups = CommitGroups::default();
        groups.join(Some('a'), 9);
        groups.begin(0).unwrap();
        for now_ms in [EAGER_WAIT_MS, 2 * EAGER_WAIT_MS] {
            groups.join(Some('b'), 1);
            assert_eq!(groups.due(), Some(ROUND_WAIT_MS_MAX));
            groups.mark_eager();
            groups.note_cpu_wait(SATURATED_MS);
            assert!(groups.begin(now_ms).is_none());
            groups.note_cpu_wait(0);
            assert!(groups.begin(now_ms - 1).is_none());
            assert_eq!(groups.begin(now_ms).unwrap().1, ['b']);
        }
    }

    #[test]
    fn groups_are_further_apart_while_cpu_is_short() {
        let mut groups = CommitGroups::default();
        groups.note_cpu_wait(100);
        groups.join(Some('a'), 2);
        groups.begin(0).unwrap();
        groups.join(Some('b'), 2);
        assert_eq!(groups.due(), Some(ROUND_WAIT_MS_MAX + 200));
    }

    #[test]
    fn deferrable_requests_wait_for_company_but_delay_nobody() {
        let mut groups = CommitGroups::default();
        let deferrable = |groups: &mut CommitGroups<char>, region, requests, now_ms| {
            groups.join(Some(region), 0);
            groups.add_deferrable(requests, now_ms);
            groups.due()
        };
        assert_eq!(deferrable(&mut groups, 'a', 1, 0), Some(LINGER_MS_MIN));
        groups.join(Some('b'), 1);
        let (first, regions) = groups.begin(0).unwrap();
        assert_eq!(regions, ['a', 'b']);
        groups.end(first, 1_000);
        assert_eq!(deferrable(&mut groups, 'c', 1, 1_000), Some(1_000 + LINGER_MS_MAX));
        assert_eq!(deferrable(&mut groups, 'd', 1, 1_001), Some(1_000 + LINGER_MS_MAX), "later ones prolong nothing");
        groups.begin(1_100).unwrap();
        assert_eq!(
            deferrable(&mut groups, 'e', 1, 1_100),
            Some(1_100 + ROUND_WAIT_MS_MAX),
            "a commit group is under way"
        );
        assert_eq!(deferrable(&mut groups, 'f', DEFERRABLE_MAX, 1_100), Some(0));
    }

    #[test]
    fn deferred_requests_delay_nobody() {
        let mut groups = CommitGroups::default();
        groups.join(Some('a'), 0);
        groups.add_deferred(0);
        assert_eq!((groups.due(), groups.is_quiet()), (Some(DEFER_MS), true));
        groups.join(Some('b'), 0);
        groups.add_deferrable(1, 10);
        groups.add_deferred(10);
        assert_eq!(groups.begin(10 + LINGER_MS_MIN).unwrap().1, ['a', 'b']);
    }

    #[test]
    fn deferred_requests_wait_for_an_entry_of_their_region_at_first() {
        let mut groups = CommitGroups::<Option<u64>>::default();
        for since_ms in [0, 10, 30] {
            groups.join(Some(Some(since_ms)), 0);
            groups.add_deferred(since_ms);
        }
        groups.join(Some(None), 1);
        let (first, regions) = groups.begin_needed(SHARE_ENTRY_MS, |since_ms| *since_ms).unwrap();
        assert_eq!(regions, [Some(0), None]);
        groups.end(first, SHARE_ENTRY_MS);
        assert_eq!(groups.due(), Some(10 + DEFER_MS));
        assert_eq!(groups.begin_needed(10 + DEFER_MS, |since_ms| *since_ms).unwrap().1, [Some(10), Some(30)]);
        assert_eq!(groups.due(), None);
    }

    #[test]
    fn deferrable_requests_wait_longer_while_cpu_is_short() {
        for (cpu_wait_ms, took_ms, linger_ms) in [(0, 20, LINGER_MS_MAX), (8, 20, 16), (99, 4, 8), (99, 99, DEFER_MS)] {
            let mut groups = CommitGroups::default();
            groups.note_cpu_wait(cpu_wait_ms);
            groups.join(Some('a'), 1);
            let (first, _) = groups.begin(0).unwrap();
            groups.end(first, took_ms);
            groups.join(Some('b'), 0);
            groups.add_deferrable(1, 100);
            assert_eq!(groups.due(), Some(100 + linger_ms));
        }
    }

    #[test]
    fn groups_that_never_end_delay_others_once_and_are_forgotten() {
        let mut groups = CommitGroups::default();
        for lost in ['a', 'b'] {
            groups.join(Some(lost), 50);
            groups.begin(5).unwrap();
        }
        groups.join(Some('c'), 1);
        assert!(groups.begin(4 + ROUND_WAIT_MS_MAX).is_none());
        let (group, _) = groups.begin(5 + ROUND_WAIT_MS_MAX).unwrap();
        groups.end(group, 6 + ROUND_WAIT_MS_MAX);
        assert!(groups.is_quiet());
    }
}
