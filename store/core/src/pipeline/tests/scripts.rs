//! The pipeline as a conversation: the scripts beside this file tell the protocols step by step, see [`braid_scripts`].
//!
//! Two regions are led in term 5: r1 has the keys below m, r2 all others. The newest revision is 10. Each line is a message:
//!
//! ```text
//! client 1 -> r1: put a x                        any request in the words of `eval::tests::script`
//! client 1 -> r1: get a @11                      at this bound
//! client 1 -> r1: grant lease 7 for 10 s
//! sequencer -> r1: after @10                     the numbers are those after @10; if none were requested, 10 is the bound
//! log -> r1: applied                             the oldest entry in flight; also `dropped`
//! raft -> r1: follow in t6                       another peer leads that term; also `lead t7`
//! placement -> r1: split at g                    wants a split there
//! log -> r1: split at g                          has split it: r1 keeps the keys below g
//! coordinator -> r1: lock a, the primary is a
//! coordinator -> r1: decide a=1 z=2              the first key is the primary
//! r1 -> r2: commit                               the oldest share that r1 has not delivered
//! r2 -> r1: done
//! region of lease 7 -> r1: missing
//! clock -> r1: 10 s later
//! ```

use std::collections::VecDeque;
use std::str::FromStr;

use braid_proto::pb::{Change, CommitRequest, LockToken, StoredLease, TxnShare};

use super::locking::{M, change, decide, lock, share};
use super::*;
use crate::eval::tests::script::request;

#[test]
fn the_scripts_say_what_happens() {
    braid_scripts::check("src/pipeline/tests/scripts", ScriptedRegions::new, ScriptedRegions::step);
}

/// The leaders of both regions.
struct ScriptedRegions([ScriptedLeader; 2]);

/// The leader of a region, and what it has asked others to do.
struct ScriptedLeader {
    name: &'static str,
    script: PipelineFixture,
    /// The senders of requests. The pipeline knows them by their positions.
    askers: Vec<String>,
    /// Numbering requests without an answer.
    numberings: VecDeque<BatchId>,
    /// Entries in flight.
    entries: VecDeque<(EntryId, Bytes)>,
    /// Shares for other regions.
    shares: VecDeque<Command>,
    /// An open question about a lease: the lease, and the name of the question.
    question: Option<(i64, u64)>,
    barrier: Option<BarrierId>,
    /// The newest lock that it has granted.
    token: Option<LockToken>,
    /// The applied records of leases.
    leases: BTreeMap<i64, StoredLease>,
    now: u64,
    said: Vec<String>,
}

impl ScriptedRegions {
    fn new() -> Self {
        let middle = user_key(b"m");
        let left = Region { id: 1, end: middle.clone(), epoch: Some(EPOCH), ..Region::default() };
        let right = Region { id: 2, start: middle, epoch: Some(EPOCH), ..Region::default() };
        Self([ScriptedLeader::new("r1", left), ScriptedLeader::new("r2", right)])
    }

    /// Delivers a message, and returns what the region says then.
    fn step(&mut self, line: &str) -> Vec<String> {
        let (from, rest) = line.split_once(" -> ").expect("SENDER -> REGION: MESSAGE");
        let (to, message) = rest.split_once(": ").expect("SENDER -> REGION: MESSAGE");
        let words: Vec<&str> = message.split_whitespace().collect();
        match words[..] {
            ["commit"] => {
                let share = self.leader(from).shares.pop_front().expect("a share to deliver");
                self.leader(to).ask(from, share);
            }
            ["done"] => {
                let share = self.leader(from).token.expect("a lock");
                self.leader(to).delivered(share);
            }
            ["decide", ref changes @ ..] => {
                let decision = decide(changes.iter().zip(0..).map(|(changed, sub)| self.share(changed, sub)).collect());
                self.leader(to).ask(from, decision);
            }
            _ => self.leader(to).hear(from, message, &words),
        }
        self.leader(to).said()
    }

    fn leader(&mut self, name: &str) -> &mut ScriptedLeader {
        self.0.iter_mut().find(|leader| leader.name == name).unwrap_or_else(|| panic!("there is no region {name}"))
    }

    /// The share of a transaction that creates a key, such as `a=1`.
    fn share(&mut self, changed: &str, sub: u32) -> TxnShare {
        let (key, value) = changed.split_once('=').expect("KEY=VALUE");
        let token = self.leader(if key < "m" { "r1" } else { "r2" }).token.expect("the key is locked");
        share(token, key, vec![change(key, value, 0)], vec![sub])
    }
}

impl ScriptedLeader {
    fn new(name: &'static str, region: Region) -> Self {
        Self {
            name,
            script: PipelineFixture::leading_region(region, 10),
            askers: Vec::new(),
            numberings: VecDeque::new(),
            entries: VecDeque::new(),
            shares: VecDeque::new(),
            question: None,
            barrier: None,
            token: None,
            leases: BTreeMap::new(),
            now: 0,
            said: Vec::new(),
        }
    }

