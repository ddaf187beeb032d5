//! Measures how much of each prefix with a quota is in the regions that this store leads, for heartbeats.
//!
//! Only files count, by their indexes. Writes are not involved, and nothing is measured or sent while files and regions stay the same.
//! RocksDB flushes a memtable only when it is full. So the meter flushes when it gets new prefixes, and when writes have slowed down.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher as _};
use std::sync::Arc;
use std::time::Duration;

use braid_common::task_monitor::TaskMonitor;
use braid_proto::key::KeyRange;
use braid_proto::pb::{QuotaOrders, QuotaReport, QuotaUsage, RegionQuotaUsage, RegionReport};
use braid_proto::quota::key_range;
use braid_rows::DB;
use braid_world::world;
use bytes::Bytes;
use prost::Message as _;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::disk::reclaim::{FullPrefix, PrefixProgress, flush_families};
use crate::engine::{HISTORY, LATEST, record_ranges};

/// The least time between two measurements of the same prefixes: five heartbeats, even if the last is early.
const INTERVAL: Duration = Duration::from_millis(4_500);
/// RocksDB raises it whenever the files of a column family change.
const FILES_VERSION: &str = "rocksdb.current-super-version-number";
const MEMTABLE_BYTES: &str = "rocksdb.cur-size-active-mem-table";
/// Memtables are flushed for a measurement if they have gained this much since they were empty.
const UNFLUSHED_BYTES_MIN: u64 = 1 << 20;
/// They are not flushed while they grow by more than one part in this many per [`INTERVAL`]. So steady writes cause a flush every 80 s.
const GROWING_SHARE: u64 = 16;

#[derive(Default)]
pub struct QuotaMeter {
    prefixes: Arc<[Bytes]>,
    prefixes_version: u64,
    /// When the inputs were last compared. `None`: the prefixes are new.
    checked: Option<Instant>,
    /// The size of the memtables and the write buffer at that time, and the least size so far, which is that of empty ones.
    memtable_bytes: u64,
    empty_memtable_bytes: Option<u64>,
    /// Those of the last measurement.
    inputs: Option<MeasurementInputs>,
    /// It may wait for the disk, so a later heartbeat takes its result.
    running: Option<JoinHandle<QuotaUsage>>,
    /// Created by the first measurement.
    monitor: Option<TaskMonitor>,
    usage: Option<QuotaUsage>,
    /// The checksum of the measurement that placement has.
    acknowledged: u64,
    /// What [`Self::on_orders`] has last returned.
    full: Vec<FullPrefix>,
    /// See [`MeasurementInputs::history_at_limit`].
    history_at_limit: HistoryByPrefix,
}

/// Bytes of history, by the index of a prefix and then by the id of a region.
type HistoryByPrefix = BTreeMap<u32, BTreeMap<u64, u64>>;

#[derive(Clone, PartialEq)]
struct MeasurementInputs {
    regions: Vec<LedRegion>,
    /// `None`: the database is in memory, and any write changes its size.
    files: Option<[u64; 2]>,
    /// The sorted indexes of the prefixes that were reclaimed before the measurement began.
    reclaimed: Vec<u32>,
    /// For the prefixes that await the decision about a block: their history when they reached their limits. A tenant may keep overwriting
    /// keys during the reclamation. Each such write adds as much history as it leaves dead rows, so the history's growth is deducted.
    history_at_limit: HistoryByPrefix,
}

#[derive(Clone, PartialEq)]
struct LedRegion {
    id: u64,
    version: u64,
    term: u64,
    range: KeyRange,
}

