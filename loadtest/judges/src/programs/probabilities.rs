//! How often a program does what. Each program draws these chances anew.
//!
//! A bug often needs several rare things at once. If all programs had the same chances, that combination would come up once in many
//! thousand requests. A program that does some things nearly always and others never has the combination in most of its requests. This is
//! known as swarm testing.

use braid_proto::etcd::etcdserverpb::compare::CompareTarget;
use bytes::Bytes;

use super::generate::universe;
use crate::Random;

const VALUES: [&[u8]; 6] = [b"", b"x", b"y", b"xy", b"\0", b"a somewhat longer value"];

/// Chances are in percent.
#[derive(Debug, Clone)]
pub struct OpProbabilities {
    /// The keys that are used.
    pub keys: Vec<Bytes>,
    /// The values that are written. If there is only one, a compare of all values in a range is often true.
    pub values: Vec<Bytes>,
    /// The target of all compares; `None`: each compare has its own.
    pub target: Option<CompareTarget>,
    /// A compare covers a range.
    pub compared_ranges: u64,
    /// An operation in a transaction uses the keys that were compared last.
    pub compared_keys: u64,
    /// An operation in a transaction is a delete.
    pub deletes: u64,
    /// A delete covers a range.
    pub deleted_ranges: u64,
    /// A delete asks for the deleted keys.
    pub deleted_kvs: u64,
    /// An operation in a transaction is another transaction.
    pub nested: u64,
    /// A put keeps the existing value, and equally often the lease.
    pub kept: u64,
    /// A range has a limit.
    pub limits: u64,
    /// A range has a sort order.
    pub orders: u64,
    /// A range filters by minimum or maximum revisions.
    pub filters: u64,
}

impl OpProbabilities {
    /// Draws the habits of a program.
    pub fn draw(random: &mut Random) -> Self {
        let keys = 3 + random.below(10) as usize;
        let values = [1, 2, VALUES.len()][random.below(3) as usize];
        let (keys, values) =
            (some(random, universe(), keys), some(random, VALUES.map(Bytes::from_static).into(), values));
        // Half of the programs have no fixed target.
        let target = CompareTarget::try_from(random.below(10) as i32).ok();
        let mut chance = |choices: [u64; 3]| choices[random.below(3) as usize];
        Self {
            keys,
            values,
            target,
            compared_ranges: chance([0, 25, 90]),
            compared_keys: chance([0, 20, 60]),
            deletes: chance([5, 15, 40]),
            deleted_ranges: chance([10, 40, 90]),
            deleted_kvs: chance([0, 50, 100]),
            nested: chance([0, 15, 30]),
            kept: chance([0, 40, 80]),
            limits: chance([50, 75, 100]),
            orders: chance([0, 40, 90]),
            filters: chance([0, 10, 40]),
        }
    }
}

/// `count` items of `all`, in any order.
fn some(random: &mut Random, mut all: Vec<Bytes>, count: usize) -> Vec<Bytes> {
    while all.len() > count {
        all.swap_remove(random.below(all.len() as u64) as usize);
    }
    all
}
