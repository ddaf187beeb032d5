//! Judges how leases end, and what must happen to their keys.
//!
//! 1. A lease may not end too early. Its time starts when its grant, or its last keep-alive, was *sent*, and lasts for the granted TTL. The
//!    server's clock for it starts later, and clients hear of the end later still.
//! 2. Each of its keys is deleted once, all of them at one revision.
//! 3. The caller decides how long to wait for the ends. If something is missing then, a lease or a key has outlived its time.

use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;

use crate::{HistoryTime, Violation};

/// What clients know about a lease's time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LeaseLifetime {
    /// The lease was alive by then.
    pub since: HistoryTime,
    /// The lease may not end earlier, unless it is revoked.
    pub due: HistoryTime,
    /// Its time is over by then, whenever the server's clock for it started.
    pub over: HistoryTime,
    /// When a client first asked to revoke it.
    pub revoked: Option<HistoryTime>,
}

/// A lease that will expire.
#[derive(Debug, Clone, Copy)]
struct ExpiringLease {
    id: i64,
    /// It may not end earlier.
    due: HistoryTime,
    /// Keys that still exist.
    keys: usize,
    /// Revision at which the first of its keys was deleted, and when the client heard of it.
    ended: Option<(i64, HistoryTime)>,
}

/// Leases that will expire, their keys, and which keys are gone.
#[derive(Debug, Default)]
pub struct ExpiryLedger {
    leases: Vec<ExpiringLease>,
    /// For each key: the index of its lease, and whether the key is gone.
    keys: HashMap<Bytes, (usize, bool)>,
    gone: usize,
}

impl ExpiryLedger {
    /// Adds a lease that may not end before `due`, with its keys.
    pub fn lease(&mut self, id: i64, due: HistoryTime, keys: impl IntoIterator<Item = Bytes>) {
        let (place, before) = (self.leases.len(), self.keys.len());
        self.keys.extend(keys.into_iter().map(|key| (key, (place, false))));
        self.leases.push(ExpiringLease { id, due, keys: self.keys.len() - before, ended: None });
    }

    /// Records that a key was deleted, as reported at `now`. Other keys are ignored.
    ///
    /// # Errors
    /// The key should not have been deleted.
    pub fn deleted(&mut self, key: &[u8], revision: i64, now: HistoryTime) -> Result<(), Violation> {
        let Some((place, gone)) = self.keys.get_mut(key) else { return Ok(()) };
        let lease = &mut self.leases[*place];
        let wrong = |property, what: String| {
            let text = format!("{} of lease {:x} was deleted {what}", key.escape_ascii(), lease.id);
            Err(Violation { property, text })
        };
        let (first, _) = lease.ended.unwrap_or((revision, now));
        if *gone {
            return wrong("REPETITION", "twice".to_owned());
        }
        if now < lease.due {
            return wrong("EARLY", format!("{:?} before its time", lease.due.after(now)));
        }
        if first != revision {
            return wrong("SCATTERED", format!("at {revision}, other keys of the lease at {first}"));
        }
        lease.ended.get_or_insert((revision, now));
        lease.keys -= 1;
        *gone = true;
        self.gone += 1;
        Ok(())
    }

    pub fn gone(&self) -> usize {
        self.gone
    }

    pub fn keys(&self) -> usize {
        self.keys.len()
    }

    /// Ids of all leases.
    pub fn ids(&self) -> impl Iterator<Item = i64> {
        self.leases.iter().map(|lease| lease.id)
    }

    /// How long after its time the last lease was reported as ended.
    ///
    /// # Errors
    /// Some keys still exist.
    pub fn latest(&self) -> Result<Duration, Violation> {
        let late = |lease: &ExpiringLease| match lease.keys {
            0 => Ok(lease.ended.map_or(Duration::ZERO, |(_, heard)| heard.after(lease.due))),
            keys => {
                let text = format!("{keys} keys of lease {:x} still exist after it expired", lease.id);
                Err(Violation { property: "OUTLIVED", text })
            }
        };
        self.leases.iter().map(late).try_fold(Duration::ZERO, |most, late| Ok(most.max(late?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two leases with two keys each, due a second after the beginning.
    fn ledger() -> ExpiryLedger {
        let mut ledger = ExpiryLedger::default();
        for (id, keys) in [(1, ["a", "b"]), (2, ["c", "d"])] {
            ledger.lease(id, HistoryTime::from(Duration::from_secs(1)), keys.map(Bytes::from));
        }
        ledger
    }

    fn verdict(deletes: &[(&str, i64, u64)]) -> String {
        let mut ledger = ledger();
        let mut tell = |&(key, revision, millis): &(&str, i64, u64)| {
            ledger.deleted(key.as_bytes(), revision, Duration::from_millis(millis).into())
        };
        match deletes.iter().try_for_each(&mut tell).and_then(|()| ledger.latest()) {
            Ok(late) => format!("{} ms late", late.as_millis()),
            Err(error) => error.to_string().split(':').next().unwrap().to_owned(),
        }
    }

    #[test]
    fn every_key_goes_once_in_time_and_with_the_others_of_its_lease() {
        let all = [("a", 5, 1_000), ("b", 5, 1_000), ("c", 6, 1_200), ("other", 6, 0), ("d", 6, 1_300)];
        assert_eq!(verdict(&all), "200 ms late");
        assert_eq!(verdict(&all[..4]), "OUTLIVED");
        assert_eq!(verdict(&[("a", 5, 999)]), "EARLY");
        assert_eq!(verdict(&[("a", 5, 1_000), ("a", 5, 1_000)]), "REPETITION");
        assert_eq!(verdict(&[("a", 5, 1_000), ("b", 6, 1_000)]), "SCATTERED");
    }

    #[test]
    fn keys_are_counted() {
        let mut ledger = ledger();
        ledger.deleted(b"a", 5, Duration::from_secs(2).into()).unwrap();
        assert_eq!((ledger.gone(), ledger.keys()), (1, 4));
        assert_eq!(ledger.ids().collect::<Vec<_>>(), [1, 2]);
    }
}
