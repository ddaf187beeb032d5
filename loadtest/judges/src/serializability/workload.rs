//! The next request of a client: a mix that makes clients conflict on few keys, spread over many regions.
//!
//! - puts, gets and deletes of one key;
//! - ranges, counts, pages and deletes over several regions;
//! - reads of one or many keys at old revisions;
//! - transactions on one to four keys in different regions: compare-and-swap with a recent or an old state, compares with revisions that
//!   are about to be assigned, writes together with deletes and reads of both;
//! - transfers between accounts, whose sum never changes, and reads of all accounts;
//! - with [`RequestGenerator::with_range_compares`], transactions that compare ranges over several regions, and then put, delete or read.
//!
//! There are a few keys under each prefix. The first prefixes are for keys that are created and deleted, the last third for accounts, which
//! are never deleted.

use std::collections::{BTreeSet, HashMap};

use anyhow::ensure;
use braid_proto::etcd::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use braid_proto::etcd::etcdserverpb::request_op::Request as OpRequest;
use braid_proto::etcd::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
use bytes::Bytes;

use super::bank_invariant::balance;
use super::history::Accounts;
use crate::ranges::{prefix_end, range};
use crate::{KvOpRequest, KvOpResponse, Random};

/// The initial balance of each account.
const START: i64 = 1_000;
/// How far back reads at old revisions go.
const BACK_MAX: i64 = 500;

/// The keys.
#[derive(Debug, Clone)]
pub struct WorkloadKeys {
    /// Prefixes of the keys that are created and deleted, in their order.
    prefixes: Vec<Bytes>,
    /// Keys under each prefix.
    per_prefix: u64,
    /// Accounts, in their order.
    accounts: Vec<Bytes>,
}

impl WorkloadKeys {
    /// Keys under at least two prefixes, `per_prefix` under each. Give a prefix in each region.
    pub fn new(prefixes: &[String], per_prefix: u64) -> anyhow::Result<Self> {
        let prefixes: BTreeSet<&str> = prefixes.iter().map(String::as_str).collect();
        let clash = prefixes.iter().zip(prefixes.iter().skip(1)).find(|(a, b)| b.starts_with(**a));
        ensure!(clash.is_none(), "one prefix must not start with another: {clash:?}");
        ensure!(prefixes.len() >= 2 && !prefixes.contains(""), "give at least two prefixes that are not empty");
        ensure!((2..=30).contains(&per_prefix), "there must be 2 to 30 keys for each prefix");
        let free = (prefixes.len() * 2 / 3).max(1);
        let names: Vec<Bytes> = prefixes.into_iter().map(|prefix| Bytes::copy_from_slice(prefix.as_bytes())).collect();
        let (free, bank) = names.split_at(free);
        let accounts: Vec<Bytes> =
            bank.iter().flat_map(|prefix| (0..per_prefix).map(|number| name(prefix, number))).collect();
        // etcd's limit of operations in a transaction. One transaction fills all accounts.
        ensure!(accounts.len() <= 128, "{} accounts are more than a transaction can write", accounts.len());
        Ok(Self { prefixes: free.to_vec(), per_prefix, accounts })
    }

    /// The accounts and their sum.
    pub fn accounts(&self) -> Accounts {
        let count = i64::try_from(self.accounts.len()).expect("at most 128");
        Accounts { keys: self.accounts.iter().cloned().collect(), total: START * count }
    }

    /// The very first request: it opens the accounts.
    pub fn open_accounts(&self) -> KvOpRequest {
        let puts = self.accounts.iter().enumerate();
        let success = puts.map(|(at, key)| put_op(key, format!("open.{at}={START}"), false)).collect();
        KvOpRequest::Txn(TxnRequest { success, ..TxnRequest::default() })
    }

    fn key(&self, prefix: usize, number: u64) -> Bytes {
        name(&self.prefixes[prefix], number)
    }
}

fn name(prefix: &[u8], number: u64) -> Bytes {
    [prefix, format!("{number:02}").as_bytes()].concat().into()
}

