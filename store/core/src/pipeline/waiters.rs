//! What waits at a region's leader until a write is applied or a lock is released: responses that depend on writes in flight, and readers.

use std::collections::BTreeMap;

use braid_proto::id::Term;
use braid_proto::pb::{LockToken, region_response};

use super::responses::{reject, reply_if_leader, timed_out};
use super::two_phase::LockTable;
use super::{Effect, WakeReason};

pub struct PipelineWaiters<R, W> {
    /// Responses that depend on a write, by its seq (rule O4).
    responses: BTreeMap<u64, Vec<(R, region_response::Result)>>,
    /// Readers that wait for a write, by its seq (rule Q2).
    readers: BTreeMap<u64, Vec<W>>,
    /// Readers that wait for a lock (rule M7).
    at_locks: Vec<(LockToken, W)>,
}

impl<R, W> PipelineWaiters<R, W> {
    pub fn new() -> Self {
        Self { responses: BTreeMap::new(), readers: BTreeMap::new(), at_locks: Vec::new() }
    }

    /// Whether anything waits for a write after `seq`.
    pub fn wait_beyond(&self, seq: u64) -> bool {
        self.responses.keys().next_back().max(self.readers.keys().next_back()) > Some(&seq)
    }

    /// Holds back `response` until write `seq` is applied.
    pub fn hold(&mut self, seq: u64, to: R, response: region_response::Result) {
        self.responses.entry(seq).or_default().push((to, response));
    }

    pub fn wait(&mut self, seq: u64, reader: W) {
        self.readers.entry(seq).or_default().push(reader);
    }

    pub fn wait_unlocked(&mut self, token: LockToken, reader: W) {
        self.at_locks.push((token, reader));
    }

    /// Everything up to `seq` is applied, in `term`.
    pub fn applied(&mut self, seq: u64, term: Term, effects: &mut Vec<Effect<R, W>>) {
        while let Some(held) = self.responses.first_entry().filter(|held| *held.key() <= seq) {
            effects.extend(held.remove().into_iter().map(|(to, response)| reply_if_leader(to, term, response)));
        }
        while let Some(readers) = self.readers.first_entry().filter(|readers| *readers.key() <= seq) {
            effects
                .extend(readers.remove().into_iter().map(|reader| Effect::Wake { reader, woken: WakeReason::Applied }));
        }
    }

    /// Writes from `first` on will certainly not happen. Responses that depend on them are not true, and readers that wait for them have to
    /// check again.
    pub fn on_rolled_back(&mut self, first: u64, why: &str, effects: &mut Vec<Effect<R, W>>) {
        let responses = self.responses.split_off(&first).into_values().flatten();
        effects.extend(responses.map(|(to, _)| reject(to, timed_out(why))));
        let readers = self.readers.split_off(&first).into_values().flatten();
        effects.extend(readers.map(|reader| Effect::Wake { reader, woken: WakeReason::Retry }));
    }

    pub fn wake_unlocked(&mut self, locks: &LockTable, effects: &mut Vec<Effect<R, W>>) {
        let gone = |(token, _): &mut (LockToken, W)| !locks.get(*token).is_some_and(|lock| lock.is_held());
        let woken = self.at_locks.extract_if(.., gone);
        effects.extend(woken.map(|(_, reader)| Effect::Wake { reader, woken: WakeReason::Retry }));
    }

    /// These locks now belong to another region, and so does what their readers want.
    pub fn on_locks_split_off(&mut self, gone: &[LockToken], effects: &mut Vec<Effect<R, W>>) {
        let woken = self.at_locks.extract_if(.., |(token, _)| gone.contains(token));
        effects.extend(woken.map(|(_, reader)| Effect::Wake { reader, woken: WakeReason::Lost }));
    }

    /// See [`super::Pipeline::drop_cancelled`].
    pub fn drop_cancelled(&mut self, reader_is_gone: &impl Fn(&W) -> bool) {
        self.at_locks.retain(|(_, reader)| !reader_is_gone(reader));
    }

    /// Clients without a response, and readers, when the leadership ends.
    pub fn into_parts(self) -> (impl Iterator<Item = R>, impl Iterator<Item = W>) {
        let responses = self.responses.into_values().flatten().map(|(to, _)| to);
        let at_locks = self.at_locks.into_iter().map(|(_, reader)| reader);
        (responses, self.readers.into_values().flatten().chain(at_locks))
    }
}
