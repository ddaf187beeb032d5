//! Exact counters of the requests under each prefix with a quota. Their label is the quota's id, because metrics need no login.
//!
//! They use the crate `prometheus`, because `metrics` cannot end the series of a removed quota.

use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};

use arc_swap::ArcSwap;
use braid_proto::pb::Quota;
use bytes::Bytes;
use prometheus::{IntCounter, IntCounterVec, register_int_counter_vec};

/// In the order of the fields of [`QuotaUse`].
static FAMILIES: LazyLock<[IntCounterVec; 4]> = LazyLock::new(|| {
    [
        ("braid_quota_requests_total", "Requests whose first key is under a quota."),
        ("braid_quota_failures_total", "Those of these requests that have failed."),
        ("braid_quota_received_bytes_total", "Bytes of the writes and transactions among these requests."),
        ("braid_quota_sent_bytes_total", "Bytes of the keys and values in their responses."),
    ]
    .map(|(name, help)| register_int_counter_vec!(name, help, &["quota"]).expect("the name is fine and taken once"))
});

/// The counters of all quotas, sorted by prefix. No prefix begins with another.
#[derive(Default)]
pub struct QuotaCounters(ArcSwap<Vec<CountedQuota>>);

struct CountedQuota {
    prefix: Bytes,
    id: String,
    counters: [IntCounter; 4],
}

/// What a request, or a chunk of its response, adds to the counters.
#[derive(Clone, Copy, Default)]
pub struct QuotaUse {
    pub requests: u64,
    pub failures: u64,
    pub received_bytes: u64,
    pub sent_bytes: u64,
}

impl QuotaCounters {
    /// Replaces the quotas, which are sorted by prefix. A series continues for as long as its id is in use.
    pub fn set(&self, quotas: &[Quota]) {
        let counted = |Quota { prefix, id, .. }: &Quota| CountedQuota {
            prefix: prefix.clone(),
            id: id.clone(),
            counters: FAMILIES.each_ref().map(|family| family.with_label_values(&[id])),
        };
        let before = self.0.swap(Arc::new(quotas.iter().map(counted).collect()));
        let ids: BTreeSet<&String> = quotas.iter().map(|quota| &quota.id).collect();
        for removed in before.iter().filter(|quota| !ids.contains(&quota.id)) {
            // Another proxy of this process may have removed the series.
            FAMILIES.iter().for_each(|family| _ = family.remove_label_values(&[&removed.id]));
        }
    }

    /// Counts for the quota that `key` is under, if there is one.
    pub fn add(&self, key: &[u8], QuotaUse { requests, failures, received_bytes, sent_bytes }: QuotaUse) {
        let quotas = self.0.load();
        let before = &quotas[..quotas.partition_point(|quota| *quota.prefix <= *key)];
        if let Some(quota) = before.last().filter(|quota| key.starts_with(&quota.prefix)) {
            let counts = quota.counters.iter().zip([requests, failures, received_bytes, sent_bytes]);
            counts.filter(|(_, count)| *count > 0).for_each(|(counter, count)| counter.inc_by(count));
        }
    }
}

#[cfg(test)]
mod tests {
    use prometheus::core::Collector as _;

    use super::*;

    #[test]
    fn a_key_counts_for_its_quota_whose_series_last_as_long_as_its_id() {
        let counters = QuotaCounters::default();
        let quota = |prefix: &'static str, id: &str| Quota { prefix: prefix.into(), id: id.into(), ..Quota::default() };
        let requests = || -> BTreeSet<String> {
            let family = FAMILIES[0].collect().remove(0);
            let series = family.get_metric().iter();
            series.map(|it| format!("{}={}", it.get_label()[0].get_value(), it.get_counter().get_value())).collect()
        };
        counters.set(&[quota("/a/", "a"), quota("/b/", "b")]);
        for key in ["", "/a", "/a/", "/a/z", "/a0", "/b/1", "/c"] {
            counters.add(key.as_bytes(), QuotaUse { requests: 1, ..QuotaUse::default() });
        }
        assert_eq!(Vec::from_iter(requests()), ["a=2", "b=1"]);
        counters.set(&[quota("/0/", "new"), quota("/a/", "a")]);
        assert_eq!(Vec::from_iter(requests()), ["a=2", "new=0"]);
    }
}