/// The requests of one client.
#[derive(Debug)]
pub struct RequestGenerator {
    keys: WorkloadKeys,
    random: Random,
    client: u32,
    /// Number of the last request.
    number: u32,
    /// Values in the current request.
    values: u32,
    /// Revision at which the store was empty.
    base: i64,
    /// Newest revision seen.
    newest: i64,
    /// The last known mod_revisions; 0 for missing keys.
    known: HashMap<Bytes, i64>,
    /// Why the last request was sent.
    purpose: FollowUpAction,
    /// A request that follows from the last answer.
    next: Option<KvOpRequest>,
    /// Whether some transactions compare ranges.
    range_compares: bool,
}

#[derive(Debug, Clone)]
enum FollowUpAction {
    /// No follow-up.
    Itself,
    /// To swap the values of these keys.
    Swap(Vec<Bytes>),
    /// To move money from one account to the other.
    Transfer([Bytes; 2]),
}

impl RequestGenerator {
    /// The requests of one client. They differ between clients and between seeds.
    pub fn new(keys: WorkloadKeys, seed: u64, client: u32, base: i64) -> Self {
        Self {
            keys,
            random: Random::new(seed, u64::from(client)),
            client,
            number: 0,
            values: 0,
            base,
            newest: base,
            known: HashMap::new(),
            purpose: FollowUpAction::Itself,
            next: None,
            range_compares: false,
        }
    }

    /// Also draws transactions that compare ranges of keys. A seed then draws other requests than without them.
    #[must_use]
    pub fn with_range_compares(self) -> Self {
        Self { range_compares: true, ..self }
    }

    /// The next request and its number.
    pub fn draw(&mut self) -> (u32, KvOpRequest) {
        self.number += 1;
        self.values = 0;
        self.purpose = FollowUpAction::Itself;
        let request = match self.next.take() {
            Some(request) => request,
            None => self.fresh(),
        };
        (self.number, request)
    }

    /// Evaluates the answer to the last request.
    pub fn on_response(&mut self, request: &KvOpRequest, response: &KvOpResponse, revision: i64) {
        self.newest = self.newest.max(revision);
        let past = matches!(request, KvOpRequest::Range(range) if range.revision > 0);
        if past {
            return;
        }
        for record in response.records() {
            self.known.insert(record.key.clone(), record.mod_revision);
        }
        if response.mutated() {
            for put in request.puts() {
                self.known.insert(put.key.clone(), revision);
            }
        }
        match std::mem::replace(&mut self.purpose, FollowUpAction::Itself) {
            FollowUpAction::Itself => {}
            FollowUpAction::Swap(keys) => {
                let seen = response.records();
                let seen = |key: &Bytes| seen.iter().find(|record| record.key == *key).map_or(0, |it| it.mod_revision);
                let compare: Vec<_> = keys.iter().map(|key| unchanged(key, seen(key))).collect();
                self.values = 0;
                self.number += 1;
                self.next = Some(self.swap(compare, &keys));
                self.number -= 1;
            }
            FollowUpAction::Transfer(pair) => {
                let records = response.records();
                if let [from, to] = records[..] {
                    let amount = 1 + i64::try_from(self.random.below(50)).expect("small");
                    let balances = [from, to].map(|record| balance(&record.value).unwrap_or(0));
                    let compare = vec![unchanged(&pair[0], from.mod_revision), unchanged(&pair[1], to.mod_revision)];
                    let label = |sub: u32| format!("{}.{}.{sub}", self.client, self.number + 1);
                    let puts = vec![
                        put_op(&pair[0], format!("{}={}", label(0), balances[0] - amount), true),
                        put_op(&pair[1], format!("{}={}", label(1), balances[1] + amount), true),
                    ];
                    self.next = Some(KvOpRequest::Txn(TxnRequest { compare, success: puts, failure: Vec::new() }));
                }
            }
        }
    }