impl QuotaMeter {
    /// The part of the next heartbeat. Begins a measurement of the regions that are `led` here if one is due.
    pub async fn report<'a>(
        &mut self,
        db: Arc<DB>,
        led: impl Iterator<Item = &'a RegionReport>,
        progress: PrefixProgress,
        now: Instant,
    ) -> QuotaReport {
        if self.running.as_ref().is_some_and(JoinHandle::is_finished) {
            self.finish().await;
        }
        if self.running.is_none() && !self.prefixes.is_empty() && self.checked.is_none_or(|at| now >= at + INTERVAL) {
            let is_first = self.checked.replace(now).is_none();
            let inputs = MeasurementInputs::of(&db, led, self.reclaimed(&progress), self.history_at_limit.clone());
            let flushes = inputs.files.is_some() && (self.note_memtables(&db) || is_first);
            if flushes || inputs.files.is_none() || self.inputs.as_ref() != Some(&inputs) {
                let (prefixes, version) = (Arc::clone(&self.prefixes), self.prefixes_version);
                let inputs = self.inputs.insert(inputs).clone();
                self.running = Some(world::off_thread(move || {
                    if flushes && let Err(error) = flush_families(&db, &[LATEST, HISTORY]) {
                        tracing::warn!(%error, "cannot flush recent writes, so the usage of quotas omits them");
                    }
                    measure(&db, &prefixes, version, &inputs)
                }));
            }
        }
        let is_news = |usage: &&QuotaUsage| {
            usage.prefixes_version == self.prefixes_version && usage.checksum != self.acknowledged
        };
        let usage = self.usage.as_ref().filter(is_news).cloned();
        QuotaReport { prefixes_version: self.prefixes_version, usage, ended_holds: progress.ended_holds }
    }

    /// The sorted indexes of the prefixes that were reclaimed since they last reached their limits. Blocked ones count too, so that a
    /// new placement leader keeps them blocked.
    fn reclaimed(&self, progress: &PrefixProgress) -> Vec<u32> {
        let is_reclaimed = |full: &&FullPrefix| {
            full.is_blocked
                || full.at_limit_since.is_some_and(|since| progress.reclaimed.get(&full.prefix) == Some(&since))
        };
        let index = |full: &FullPrefix| self.prefixes.binary_search(&full.prefix).ok().map(|index| index as u32);
        let mut indexes: Vec<u32> = self.full.iter().filter(is_reclaimed).filter_map(index).collect();
        indexes.sort_unstable();
        indexes
    }

    /// Returns whether the memtables have writes that would otherwise stay unmeasured for long.
    fn note_memtables(&mut self, db: &DB) -> bool {
        let size = |name| {
            let family = db.cf_handle(name)?;
            Some(db.property_int_value_cf(family, MEMTABLE_BYTES).ok()?? + db.buffered(family).bytes)
        };
        let bytes: u64 = [LATEST, HISTORY].into_iter().filter_map(size).sum();
        let empty = self.empty_memtable_bytes.map_or(bytes, |empty| empty.min(bytes));
        self.empty_memtable_bytes = Some(empty);
        let growth = bytes.checked_sub(std::mem::replace(&mut self.memtable_bytes, bytes));
        let unflushed = bytes - empty;
        unflushed >= UNFLUSHED_BYTES_MIN && growth.is_some_and(|growth| growth < unflushed / GROWING_SHARE)
    }

    /// Waits for the measurement in progress, which uses the database.
    pub async fn finish(&mut self) {
        let Some(running) = &mut self.running else { return };
        let measured = running.await;
        match self.monitor.get_or_insert_with(|| TaskMonitor::new("measure the usage of quotas")).record(measured) {
            Some(usage) => self.usage = Some(usage),
            None => self.inputs = None,
        }
        self.running = None;
    }

    /// Takes placement's response. Returns the prefixes whose space is needed, if they have changed.
    pub fn on_orders(&mut self, orders: QuotaOrders, now: Instant) -> Option<Vec<FullPrefix>> {
        if orders.prefixes_version != self.prefixes_version {
            // Copies, because they share their memory with the whole response.
            self.prefixes = orders.prefixes.iter().map(|prefix| Bytes::copy_from_slice(prefix)).collect();
            (self.prefixes_version, self.checked, self.inputs) = (orders.prefixes_version, None, None);
            self.history_at_limit.clear();
        }
        self.acknowledged = orders.usage_checksum;
        let known: BTreeMap<&Bytes, Instant> =
            self.full.iter().filter_map(|full| Some((&full.prefix, full.at_limit_since?))).collect();
        let lists =
            [(&orders.nearly_full, false, false), (&orders.at_limit, true, false), (&orders.blocked, true, true)];
        let mut full = Vec::new();
        for (indexes, is_at_limit, is_blocked) in lists {
            for prefix in indexes.iter().filter_map(|index| self.prefixes.get(*index as usize)) {
                let at_limit_since = is_at_limit.then(|| known.get(prefix).copied().unwrap_or(now));
                full.push(FullPrefix { prefix: prefix.clone(), at_limit_since, is_blocked });
            }
        }
        if orders.is_partial || full == self.full {
            return None;
        }
        let mut before = std::mem::take(&mut self.history_at_limit);
        let history = |index: &u32| (*index, before.remove(index).unwrap_or_else(|| self.last_history(*index)));
        self.history_at_limit = orders.at_limit.iter().map(history).collect();
        self.full.clone_from(&full);
        Some(full)
    }

    /// The history of the prefix with this `index` in the last measurement, by region id.
    fn last_history(&self, index: u32) -> BTreeMap<u64, u64> {
        let usage = self.usage.iter().filter(|usage| usage.prefixes_version == self.prefixes_version);
        let history = |region: &RegionQuotaUsage| {
            Some((region.region_id, *region.history_bytes.get(index.checked_sub(region.first)? as usize)?))
        };
        usage.flat_map(|usage| &usage.regions).filter_map(history).collect()
    }
}