    fn hear(&mut self, from: &str, message: &str, words: &[&str]) {
        match *words {
            ["after", revision] => self.numbered(number(revision)),
            ["applied"] => self.applied(),
            ["dropped"] => {
                let (entry, _) = self.entries.pop_front().expect("an entry in flight");
                self.script.end(entry, EntryOutcome::Dropped);
            }
            ["follow", "in", term] => {
                self.script.pipeline.on_follower(Term(number(term)), None, &mut self.script.effects);
            }
            ["lead", term] => {
                let locks = self.script.applied.1.values().cloned().collect();
                let leases = self.leases.clone().into_iter().collect();
                self.script.pipeline.on_leader(Term(number(term)), locks, leases, &mut self.script.effects);
                self.script.pump();
            }
            ["split", "at", key] if from == "placement" => {
                self.barrier =
                    self.script.pipeline.begin_barrier(BarrierCondition::NoLockAcross(user_key(key.as_bytes())));
                self.script.pump();
            }
            ["split", "at", key] => self.split(key),
            ["lock", key, "the", "primary", "is", primary] => {
                self.ask(from, lock(M, primary, &[key.trim_end_matches(',')], true));
            }
            ["missing"] => {
                let (lease, question) = self.question.take().expect("a question about a lease");
                let effects = &mut self.script.effects;
                self.script.pipeline.on_lease_registered(lease, question, RegisterOutcome::Missing, effects);
                self.script.pump();
            }
            [seconds, "s", "later"] => {
                self.now += 1_000 * number::<u64>(seconds);
                self.script.pipeline.set_time(self.now);
                self.script.pipeline.tick(&mut self.script.effects);
                self.script.pump();
            }
            ["grant", "lease", id, "for", ttl, "s"] => {
                self.ask(from, LeaseCommand::Grant { id: number(id), ttl: number(ttl) }.into());
            }
            ["get", key, revision] if revision.starts_with('@') => self.get(from, key, number(revision)),
            _ => self.ask(from, Command::Evaluate(request(message))),
        }
    }

    /// Takes work that was routed by the current epoch.
    fn ask(&mut self, from: &str, command: Command) {
        let (asker, epoch) = (self.asker(from), self.script.pipeline.region().region_epoch());
        self.script.pipeline.submit(asker, command, epoch, true, &mut self.script.effects);
        self.script.pump();
    }

    fn asker(&mut self, name: &str) -> u32 {
        self.askers.push(name.to_owned());
        self.askers.len() as u32 - 1
    }

    fn numbered(&mut self, newest: i64) {
        let batch = self.numberings.pop_front().expect("a numbering request");
        let unused = self.script.unused;
        self.script.numbered(batch, newest);
        if self.script.unused > unused {
            self.said.push(format!("{} leaves the numbers unused", self.name));
        }
    }

    fn applied(&mut self) {
        let (entry, data) = self.entries.pop_front().expect("an entry in flight");
        for row in RegionEntry::decode(data.clone()).expect("an entry").leases {
            match row.lease {
                Some(lease) => self.leases.insert(row.id, lease),
                None => self.leases.remove(&row.id),
            };
        }
        self.script.apply((entry, data));
    }

    /// Another region has done its share.
    fn delivered(&mut self, share: LockToken) {
        let record = self.token.expect("a record");
        self.script.pipeline.on_share_delivered(record, share);
        self.script.pump();
    }

    fn split(&mut self, key: &str) {
        let region = self.script.pipeline.region().clone();
        let version = region.region_epoch().version + 1;
        let left = Region { end: user_key(key.as_bytes()), epoch: Some(RegionEpoch { version, ..EPOCH }), ..region };
        self.script.pipeline.on_region(left, &mut self.script.effects);
        self.script.pipeline.end_barrier(self.barrier.take().expect("a barrier"));
        self.script.pump();
    }

    /// Reads `key` at `revision`, unless something has to happen first.
    fn get(&mut self, from: &str, key: &str, revision: i64) {
        let (range, reader) = (single(key), self.asker(from));
        let PipelineFixture { pipeline, applied, effects, .. } = &mut self.script;
        let in_flight = pipeline.in_flight(&range, revision).map(ReadBlocker::InFlight);
        let blocker = in_flight.or_else(|| pipeline.read_blocker(&range, revision, false));
        let said = match blocker {
            Some(ReadBlocker::InFlight(seq)) => {
                pipeline.wait_applied(seq, reader, effects);
                "wait for a write in flight".to_owned()
            }
            Some(ReadBlocker::Share(token) | ReadBlocker::Lock { token, .. }) => {
                pipeline.wait_unlocked(token, reader, effects);
                "wait for a lock".to_owned()
            }
            None => {
                let mut found = format!("no {key}");
                let read = applied.scan_at(&range, revision, &mut |_, record| {
                    found = format!("{key}={} @{}", text(&record.value), record.mod_revision);
                    ControlFlow::Continue(())
                });
                read.expect("readable data");
                found
            }
        };
        self.said.push(format!("{} -> {from}: {said}", self.name));
    }