    fn fresh(&mut self) -> KvOpRequest {
        // Without the option no number is drawn here, so that recorded seeds keep their requests.
        if self.range_compares && self.random.below(8) == 0 {
            return if self.random.below(4) == 0 { self.sweep() } else { self.guarded() };
        }
        match self.random.below(100) {
            0..22 => {
                let key = self.key();
                KvOpRequest::Put(PutRequest { value: self.value(), key, prev_kv: self.coin(), ..PutRequest::default() })
            }
            22..34 => KvOpRequest::Range(RangeRequest { key: self.any_key(), ..RangeRequest::default() }),
            34..37 => {
                let key = self.any_key();
                KvOpRequest::Range(RangeRequest { key, revision: self.old_revision(), ..RangeRequest::default() })
            }
            37..40 => {
                let area = self.area();
                KvOpRequest::Range(RangeRequest { revision: self.old_revision(), ..area })
            }
            40..48 => KvOpRequest::Range(self.area()),
            48..55 => KvOpRequest::DeleteRange(DeleteRangeRequest {
                key: self.key(),
                prev_kv: self.coin(),
                ..Default::default()
            }),
            55..58 => {
                let RangeRequest { key, range_end, .. } = self.span();
                KvOpRequest::DeleteRange(DeleteRangeRequest { key, range_end, prev_kv: self.coin() })
            }
            58..68 => {
                let keys = self.some_keys(4);
                let success = keys.iter().map(get_op).collect();
                self.purpose = FollowUpAction::Swap(keys);
                KvOpRequest::Txn(TxnRequest { success, ..TxnRequest::default() })
            }
            68..71 => {
                let keys = self.some_keys(2);
                let compare = keys.iter().map(|key| self.compare_future_revision(key)).collect();
                self.swap(compare, &keys)
            }
            71..74 => {
                let keys = self.some_keys(4);
                let known = |key: &Bytes| self.known.get(key).copied().unwrap_or(0);
                let compare = keys.iter().map(|key| unchanged(key, known(key))).collect();
                self.swap(compare, &keys)
            }
            74..80 => self.mixed(),
            80..92 => self.transfer(),
            92..97 => {
                let mut keys = self.some_keys(8);
                keys.extend((0..4).map(|_| self.any_key()));
                let success = keys.iter().map(get_op).collect();
                KvOpRequest::Txn(TxnRequest { success, ..TxnRequest::default() })
            }
            _ => {
                let accounts = &self.keys.accounts;
                let end = prefix_end(&accounts[accounts.len() - 1]);
                KvOpRequest::Range(range(accounts[0].clone(), end))
            }
        }
    }

    /// Compares a key with a revision that a write in progress may get.
    fn compare_future_revision(&mut self, key: &Bytes) -> Compare {
        use CompareResult::{Equal, Greater, Less, NotEqual};
        let result = [Equal, Greater, Less, NotEqual][self.random.below(4) as usize].into();
        Compare { result, ..unchanged(key, self.newest + 1 + self.random.below(4).cast_signed()) }
    }

    /// Puts all keys if the compares hold, otherwise reads them.
    fn swap(&mut self, compare: Vec<Compare>, keys: &[Bytes]) -> KvOpRequest {
        let success = keys.iter().map(|key| put_op(key, self.value(), true)).collect();
        KvOpRequest::Txn(TxnRequest { compare, success, failure: keys.iter().map(get_op).collect() })
    }

    /// Puts and a delete in one transaction, with reads before and after.
    fn mixed(&mut self) -> KvOpRequest {
        let mut keys = self.some_keys(4);
        let gone = keys.pop().expect("at least one key");
        let whole = self.area();
        let mut success = vec![range_op(whole.clone())];
        success.push(delete_op(DeleteRangeRequest { key: gone, prev_kv: self.coin(), ..Default::default() }));
        for key in &keys {
            let value = self.value();
            success.push(put_op(key, value, self.coin()));
        }
        success.push(range_op(whole));
        KvOpRequest::Txn(TxnRequest { success, ..TxnRequest::default() })
    }

