//! The keys that a workload uses, their order, and the values that it writes.

use std::fmt;
use std::str::FromStr;

use anyhow::Context;
use braid_judges::Random;
use bytes::{BufMut, Bytes, BytesMut};
use indicatif::ProgressBar;

use crate::client::{EndpointAddress, prefix_end, range};
use crate::loader::{Loader, LoaderReport};
use crate::session::{SessionPool, SessionRetryPolicy};

use braid_proto::etcd::etcdserverpb::RangeRequest;

mod zipf;

use zipf::Zipf;

/// Digits of a key's number. They are fixed, so that key order is the order of the numbers.
const DIGITS: usize = 10;

/// Size of the random bytes that all values of one worker are taken from.
const POOL_BYTES: usize = 64 << 10;

/// A worker's keys are taken from pieces of this size: one allocation for a few thousand keys.
const PIECE_BYTES: usize = 64 << 10;

/// Numbered keys under one prefix, with values of one size.
#[derive(Debug, Clone)]
pub struct KeySpace {
    /// Prefix of all keys.
    pub prefix: String,
    /// How many keys.
    pub count: u64,
    pub value_bytes: usize,
}

impl KeySpace {
    /// Bytes of one key with its value.
    pub fn entry_bytes(&self) -> u64 {
        (self.prefix.len() + DIGITS + self.value_bytes) as u64
    }

    /// Checks what other code relies on.
    pub fn check(&self) -> anyhow::Result<()> {
        anyhow::ensure!(!self.prefix.is_empty(), "the key prefix must not be empty");
        anyhow::ensure!(self.count > 0, "there must be at least one key");
        anyhow::ensure!(self.count <= 10u64.pow(DIGITS as u32), "more keys than {DIGITS} digits can number");
        Ok(())
    }

    /// Writes the key with this number.
    fn put_key(&self, out: &mut BytesMut, number: u64) {
        out.put_slice(self.prefix.as_bytes());
        let mut digits = [b'0'; DIGITS];
        let mut rest = number;
        for digit in digits.iter_mut().rev() {
            *digit = b'0' + (rest % 10) as u8;
            rest /= 10;
        }
        out.put_slice(&digits);
    }

    pub fn key(&self, number: u64) -> Bytes {
        let mut out = BytesMut::with_capacity(self.prefix.len() + DIGITS);
        self.put_key(&mut out, number);
        out.freeze()
    }

    /// Flags with which a new braid cluster splits these keys evenly into regions.
    pub fn split_flags(&self, regions: u64) -> Vec<String> {
        let cut = |part: u64| (u128::from(self.count) * u128::from(part) / u128::from(regions)) as u64;
        let cuts: Vec<_> = (1..regions).map(|part| format!("{}{:0DIGITS$}", self.prefix, cut(part))).collect();
        match cuts.is_empty() {
            true => Vec::new(),
            false => vec!["--initial-split-keys".into(), cuts.join(",")],
        }
    }

    /// How many keys of the key space (and others under its prefix) the cluster has.
    pub async fn present(&self, pool: &SessionPool) -> anyhow::Result<u64> {
        let prefix = Bytes::copy_from_slice(self.prefix.as_bytes());
        let end = prefix_end(&prefix);
        let reply = pool.session(0).call(RangeRequest { count_only: true, ..range(prefix, end) }).await?;
        u64::try_from(reply.count).context("the server counted fewer than no keys")
    }

    /// Puts every key once.
    pub async fn fill(&self, loader: &Loader, seed: u64, bar: &ProgressBar) -> anyhow::Result<LoaderReport> {
        loader.load(self.count, self.entries(seed), bar).await
    }

    /// The same with transactions, which is far faster.
    pub async fn fill_in_bulk(&self, loader: &Loader, seed: u64, bar: &ProgressBar) -> anyhow::Result<LoaderReport> {
        // etcd's default limits are 128 operations and 1.5 MiB.
        let at_once = ((1 << 20) / self.entry_bytes()).clamp(1, 128);
        loader.load_by(at_once, self.count, self.entries(seed), bar).await
    }

    /// Reads every key once through each endpoint, to warm the servers' caches.
    pub async fn read_all(&self, endpoints: &[EndpointAddress]) -> anyhow::Result<()> {
        let page = ((1 << 20) / self.entry_bytes()).max(1);
        // Each server reads its own replica. Behind a single proxy, the leaders serve all reads.
        let (pool, serializable) = (SessionPool::new(endpoints, 1, SessionRetryPolicy::default()), endpoints.len() > 1);
        for first in (0..self.count).step_by(page as usize) {
            let request = RangeRequest { serializable, ..range(self.key(first), self.key(first + page)) };
            for endpoint in 0..endpoints.len() {
                pool.session(endpoint).call(request.clone()).await?;
            }
        }
        Ok(())
    }