impl MeasurementInputs {
    fn of<'a>(
        db: &DB,
        led: impl Iterator<Item = &'a RegionReport>,
        reclaimed: Vec<u32>,
        history_at_limit: HistoryByPrefix,
    ) -> Self {
        let region = |report: &RegionReport| {
            let region = report.region.as_ref()?;
            let (id, version) = (region.id, region.region_epoch().version);
            Some(LedRegion { id, version, term: report.term, range: region.range() })
        };
        let version = |family| db.property_int_value_cf(db.cf_handle(family)?, FILES_VERSION).ok()?;
        let files = version(LATEST).zip(version(HISTORY)).map(Into::into);
        Self { regions: led.filter_map(region).collect(), files, reclaimed, history_at_limit }
    }

    /// The dead rows that writes have left in a region since the prefix `index` reached its limit, if the prefix is reclaimed.
    fn new_dead_bytes(&self, index: u32, region: u64, history: u64) -> u64 {
        let at_limit = self.history_at_limit.get(&index).filter(|_| self.reclaimed.binary_search(&index).is_ok());
        at_limit.and_then(|regions| regions.get(&region)).map_or(0, |before| history.saturating_sub(*before))
    }
}

fn measure(db: &DB, prefixes: &[Bytes], prefixes_version: u64, inputs: &MeasurementInputs) -> QuotaUsage {
    let ranges: Vec<KeyRange> = prefixes.iter().map(|prefix| key_range(prefix)).collect();
    let measure_region = |region: &LedRegion| {
        let first = ranges.partition_point(|range| range.end <= region.range.start);
        let parts = ranges[first..].iter().map(|range| range.intersect(&region.range));
        let sizes: Vec<[u64; 2]> =
            parts.take_while(|part| !part.is_empty()).map(|part| file_bytes(db, &part)).collect();
        let indexes = first as u32..(first + sizes.len()) as u32;
        let used = |(index, [history, live]): (u32, &[u64; 2])| {
            history + live.saturating_sub(inputs.new_dead_bytes(index, region.id, *history))
        };
        (!sizes.is_empty()).then(|| RegionQuotaUsage {
            region_id: region.id,
            version: region.version,
            term: region.term,
            first: indexes.start,
            bytes: indexes.clone().zip(&sizes).map(used).collect(),
            history_bytes: sizes.iter().map(|[history, _]| *history).collect(),
            reclaimed: inputs.reclaimed.iter().copied().filter(|index| indexes.contains(index)).collect(),
        })
    };
    let regions = inputs.regions.iter().filter_map(measure_region).collect();
    let usage = QuotaUsage { prefixes_version, checksum: 0, regions };
    let mut hasher = DefaultHasher::new();
    hasher.write(&usage.encode_to_vec());
    QuotaUsage { checksum: hasher.finish().max(1), ..usage }
}

/// The bytes of the history and of the live records in `range`.
fn file_bytes(db: &DB, range: &KeyRange) -> [u64; 2] {
    let family = |name| db.cf_handle(name).expect("a family of the engine");
    record_ranges(range).map(|rows| db.approximate_size_cf(family(rows.cf), &rows.start, &rows.end))
}

#[cfg(test)]
mod tests {
    use braid_proto::key::user_key;
    use braid_proto::pb::Region;
    use braid_scripts::rng::TestRng;

    use super::*;
    use crate::engine::StoredKey;
    use crate::tests::TestStore;

    const VALUE_BYTES: u64 = 64 << 10;

    fn led(id: u64, start: &str, end: &str) -> RegionReport {
        let region =
            Region { id, start: user_key(start.as_bytes()), end: user_key(end.as_bytes()), ..Region::default() };
        RegionReport { region: Some(region), ..RegionReport::default() }
    }

    /// A heartbeat at which a measurement is due, and the next one. Returns whether it measured, and what was sent.
    async fn beat(meter: &mut QuotaMeter, db: &Arc<DB>, led: &[RegionReport]) -> (bool, Option<QuotaUsage>) {
        beat_after(meter, db, led, PrefixProgress::default()).await
    }