    /// Compares the values in a range, which holds unless the range is empty, and deletes that range or a wider one without
    /// `prev_kv`. A region may answer the compare with one key that stands for all, but the delete needs every key.
    fn sweep(&mut self) -> KvOpRequest {
        use CompareResult::{Greater, Less, NotEqual};
        let span = self.span();
        // Every value starts with a digit.
        let (result, value) = [(Greater, "!"), (Less, "~"), (NotEqual, "!")][self.random.below(3) as usize];
        let value = TargetUnion::Value(Bytes::from_static(value.as_bytes()));
        let compare = vec![compare_range(span.clone(), CompareTarget::Value, result, value)];
        let prefixes = &self.keys.prefixes;
        let all = range(prefixes[0].clone(), prefix_end(&prefixes[prefixes.len() - 1]));
        let RangeRequest { key, range_end, .. } = if self.random.below(4) == 0 { all } else { span };
        let success = vec![delete_op(DeleteRangeRequest { key, range_end, prev_kv: false })];
        KvOpRequest::Txn(TxnRequest { compare, success, failure: Vec::new() })
    }

    /// One or two compares of ranges that decide between puts, a delete and reads.
    ///
    /// No branch has two deletes: if answers are lost, the judge could not tell in which order a watch must show them.
    fn guarded(&mut self) -> KvOpRequest {
        let count = 1 + self.random.below(2);
        let compare: Vec<_> = (0..count).map(|_| self.range_compare()).collect();
        let (success, failure) = match self.random.below(4) {
            0 => (range_op(self.area()), range_op(self.area())),
            1 => {
                let RangeRequest { key, range_end, .. } = self.span();
                let delete = delete_op(DeleteRangeRequest { key, range_end, prev_kv: self.coin() });
                (delete, put_op(&self.key(), self.value(), self.coin()))
            }
            _ => {
                let keys = self.some_keys(3);
                return self.swap(compare, &keys);
            }
        };
        KvOpRequest::Txn(TxnRequest { compare, success: vec![success], failure: vec![failure] })
    }

    /// A compare of a range that often holds for some of its keys only.
    fn range_compare(&mut self) -> Compare {
        use CompareResult::{Equal, Greater, Less, NotEqual};
        let result = [Equal, Greater, Less, NotEqual][self.random.below(4) as usize];
        // A recent revision, one that a write in progress may get, or that of an empty range.
        let recent = (self.newest + 3 - self.random.below(24).cast_signed()).max(0);
        let revision = if self.random.below(6) == 0 { 0 } else { recent };
        let (target, with) = match self.random.below(4) {
            0 => (CompareTarget::Version, TargetUnion::Version(self.random.below(4).cast_signed())),
            1 => (CompareTarget::Create, TargetUnion::CreateRevision(revision)),
            2 => (CompareTarget::Mod, TargetUnion::ModRevision(revision)),
            // Values start with the number of their client, so this one lies among them.
            _ => (CompareTarget::Value, TargetUnion::Value(self.value())),
        };
        compare_range(self.span(), target, result, with)
    }

    fn transfer(&mut self) -> KvOpRequest {
        let count = self.keys.accounts.len() as u64;
        let from = self.random.below(count);
        let to = (from + 1 + self.random.below(count - 1)) % count;
        let pair = [from, to].map(|at| self.keys.accounts[at as usize].clone());
        let success = pair.iter().map(get_op).collect();
        self.purpose = FollowUpAction::Transfer(pair);
        KvOpRequest::Txn(TxnRequest { success, ..TxnRequest::default() })
    }

    /// A range over several prefixes, sometimes as a page or a count.
    fn area(&mut self) -> RangeRequest {
        let span = self.span();
        match self.random.below(10) {
            0 | 1 => RangeRequest { limit: 1 + self.random.below(8).cast_signed(), ..span },
            2 => RangeRequest { count_only: true, ..span },
            _ => span,
        }
    }

    /// From one prefix of created and deleted keys to the same or a later one.
    fn span(&mut self) -> RangeRequest {
        let count = self.keys.prefixes.len() as u64;
        let [a, b] = [self.random.below(count), self.random.below(count)].map(|at| at as usize);
        let (first, last) = (a.min(b), a.max(b));
        if self.coin() {
            // Part of both prefixes, so that the ends are inside regions.
            let numbers = [self.random.below(self.keys.per_prefix), self.random.below(self.keys.per_prefix)];
            let (start, end) = (self.keys.key(first, numbers[0]), self.keys.key(last, numbers[1]));
            if start < end {
                return range(start, end);
            }
        }
        range(self.keys.prefixes[first].clone(), prefix_end(&self.keys.prefixes[last]))
    }

