//! Failed calls by their reason, each with its most frequent client, prefix and store.

use std::cmp::Reverse;

use braid_proto::pb::Failure;
use bytes::Bytes;

/// The most reasons that are kept. Another one replaces the rarest.
const REASONS_MAX: usize = 16;
/// The candidates for the most frequent client, prefix or store.
const CANDIDATES_MAX: usize = 8;

/// The failures of one proxy, or of several proxies and steps.
#[derive(Default)]
pub(super) struct Failures(Vec<FailureTally>);

struct FailureTally {
    /// Its names are out of date: they are those of the first call.
    failure: Failure,
    /// Hosts with their users.
    clients: FrequentValues<(String, String)>,
    prefixes: FrequentValues<Bytes>,
    stores: FrequentValues<u64>,
}

impl Failures {
    pub fn add(&mut self, failure: Failure) {
        let is_alike = |FailureTally { failure: known, .. }: &FailureTally| {
            known.code == failure.code && known.reason == failure.reason && known.is_mistake == failure.is_mistake
        };
        let at = self.0.iter().position(is_alike).unwrap_or_else(|| self.begin(&failure));
        let (tally, calls) = (&mut self.0[at], failure.calls);
        tally.failure.calls = tally.failure.calls.saturating_add(calls);
        tally.clients.add((failure.client, failure.user), calls);
        tally.prefixes.add(failure.prefix, calls);
        tally.stores.add(failure.store_id, calls);
    }

    /// How many calls were clients' mistakes, or how many were not.
    pub fn calls(&self, is_mistake: bool) -> u64 {
        let chosen = self.0.iter().filter(|tally| tally.failure.is_mistake == is_mistake);
        chosen.fold(0, |sum, tally| sum.saturating_add(tally.failure.calls))
    }

    /// One failure for each reason, the most frequent first.
    pub fn list(&self) -> Vec<Failure> {
        let named = |tally: &FailureTally| {
            let ((client, user), prefix) = (tally.clients.top(), tally.prefixes.top());
            Failure { client, user, prefix, store_id: tally.stores.top(), ..tally.failure.clone() }
        };
        let mut list: Vec<Failure> = self.0.iter().map(named).collect();
        list.sort_by_key(|failure| Reverse(failure.calls));
        list
    }

    /// Adds an empty tally for the reason of `failure`, and returns its index.
    fn begin(&mut self, failure: &Failure) -> usize {
        self.0.sort_by_key(|tally| Reverse(tally.failure.calls));
        self.0.truncate(REASONS_MAX - 1);
        let (clients, prefixes, stores) = Default::default();
        self.0.push(FailureTally { failure: Failure { calls: 0, ..failure.clone() }, clients, prefixes, stores });
        self.0.len() - 1
    }
}

/// Misra and Gries' summary: a value with more than a ninth of all counts is among the candidates, however many others there are.
#[derive(Default)]
struct FrequentValues<T>(Vec<(T, u64)>);

impl<T: Clone + Default + PartialEq> FrequentValues<T> {
    fn add(&mut self, value: T, count: u64) {
        match self.0.iter_mut().find(|(known, _)| *known == value) {
            Some((_, sum)) => *sum = sum.saturating_add(count),
            None => self.0.push((value, count)),
        }
        if self.0.len() > CANDIDATES_MAX {
            let least = self.0.iter().map(|(_, sum)| *sum).min().unwrap_or(0);
            self.0.iter_mut().for_each(|(_, sum)| *sum -= least);
            self.0.retain(|(_, sum)| *sum > 0);
        }
    }

    fn top(&self) -> T {
        self.0.iter().max_by_key(|(_, sum)| *sum).map(|(value, _)| value.clone()).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_client_with_a_third_of_the_failures_is_named_among_many() {
        let mut failures = Failures::default();
        for at in 0..3_000 {
            let client = if at < 2_000 { format!("passing {at}") } else { "late".to_owned() };
            failures.add(Failure { code: "NotFound".to_owned(), calls: 1, client, ..Failure::default() });
            failures.add(Failure { reason: at.to_string(), calls: 1, ..Failure::default() });
        }
        let list = failures.list();
        assert_eq!((list[0].calls, list[0].client.as_str(), list.len()), (3_000, "late", REASONS_MAX));
    }
}