    fn entries(&self, seed: u64) -> impl Fn(u64) -> (Bytes, Bytes) + use<> {
        let space = self.clone();
        move |number| (space.key(number), Random::new(seed, number).bytes(space.value_bytes).into())
    }
}

/// The order in which keys are selected.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Distribution {
    /// Every key equally often, in random order.
    Uniform,
    /// One after the other; workers start at evenly distributed keys.
    Sequential,
    /// A few keys often and most of them rarely, by Zipf's law with this exponent. The popular keys are the same for all workers, and
    /// distributed over the key space.
    Zipf(f64),
}

/// Exponent of `zipf` without a number: a common choice, close to the access patterns of caches and shops.
const ZIPF_EXPONENT: f64 = 0.99;

impl FromStr for Distribution {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match (text, text.strip_prefix("zipf:")) {
            ("uniform", _) => Ok(Self::Uniform),
            ("sequential", _) => Ok(Self::Sequential),
            ("zipf", _) => Ok(Self::Zipf(ZIPF_EXPONENT)),
            (_, Some(exponent)) => match exponent.parse::<f64>() {
                Ok(exponent) if exponent > 0.0 && exponent <= 10.0 => Ok(Self::Zipf(exponent)),
                _ => Err(format!("{text:?}: the exponent must be above 0 and at most 10, as in zipf:1.2")),
            },
            _ => Err(format!("{text:?} is not one of uniform, sequential, zipf, zipf:EXPONENT")),
        }
    }
}

impl fmt::Display for Distribution {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Uniform => f.write_str("uniform"),
            Self::Sequential => f.write_str("sequential"),
            Self::Zipf(exponent) => write!(f, "zipf:{exponent}"),
        }
    }
}

/// One worker's keys and values. Creates them without an allocation for each.
#[derive(Debug)]
pub struct KeyPicker {
    space: KeySpace,
    order: DistributionState,
    random: Random,
    /// The worker's own key.
    own: u64,
    piece: BytesMut,
    values: Bytes,
}

/// A distribution with its state.
#[derive(Debug)]
enum DistributionState {
    Uniform,
    Sequential { next: u64 },
    Zipf(Zipf),
}

impl KeyPicker {
    /// The picker of one of `workers` workers.
    pub fn new(space: &KeySpace, distribution: Distribution, seed: u64, worker: usize, workers: usize) -> Self {
        let mut random = Random::new(seed, worker as u64);
        let own = (u128::from(space.count) * worker as u128 / workers as u128) as u64;
        let values = Bytes::from(random.bytes(POOL_BYTES + space.value_bytes));
        let order = match distribution {
            Distribution::Uniform => DistributionState::Uniform,
            Distribution::Sequential => DistributionState::Sequential { next: own },
            Distribution::Zipf(exponent) => DistributionState::Zipf(Zipf::new(space.count, exponent)),
        };
        Self { space: space.clone(), order, random, own, piece: BytesMut::new(), values }
    }

    /// The next key.
    pub fn key(&mut self) -> Bytes {
        self.numbered_key().1
    }

    /// The next key, with its number.
    pub fn numbered_key(&mut self) -> (u64, Bytes) {
        let number = self.number();
        (number, self.cut(number))
    }

    /// The number of the next key.
    pub fn number(&mut self) -> u64 {
        match &mut self.order {
            DistributionState::Uniform => self.random.below(self.space.count),
            DistributionState::Sequential { next } => {
                let number = *next;
                *next = (number + 1) % self.space.count;
                number
            }
            DistributionState::Zipf(zipf) => zipf.draw(&mut self.random),
        }
    }

    /// The key that only this worker writes, if there are at least as many keys as workers. These keys are distributed evenly over the key
    /// space, so that they are in all of its regions.
    pub fn own_key(&mut self) -> Bytes {
        self.cut(self.own)
    }

    /// The keys that it selects from.
    pub fn space(&self) -> &KeySpace {
        &self.space
    }

    /// An additional key that only this worker uses: number `turn` of `turns`, which are distributed evenly over the key space. It never
    /// equals a numbered key.
    pub fn beside(&self, worker: usize, turn: u64, turns: u64) -> Bytes {
        let step = u128::from(self.space.count) * u128::from(turn % turns) / u128::from(turns);
        let number = (u128::from(self.own) + step) % u128::from(self.space.count);
        format!("{}{number:0DIGITS$}/{worker}", self.space.prefix).into()
    }

    /// The next value to write. Incompressible.
    pub fn value(&mut self) -> Bytes {
        let start = self.random.below(POOL_BYTES as u64) as usize;
        self.values.slice(start..start + self.space.value_bytes)
    }