    async fn beat_after(
        meter: &mut QuotaMeter,
        db: &Arc<DB>,
        led: &[RegionReport],
        progress: PrefixProgress,
    ) -> (bool, Option<QuotaUsage>) {
        let now = meter.checked.map_or_else(Instant::now, |at| at + INTERVAL);
        meter.report(Arc::clone(db), led.iter(), progress.clone(), now).await;
        let has_measured = meter.running.is_some();
        meter.finish().await;
        (has_measured, meter.report(Arc::clone(db), led.iter(), progress, now).await.usage)
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn led_regions_are_measured_with_history_and_only_after_a_change() {
        let store = TestStore::open(0);
        let (db, mut rng) = (store.host.db(), TestRng::new(1));
        let mut write = |family: &str, keys: &[&str]| {
            for key in keys.iter().map(|key| user_key(key.as_bytes())) {
                let row = match family {
                    LATEST => StoredKey::Latest { key },
                    _ => StoredKey::History { key, revision: 1, sub: 0 },
                };
                db.put_cf(db.cf_handle(family).unwrap(), row.encode(), rng.bytes(VALUE_BYTES as usize)).unwrap();
            }
            db.flush_cf(db.cf_handle(family).unwrap()).unwrap();
        };
        write(LATEST, &["/0001/a1", "/0001/a2", "/0001/z1", "/0001/z2"]);
        let (mut meter, regions) = (QuotaMeter::default(), [led(7, "/0001/m", "/0003/m"), led(8, "x", "y")]);
        assert_eq!(beat(&mut meter, &db, &regions).await, (false, None), "there are no quotas");

        let prefixes = (0..1_000).map(|tenant| format!("/{tenant:04}/").into()).collect();
        let orders = |usage_checksum| QuotaOrders { prefixes_version: 5, usage_checksum, ..QuotaOrders::default() };
        let now = Instant::now();
        assert_eq!(meter.on_orders(QuotaOrders { prefixes, ..orders(0) }, now), None);
        let values = |usage: &QuotaUsage| {
            let [region] = &usage.regions[..] else { panic!("{usage:?}") };
            let values = region.bytes.iter().map(|bytes| (bytes + VALUE_BYTES / 2) / VALUE_BYTES);
            (region.region_id, region.first, values.collect::<Vec<_>>())
        };
        let usage = beat(&mut meter, &db, &regions).await.1.expect("measured");
        assert_eq!(values(&usage), (7, 1, vec![2, 0, 0]));
        assert_eq!(beat(&mut meter, &db, &regions).await, (false, Some(usage.clone())), "placement lacks it");
        meter.on_orders(orders(usage.checksum), now);
        assert_eq!(beat(&mut meter, &db, &regions).await, (false, None), "an idle store does nothing");

        write(HISTORY, &["/0003/a1", "/0003/a2", "/0003/a3"]);
        assert_eq!(values(&beat(&mut meter, &db, &regions).await.1.expect("measured")), (7, 1, vec![2, 0, 3]));
        assert_eq!(beat(&mut meter, &db, &[]).await.1.expect("measured").regions, []);

        let (at_limit, later) = (QuotaOrders { at_limit: vec![3], ..orders(0) }, now + INTERVAL);
        let full = |is_blocked| vec![FullPrefix { prefix: "/0003/".into(), at_limit_since: Some(now), is_blocked }];
        assert_eq!(meter.on_orders(at_limit.clone(), now), Some(full(false)));
        assert_eq!(meter.on_orders(at_limit, later), None);
        for (since, reclaimed) in [(later, vec![]), (now, vec![3])] {
            let progress = PrefixProgress { reclaimed: [("/0003/".into(), since)].into(), ended_holds: None };
            let usage = beat_after(&mut meter, &db, &regions, progress).await.1.expect("measured").regions.remove(0);
            assert_eq!(
                (usage.reclaimed, usage.history_bytes[0], usage.history_bytes[2]),
                (reclaimed, 0, usage.bytes[2])
            );
        }
        assert_eq!(meter.on_orders(QuotaOrders { blocked: vec![3], ..orders(0) }, later), Some(full(true)));

        // Two overwrites during a reclamation leave two values of history, and as many dead rows.
        meter.on_orders(QuotaOrders { at_limit: vec![1], ..orders(0) }, later);
        write(HISTORY, &["/0001/z1", "/0001/z2"]);
        write(LATEST, &["/0001/z3", "/0001/z4"]);
        for (since, expected) in [(now, 6), (later, 4)] {
            let progress = PrefixProgress { reclaimed: [("/0001/".into(), since)].into(), ended_holds: None };
            let usage = beat_after(&mut meter, &db, &regions, progress).await.1.expect("measured");
            assert_eq!(values(&usage).2[0], expected);
        }
        assert_eq!(meter.on_orders(QuotaOrders { is_partial: true, ..orders(0) }, later), None);
        assert_eq!(meter.on_orders(QuotaOrders::default(), later), Some(Vec::new()), "all quotas are removed");
        drop(db);
        store.close().await;
    }
}
