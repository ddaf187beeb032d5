//! Measures how much of each prefix with a quota is in the regions that this store leads, for heartbeats.
//!
//! Only files count, by their indexes. Writes are not involved, and nothing is measured or sent while files and regions stay the same.

use std::hash::{DefaultHasher, Hasher as _};
use std::sync::Arc;
use std::time::Duration;

use braid_proto::key::KeyRange;
use braid_proto::pb::{QuotaOrders, QuotaReport, QuotaUsage, RegionQuotaUsage, RegionReport};
use braid_proto::quota::key_range;
use braid_rows::DB;
use braid_world::world;
use bytes::Bytes;
use prost::Message as _;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::disk::reclaim::FullPrefix;
use crate::engine::{HISTORY, LATEST, record_ranges};

/// The least time between two measurements of the same prefixes: five heartbeats, even if the last is early.
const INTERVAL: Duration = Duration::from_millis(4_500);
/// RocksDB raises it whenever the files of a column family change.
const FILES_VERSION: &str = "rocksdb.current-super-version-number";

#[derive(Default)]
pub struct QuotaMeter {
    prefixes: Arc<[Bytes]>,
    prefixes_version: u64,
    /// When the inputs were last compared. `None`: the prefixes are new.
    checked: Option<Instant>,
    /// Those of the last measurement.
    inputs: Option<MeasurementInputs>,
    /// It may wait for the disk, so a later heartbeat takes its result.
    running: Option<JoinHandle<QuotaUsage>>,
    usage: Option<QuotaUsage>,
    /// The checksum of the measurement that placement has.
    acknowledged: u64,
    /// What [`Self::on_orders`] has last returned.
    full: Vec<FullPrefix>,
}

#[derive(Clone, PartialEq)]
struct MeasurementInputs {
    regions: Vec<LedRegion>,
    /// `None`: the database is in memory, and any write changes its size.
    files: Option<[u64; 2]>,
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
        now: Instant,
    ) -> QuotaReport {
        if self.running.as_ref().is_some_and(JoinHandle::is_finished) {
            self.finish().await;
        }
        if self.running.is_none() && !self.prefixes.is_empty() && self.checked.is_none_or(|at| now >= at + INTERVAL) {
            self.checked = Some(now);
            let inputs = MeasurementInputs::of(&db, led);
            if inputs.files.is_none() || self.inputs.as_ref() != Some(&inputs) {
                let (prefixes, version) = (Arc::clone(&self.prefixes), self.prefixes_version);
                let regions = self.inputs.insert(inputs).regions.clone();
                self.running = Some(world::off_thread(move || measure(&db, &prefixes, version, &regions)));
            }
        }
        let is_news = |usage: &&QuotaUsage| {
            usage.prefixes_version == self.prefixes_version && usage.checksum != self.acknowledged
        };
        QuotaReport { prefixes_version: self.prefixes_version, usage: self.usage.as_ref().filter(is_news).cloned() }
    }

    /// Waits for the measurement in progress, which uses the database.
    pub async fn finish(&mut self) {
        let Some(running) = &mut self.running else { return };
        match running.await {
            Ok(usage) => self.usage = Some(usage),
            Err(error) => {
                tracing::error!(%error, "failed to measure the usage of quotas; will retry");
                self.inputs = None;
            }
        }
        self.running = None;
    }

    /// Takes placement's response. Returns the prefixes whose space is needed, if they have changed.
    pub fn on_orders(&mut self, orders: QuotaOrders) -> Option<Vec<FullPrefix>> {
        if orders.prefixes_version != self.prefixes_version {
            // Copies, because they share their memory with the whole response.
            self.prefixes = orders.prefixes.iter().map(|prefix| Bytes::copy_from_slice(prefix)).collect();
            (self.prefixes_version, self.checked, self.inputs) = (orders.prefixes_version, None, None);
        }
        self.acknowledged = orders.usage_checksum;
        let nearly_full = orders.nearly_full.iter().map(|index| (index, false));
        let all = nearly_full.chain(orders.blocked.iter().map(|index| (index, true)));
        let named = |(index, is_blocked): (&u32, bool)| {
            Some(FullPrefix { prefix: self.prefixes.get(*index as usize)?.clone(), is_blocked })
        };
        let full: Vec<FullPrefix> = all.filter_map(named).collect();
        if orders.is_partial || full == self.full {
            return None;
        }
        self.full.clone_from(&full);
        Some(full)
    }
}