    /// A number below `bound`, for the workload's own random choices.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.random.below(bound)
    }

    fn cut(&mut self, number: u64) -> Bytes {
        let bytes = self.space.prefix.len() + DIGITS;
        if self.piece.capacity() < bytes {
            self.piece = BytesMut::with_capacity(PIECE_BYTES.max(bytes));
        }
        self.space.put_key(&mut self.piece, number);
        self.piece.split().freeze()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    fn space(count: u64) -> KeySpace {
        KeySpace { prefix: "bench/".into(), count, value_bytes: 100 }
    }

    #[test]
    fn key_order_is_number_order() {
        let space = space(1_000);
        assert_eq!(space.key(7)[..], b"bench/0000000007"[..]);
        assert!((1..1_000).all(|number| space.key(number - 1) < space.key(number)));
    }

    #[test]
    fn pickers_are_deterministic_and_differ_between_workers() {
        let keys = |worker| {
            let mut picker = KeyPicker::new(&space(1_000), Distribution::Uniform, 1, worker, 4);
            (0..50).map(|_| (picker.key(), picker.value())).collect::<Vec<_>>()
        };
        assert_eq!(keys(0), keys(0));
        assert_ne!(keys(0), keys(1));
        assert!(keys(0).iter().all(|(_, value)| value.len() == 100));
    }

    #[test]
    fn a_sequential_picker_walks_all_keys_and_starts_again() {
        let mut picker = KeyPicker::new(&space(5), Distribution::Sequential, 1, 1, 2);
        let numbers: Vec<_> = (0..6).map(|_| picker.key()[15] - b'0').collect();
        assert_eq!(numbers, [2, 3, 4, 0, 1, 2]);
    }

    #[test]
    fn own_keys_differ_and_are_spread() {
        let own = |worker| KeyPicker::new(&space(1_000), Distribution::Uniform, 1, worker, 64).own_key();
        let keys: HashSet<_> = (0..64).map(own).collect();
        assert_eq!(keys.len(), 64);
        assert!(keys.contains(&space(1_000).key(500)));
    }

    #[test]
    fn keys_survive_the_change_of_the_piece() {
        let mut picker = KeyPicker::new(&space(1_000_000), Distribution::Sequential, 1, 0, 1);
        let keys: Vec<_> = (0..2 * PIECE_BYTES / 16).map(|_| picker.key()).collect();
        assert!(keys.windows(2).all(|pair| pair[0] < pair[1] && pair[1].len() == 16));
    }

    #[test]
    fn keys_beside_the_numbered_ones_are_a_workers_own_and_spread() {
        let pickers = [0, 1].map(|worker| KeyPicker::new(&space(1_000), Distribution::Uniform, 1, worker, 2));
        let keys: HashSet<_> =
            (0..8).map(|i| (i % 2, i / 2)).map(|(w, turn)| pickers[w].beside(w, turn as u64, 4)).collect();
        assert_eq!(keys.len(), 8);
        assert!(keys.contains(&b"bench/0000000250/0"[..]) && keys.contains(&b"bench/0000000250/1"[..]), "{keys:?}");
        assert_eq!(pickers[0].beside(0, 5, 4), pickers[0].beside(0, 1, 4));
    }

    #[test]
    fn distributions_are_read_as_they_are_written() {
        for name in ["uniform", "sequential", "zipf:1.2"] {
            assert_eq!(name.parse::<Distribution>().unwrap().to_string(), name);
        }
        assert_eq!("zipf".parse(), Ok(Distribution::Zipf(ZIPF_EXPONENT)));
        for bad in ["zipf:0", "zipf:x", "random"] {
            assert!(bad.parse::<Distribution>().is_err(), "{bad}");
        }
    }

    #[test]
    fn a_zipf_picker_wants_few_keys_often() {
        let mut picker = KeyPicker::new(&space(1_000), Distribution::Zipf(0.99), 1, 0, 4);
        let mut seen = vec![0; 1_000];
        (0..10_000).for_each(|_| seen[picker.number() as usize] += 1);
        seen.sort_unstable();
        // By this law, the ten most popular keys of a thousand get 39% of the requests.
        assert!((3_400..4_400).contains(&seen[990..].iter().sum::<i32>()), "{:?}", &seen[990..]);
    }

    #[test]
    fn regions_are_cut_at_keys() {
        assert_eq!(space(100).split_flags(1), Vec::<String>::new());
        let want = ["--initial-split-keys", "bench/0000000025,bench/0000000050,bench/0000000075"];
        assert_eq!(space(100).split_flags(4), want);
    }

    #[test]
    fn impossible_key_spaces_are_refused() {
        assert!(space(0).check().is_err());
        assert!(space(10u64.pow(10) + 1).check().is_err());
        assert!(KeySpace { prefix: String::new(), ..space(1) }.check().is_err());
        assert!(space(1).check().is_ok());
    }
}
