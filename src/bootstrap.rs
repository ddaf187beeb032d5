//! How an empty cluster is split into regions, and how many replicas each region has.

use braid_placement::REPLICAS_MAX;
use braid_proto::key::{lease_key, user_key};
use braid_proto::length_limits::check_split_key;
use braid_proto::text::counted;
use bytes::Bytes;
use thiserror::Error;

use crate::args::types::KeyArg;

/// First and number of the printable ASCII characters.
const ASCII_FIRST: u8 = 0x20;
const ASCII_COUNT: u64 = 95;
/// The default number of replicas.
const REPLICAS: usize = 3;
/// The default for a new cluster that starts with at least this many stores. Like five members of etcd, it survives the loss of two.
const REPLICAS_OF_FIVE: usize = 5;

#[derive(Debug, Error, PartialEq, Eq)]
pub enum BootstrapError {
    #[error("--{regions} and --{keys} are mutually exclusive; specify only one")]
    Both { regions: &'static str, keys: &'static str },
    #[error("--{flag} lists the key {key:?} twice")]
    Twice { flag: &'static str, key: String },
    #[error("--{flag}: {why}")]
    TooLong { flag: &'static str, why: String },
    #[error("--replicas is {0}; specify 1 to {max}", max = REPLICAS_MAX)]
    Replicas(u32),
    #[error("--replicas is {replicas}, but the cluster starts with {}; list more members or lower it", counted(*.stores, "store", "stores"))]
    TooMany { replicas: u32, stores: usize },
}

/// The internal keys at which the data is split initially: the named ones, or those of `count` even ranges.
pub fn split_keys(
    count: Option<u32>,
    named: &[KeyArg],
    regions: &'static str,
    keys: &'static str,
) -> Result<Vec<Bytes>, BootstrapError> {
    match count {
        Some(_) if !named.is_empty() => Err(BootstrapError::Both { regions, keys }),
        Some(count) => Ok(even(count)),
        None => {
            let mut cuts: Vec<Bytes> = named.iter().map(|key| key.0.clone()).collect();
            cuts.iter()
                .try_for_each(|key| check_split_key(key))
                .map_err(|why| BootstrapError::TooLong { flag: keys, why })?;
            cuts.sort();
            if let Some(pair) = cuts.windows(2).find(|pair| pair[0] == pair[1]) {
                return Err(BootstrapError::Twice { flag: keys, key: braid_command::key_text::escape(&pair[0]) });
            }
            Ok(cuts.iter().map(|key| user_key(key)).collect())
        }
    }
}

/// The internal keys at which lease records are split initially, into `count` even ranges of the ids that servers generate, which are
/// positive. The region of the last range continues with the first keys.
pub fn lease_cuts(count: u32) -> Vec<Bytes> {
    let count = i64::from(count);
    (1..count).map(|cut| lease_key(i64::MAX / count * cut)).collect()
}

/// The split keys of `count` ranges of printable ASCII keys. Keys are treated as numbers with enough digits for the sizes of the ranges to
/// differ by at most a quarter.
fn even(count: u32) -> Vec<Bytes> {
    let count = u64::from(count);
    let digits = (1..).find(|digits| ASCII_COUNT.pow(*digits) >= 4 * count).unwrap_or(1);
    let whole = ASCII_COUNT.pow(digits);
    (1..count).map(|cut| user_key(&ascii(cut * whole / count, digits))).collect()
}

/// `number` in base 95 with `digits` digits, without trailing zeros (spaces).
fn ascii(mut number: u64, digits: u32) -> Vec<u8> {
    let mut key = vec![ASCII_FIRST; digits as usize];
    for digit in key.iter_mut().rev() {
        *digit += (number % ASCII_COUNT) as u8;
        number /= ASCII_COUNT;
    }
    while key.len() > 1 && key.last() == Some(&ASCII_FIRST) {
        key.pop();
    }
    key
}

/// Replicas of each region in a cluster that is founded with these flags. `stores` is the number of stores that it starts with, if the
/// flags say so.
pub fn first_replicas(asked: Option<u32>, stores: Option<usize>) -> Result<usize, BootstrapError> {
    match (asked, stores) {
        (None, Some(REPLICAS_OF_FIVE..)) => Ok(REPLICAS_OF_FIVE),
        _ => replicas(asked, stores),
    }
}

/// Replicas of each region, unless the cluster has grown or has a setting. `stores` is the number of stores that the cluster started with, if
/// the flags say so. Two servers have two replicas, like two members of etcd.
pub fn replicas(asked: Option<u32>, stores: Option<usize>) -> Result<usize, BootstrapError> {
    let Some(replicas) = asked else { return Ok(stores.map_or(REPLICAS, |stores| stores.min(REPLICAS))) };
    match stores {
        _ if !(1..=REPLICAS_MAX).contains(&(replicas as usize)) => Err(BootstrapError::Replicas(replicas)),
        Some(stores) if stores < replicas as usize => Err(BootstrapError::TooMany { replicas, stores }),
        _ => Ok(replicas as usize),
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::key::TAG_USER;

    use super::*;

    #[test]
    fn even_ranges_are_even_at_every_count() {
        for count in [1, 2, 3, 8, 16, 95, 1000, 20_000] {
            let cuts = even(count);
            assert_eq!(cuts.len() as u32, count - 1);
            assert!(cuts.windows(2).all(|pair| pair[0] < pair[1]), "{count}");
            assert!(cuts.iter().all(|cut| cut[0] == TAG_USER && cut.len() > 1), "{count}");
        }
        assert_eq!(even(4), ["\x20\x37", "\x20\x4f", "\x20\x67"].map(Bytes::from));
    }

    #[test]
    fn leases_are_cut_evenly_and_before_all_keys() {
        assert_eq!(lease_cuts(1), Vec::<Bytes>::new());
        let cuts = lease_cuts(3);
        assert_eq!(cuts, [lease_key(0x2aaa_aaaa_aaaa_aaaa), lease_key(0x5555_5555_5555_5554)]);
        assert!(cuts.is_sorted() && cuts[1] < even(2)[0]);
    }

    #[test]
    fn named_cuts_are_sorted_and_not_mixed_with_a_count() {
        let keys = [KeyArg("m".into()), KeyArg("d".into())];
        assert_eq!(split_keys(None, &keys, "regions", "split-keys").unwrap(), [user_key(b"d"), user_key(b"m")]);
        assert!(split_keys(Some(2), &keys, "regions", "split-keys").is_err());
        let twice = [KeyArg("m".into()), KeyArg("m".into())];
        assert!(matches!(split_keys(None, &twice, "regions", "split-keys"), Err(BootstrapError::Twice { .. })));
        assert_eq!(split_keys(None, &[], "regions", "split-keys").unwrap(), Vec::<Bytes>::new());
    }

    #[test]
    fn copies_follow_the_number_of_servers() {
        assert_eq!(replicas(None, Some(1)), Ok(1));
        assert_eq!(replicas(None, Some(2)), Ok(2));
        assert_eq!(replicas(None, Some(4)), Ok(3));
        assert_eq!(replicas(None, Some(5)), Ok(3));
        assert_eq!(replicas(None, None), Ok(3));
        assert_eq!(replicas(Some(2), None), Ok(2));
        assert_eq!(replicas(Some(0), None), Err(BootstrapError::Replicas(0)));
        assert_eq!(replicas(Some(8), None), Err(BootstrapError::Replicas(8)));
        assert_eq!(replicas(Some(3), Some(1)), Err(BootstrapError::TooMany { replicas: 3, stores: 1 }));
    }

    #[test]
    fn a_cluster_that_starts_with_five_servers_survives_the_loss_of_two() {
        for (stores, copies) in [(1, 1), (2, 2), (3, 3), (4, 3), (5, 5), (6, 5), (7, 5)] {
            assert_eq!(first_replicas(None, Some(stores)), Ok(copies), "{stores} stores");
        }
        assert_eq!(first_replicas(None, None), Ok(3));
        assert_eq!((first_replicas(Some(3), Some(5)), first_replicas(Some(7), Some(7))), (Ok(3), Ok(7)));
        assert!(first_replicas(Some(7), Some(5)).is_err());
    }
}