    /// A key that is created and deleted.
    fn key(&mut self) -> Bytes {
        let prefix = self.random.below(self.keys.prefixes.len() as u64) as usize;
        let number = self.random.below(self.keys.per_prefix);
        self.keys.key(prefix, number)
    }

    fn any_key(&mut self) -> Bytes {
        if self.random.below(4) > 0 {
            return self.key();
        }
        let account = self.random.below(self.keys.accounts.len() as u64);
        self.keys.accounts[account as usize].clone()
    }

    /// One to `most` different keys that are created and deleted.
    fn some_keys(&mut self, most: u64) -> Vec<Bytes> {
        let count = 1 + self.random.below(most);
        let keys: BTreeSet<Bytes> = (0..count).map(|_| self.key()).collect();
        keys.into_iter().collect()
    }

    fn old_revision(&mut self) -> i64 {
        let back = (self.newest - self.base).min(BACK_MAX);
        self.newest - self.random.below(back.unsigned_abs() + 1).cast_signed()
    }

    /// A value that no other request puts.
    fn value(&mut self) -> Bytes {
        let value = format!("{}.{}.{}", self.client, self.number, self.values);
        self.values += 1;
        value.into()
    }

    fn coin(&mut self) -> bool {
        self.random.below(2) == 0
    }
}

fn unchanged(key: &Bytes, revision: i64) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key: key.clone(),
        range_end: Bytes::new(),
        target_union: Some(TargetUnion::ModRevision(revision)),
    }
}

fn compare_range(span: RangeRequest, target: CompareTarget, result: CompareResult, with: TargetUnion) -> Compare {
    let RangeRequest { key, range_end, .. } = span;
    Compare { result: result.into(), target: target.into(), key, range_end, target_union: Some(with) }
}

fn get_op(key: &Bytes) -> RequestOp {
    range_op(RangeRequest { key: key.clone(), ..RangeRequest::default() })
}

fn range_op(range: RangeRequest) -> RequestOp {
    RequestOp { request: Some(OpRequest::RequestRange(range)) }
}

fn put_op(key: &Bytes, value: impl Into<Bytes>, prev_kv: bool) -> RequestOp {
    let put = PutRequest { key: key.clone(), value: value.into(), prev_kv, ..PutRequest::default() };
    RequestOp { request: Some(OpRequest::RequestPut(put)) }
}

fn delete_op(delete: DeleteRangeRequest) -> RequestOp {
    RequestOp { request: Some(OpRequest::RequestDeleteRange(delete)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_spread_and_accounts_are_out_of_reach_of_deletes() {
        let prefixes = ["!a/", "/b/", "~h/"].map(str::to_owned);
        let keys = WorkloadKeys::new(&prefixes, 4).unwrap();
        assert_eq!(keys.prefixes, ["!a/", "/b/"]);
        assert_eq!(keys.accounts().total, 4 * START);
        let mut generator = RequestGenerator::new(keys, 1, 0, 1);
        for _ in 0..1_000 {
            let span = generator.span();
            assert!(span.key < span.range_end && span.range_end[..] <= b"/b0"[..], "{span:?}");
        }
    }

    #[test]
    fn impossible_keys_are_refused() {
        let keys = |prefixes: &[&str], count| {
            WorkloadKeys::new(&prefixes.iter().map(|&prefix| prefix.to_owned()).collect::<Vec<_>>(), count).map(drop)
        };
        assert!(keys(&["a", "b"], 2).is_ok());
        for (prefixes, count) in
            [(&["a"][..], 2), (&["a", ""], 2), (&["a", "ab"], 2), (&["a", "b"], 1), (&["a", "b"], 31)]
        {
            assert!(keys(prefixes, count).is_err(), "{prefixes:?} {count}");
        }
    }
}
