//! Exact counters of the requests under each prefix with a quota. Their label is the quota's id, because metrics need no login.
//!
//! They use the crate `prometheus`, because `metrics` cannot end the series of a removed quota.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::{Arc, LazyLock};

use arc_swap::ArcSwap;
use braid_proto::etcd::etcdserverpb::TxnRequest;
use braid_proto::key::strip_user;
use braid_proto::pb::Quota;
use braid_proto::span::txn_spans;
use bytes::Bytes;
use prometheus::{IntCounter, IntCounterVec, register_int_counter_vec};

/// In the order of the fields of [`QuotaUse`].
static FAMILIES: LazyLock<[IntCounterVec; 4]> = LazyLock::new(|| {
    [
        ("braid_quota_requests_total", "Requests for keys under a quota."),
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
        if let Some(quota) = quota_of(&self.0.load(), key) {
            let counts = quota.counters.iter().zip([requests, failures, received_bytes, sent_bytes]);
            counts.filter(|(_, count)| *count > 0).for_each(|(counter, count)| counter.inc_by(count));
        }
    }

    /// The key for which `txn` counts: its `main` key if that is under a quota, otherwise the first key of `txn` that is.
    pub fn counted_key(&self, main: &Bytes, txn: &TxnRequest) -> Option<Bytes> {
        let quotas = self.0.load();
        let mut found = quota_of(&quotas, main).map(|_| main.clone());
        if found.is_none() && !quotas.is_empty() {
            _ = txn_spans(txn, &mut |keys| {
                found = strip_user(&keys.start).filter(|key| quota_of(&quotas, key).is_some());
                if found.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            });
        }
        found
    }
}

fn quota_of<'q>(quotas: &'q [CountedQuota], key: &[u8]) -> Option<&'q CountedQuota> {
    let before = &quotas[..quotas.partition_point(|quota| *quota.prefix <= *key)];
    before.last().filter(|quota| key.starts_with(&quota.prefix))
}

#[cfg(test)]
mod tests {
    use braid_proto::etcd::etcdserverpb::Compare;
    use prometheus::core::Collector as _;

    use super::*;

    #[test]
    fn a_transaction_counts_although_it_begins_outside_all_quotas() {
        // Not by `set`, whose series the other test would see.
        let counted = |prefix: &'static str| CountedQuota {
            prefix: prefix.into(),
            id: String::new(),
            counters: [(); 4].map(|()| IntCounter::new("unregistered", "A test.").expect("a valid name")),
        };
        let counters = QuotaCounters(ArcSwap::from_pointee(vec![counted("/a/"), counted("/b/")]));
        let compare = |key: &'static str| Compare { key: key.into(), ..Compare::default() };
        let txn = TxnRequest { compare: ["/shared", "/b/1", "/a/1"].map(compare).into(), ..TxnRequest::default() };
        let key = |main: &'static str, txn| counters.counted_key(&main.into(), txn);
        assert_eq!([key("/a/1", &txn), key("/shared", &txn)], [Some("/a/1".into()), Some("/b/1".into())]);
        assert_eq!(key("/shared", &TxnRequest::default()), None);
    }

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