impl MeasurementInputs {
    fn of<'a>(db: &DB, led: impl Iterator<Item = &'a RegionReport>) -> Self {
        let region = |report: &RegionReport| {
            let region = report.region.as_ref()?;
            let (id, version) = (region.id, region.region_epoch().version);
            Some(LedRegion { id, version, term: report.term, range: region.range() })
        };
        let version = |family| db.property_int_value_cf(db.cf_handle(family)?, FILES_VERSION).ok()?;
        let files = version(LATEST).zip(version(HISTORY)).map(Into::into);
        Self { regions: led.filter_map(region).collect(), files }
    }
}

fn measure(db: &DB, prefixes: &[Bytes], prefixes_version: u64, regions: &[LedRegion]) -> QuotaUsage {
    let ranges: Vec<KeyRange> = prefixes.iter().map(|prefix| key_range(prefix)).collect();
    let measure_region = |region: &LedRegion| {
        let first = ranges.partition_point(|range| range.end <= region.range.start);
        let parts = ranges[first..].iter().map(|range| range.intersect(&region.range));
        let bytes: Vec<u64> = parts.take_while(|part| !part.is_empty()).map(|part| file_bytes(db, &part)).collect();
        let (region_id, version, term) = (region.id, region.version, region.term);
        (!bytes.is_empty()).then_some(RegionQuotaUsage { region_id, version, term, first: first as u32, bytes })
    };
    let regions = regions.iter().filter_map(measure_region).collect();
    let usage = QuotaUsage { prefixes_version, checksum: 0, regions };
    let mut hasher = DefaultHasher::new();
    hasher.write(&usage.encode_to_vec());
    QuotaUsage { checksum: hasher.finish().max(1), ..usage }
}

fn file_bytes(db: &DB, range: &KeyRange) -> u64 {
    let family = |name| db.cf_handle(name).expect("a family of the engine");
    record_ranges(range).iter().map(|rows| db.approximate_size_cf(family(rows.cf), &rows.start, &rows.end)).sum()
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
        let now = meter.checked.map_or_else(Instant::now, |at| at + INTERVAL);
        meter.report(Arc::clone(db), led.iter(), now).await;
        let has_measured = meter.running.is_some();
        meter.finish().await;
        (has_measured, meter.report(Arc::clone(db), led.iter(), now).await.usage)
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
        assert_eq!(meter.on_orders(QuotaOrders { prefixes, ..orders(0) }), None);
        let values = |usage: &QuotaUsage| {
            let [region] = &usage.regions[..] else { panic!("{usage:?}") };
            let values = region.bytes.iter().map(|bytes| (bytes + VALUE_BYTES / 2) / VALUE_BYTES);
            (region.region_id, region.first, values.collect::<Vec<_>>())
        };
        let usage = beat(&mut meter, &db, &regions).await.1.expect("measured");
        assert_eq!(values(&usage), (7, 1, vec![2, 0, 0]));
        assert_eq!(beat(&mut meter, &db, &regions).await, (false, Some(usage.clone())), "placement lacks it");
        meter.on_orders(orders(usage.checksum));
        assert_eq!(beat(&mut meter, &db, &regions).await, (false, None), "an idle store does nothing");

        write(HISTORY, &["/0003/a1", "/0003/a2", "/0003/a3"]);
        assert_eq!(values(&beat(&mut meter, &db, &regions).await.1.expect("measured")), (7, 1, vec![2, 0, 3]));
        assert_eq!(beat(&mut meter, &db, &[]).await.1.expect("measured").regions, []);

        let blocked = QuotaOrders { blocked: vec![3], ..orders(0) };
        let full = vec![FullPrefix { prefix: "/0003/".into(), is_blocked: true }];
        assert_eq!([meter.on_orders(blocked.clone()), meter.on_orders(blocked)], [Some(full), None]);
        assert_eq!(meter.on_orders(QuotaOrders { is_partial: true, ..orders(0) }), None);
        assert_eq!(meter.on_orders(QuotaOrders::default()), Some(Vec::new()), "all quotas are removed");
        drop(db);
        store.close().await;
    }
}