    // ------------------------------------------------------------ what it says

    /// Takes out everything that it has said since the last step.
    fn said(&mut self) -> Vec<String> {
        for effect in std::mem::take(&mut self.script.effects) {
            let (to, message) = self.describe(effect);
            self.said.push(format!("{} -> {to}: {message}", self.name));
        }
        std::mem::take(&mut self.said)
    }

    /// The recipient of an effect, and the message.
    fn describe(&mut self, effect: Effect<u32, u32>) -> (String, String) {
        match effect {
            Effect::RequestRevisions { batch, count } => {
                self.numberings.push_back(batch);
                let asked = match count {
                    0 => "a bound".to_owned(),
                    1 => "a number".to_owned(),
                    _ => format!("{count} numbers"),
                };
                ("sequencer".to_owned(), asked)
            }
            Effect::Propose { entry, data, .. } => {
                let written = written(&data);
                self.entries.push_back((entry, data));
                ("log".to_owned(), written)
            }
            Effect::ConfirmLeader { to, answer: response, .. } => {
                (self.askers[to as usize].clone(), format!("{}, if I still lead", self.answer(response)))
            }
            Effect::Reply { to, answer: response } => (self.askers[to as usize].clone(), self.answer(response)),
            Effect::Wake { reader, woken } => {
                let woken = match woken {
                    WakeReason::Applied => "it is applied",
                    WakeReason::Retry => "ask again",
                    WakeReason::Lost => "ask elsewhere",
                };
                (self.askers[reader as usize].clone(), woken.to_owned())
            }
            Effect::Drained(_) => ("placement".to_owned(), "nothing is in flight".to_owned()),
            Effect::DeliverShare { txn, revision, share, .. } => {
                let to = format!("r{}", share.token.unwrap_or_default().region_id);
                let message = format!("commit @{revision} {}", changed(&share.changes));
                self.shares.push_back(Command::Commit(CommitRequest { txn: Some(txn), revision, share: Some(share) }));
                (to, message)
            }
            Effect::RegisterLease { question, lease, .. } => {
                self.question = Some((lease, question));
                (format!("region of lease {lease}"), "does it exist?".to_owned())
            }
            other => panic!("no words for {other:?}"),
        }
    }

    fn answer(&mut self, response: RegionResponse) -> String {
        match &response.result {
            Some(region_response::Result::Lock(lock)) if lock.token.is_some() => {
                self.token = lock.token;
                "locked".to_owned()
            }
            Some(region_response::Result::Decide(decided)) => format!("decided @{}", decided.revision),
            Some(region_response::Result::Commit(_)) => "done".to_owned(),
            Some(region_response::Result::GrantLease(_)) => "granted".to_owned(),
            Some(region_response::Result::Error(error)) => error.message.clone(),
            _ => describe_answer(response),
        }
    }
}

/// What an entry writes.
fn written(data: &Bytes) -> String {
    let entry = RegionEntry::decode(data.clone()).expect("an entry");
    let txns = entry.txns.iter().map(|txn| format!("@{} {}", txn.revision, changed(&txn.changes)));
    let locks = entry.locks.iter().map(|row| match &row.lock {
        Some(lock) if lock.revision == 0 => format!("lock {}", text(&row.key[1..])),
        Some(lock) => format!("record of @{}", lock.revision),
        None => format!("delete the lock or record of {}", text(&row.key[1..])),
    });
    let leases = entry.leases.iter().map(|row| match &row.lease {
        Some(lease) => format!("lease {} for {} s", row.id, lease.ttl),
        None => format!("delete lease {}", row.id),
    });
    txns.chain(locks).chain(leases).collect::<Vec<_>>().join("; ")
}

fn changed(changes: &[Change]) -> String {
    let changes = changes.iter().map(|change| match (text(&change.key[1..]), change.lease) {
        (key, _) if change.delete => format!("delete {key}"),
        (key, 0) => format!("{key}={}", text(&change.value)),
        (key, lease) => format!("{key}={} with lease {lease}", text(&change.value)),
    });
    changes.collect::<Vec<_>>().join(", ")
}

/// The number in a word such as `10`, `@10` or `t6`.
fn number<T: FromStr>(word: &str) -> T {
    word.trim_start_matches(['@', 't']).parse().unwrap_or_else(|_| panic!("there is no number in {word}"))
}
