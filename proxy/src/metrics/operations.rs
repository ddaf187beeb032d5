//! Counts clients' operations on keys, in metrics with etcd's names. etcd counts every write on every member; here the server that a client
//! has asked counts it.

use braid_proto::etcd::etcdserverpb::TxnResponse;
use braid_proto::etcd::etcdserverpb::response_op::Response;
use metrics::{Counter, counter};

pub struct OperationMetrics {
    puts: Counter,
    deletes: Counter,
    ranges: Counter,
    /// The count of ranges under etcd's older name, which some dashboards use.
    debugging_ranges: Counter,
    txns: Counter,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OperationCount {
    pub puts: u64,
    /// Requests to delete a range.
    pub deletes: u64,
    /// Ranges that were read.
    pub ranges: u64,
}

impl Default for OperationMetrics {
    fn default() -> Self {
        let operations = Self {
            puts: counter!("etcd_mvcc_put_total"),
            deletes: counter!("etcd_mvcc_delete_total"),
            ranges: counter!("etcd_mvcc_range_total"),
            debugging_ranges: counter!("etcd_debugging_mvcc_range_total"),
            txns: counter!("etcd_mvcc_txn_total"),
        };
        // Makes all of them visible before anything is counted.
        let Self { puts, deletes, ranges, debugging_ranges, txns } = &operations;
        [puts, deletes, ranges, debugging_ranges, txns].into_iter().for_each(|counter| counter.increment(0));
        operations
    }
}

impl OperationMetrics {
    /// Adds operations that have succeeded.
    pub fn add(&self, count: OperationCount) {
        let Self { puts, deletes, ranges, debugging_ranges, .. } = self;
        let OperationCount { puts: put, deletes: deleted, ranges: read } = count;
        // Most requests are of one kind, and an increment by 0 costs as much as any other.
        for (counter, more) in [(puts, put), (deletes, deleted), (ranges, read), (debugging_ranges, read)] {
            if more > 0 {
                counter.increment(more);
            }
        }
    }

    /// Adds the operations of a transaction. Like etcd, counts it as a transaction only if there are several.
    pub fn add_txn(&self, answer: &TxnResponse) {
        let count = OperationCount::of(answer);
        self.add(count);
        if count.puts + count.deletes + count.ranges > 1 {
            self.txns.increment(1);
        }
    }
}

impl OperationCount {
    pub const PUT: Self = Self { puts: 1, deletes: 0, ranges: 0 };
    pub const DELETE: Self = Self { puts: 0, deletes: 1, ranges: 0 };
    pub const RANGE: Self = Self { puts: 0, deletes: 0, ranges: 1 };

    fn of(txn: &TxnResponse) -> Self {
        let answers = txn.responses.iter().filter_map(|op| op.response.as_ref());
        answers.fold(Self::default(), |sum, answer| {
            let more = match answer {
                Response::ResponsePut(_) => Self::PUT,
                Response::ResponseDeleteRange(_) => Self::DELETE,
                Response::ResponseRange(_) => Self::RANGE,
                Response::ResponseTxn(inner) => Self::of(inner),
            };
            Self { puts: sum.puts + more.puts, deletes: sum.deletes + more.deletes, ranges: sum.ranges + more.ranges }
        })
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::etcd::etcdserverpb::ResponseOp;

    use super::*;

    fn txn(answers: Vec<Response>) -> TxnResponse {
        let responses = answers.into_iter().map(|answer| ResponseOp { response: Some(answer) }).collect();
        TxnResponse { responses, ..Default::default() }
    }

    #[test]
    fn operations_within_transactions_count() {
        let put = || Response::ResponsePut(Default::default());
        let range = || Response::ResponseRange(Default::default());
        let inner = txn(vec![put(), Response::ResponseDeleteRange(Default::default())]);
        let outer = txn(vec![put(), range(), Response::ResponseTxn(inner)]);
        assert_eq!(OperationCount::of(&outer), OperationCount { puts: 2, deletes: 1, ranges: 1 });

        let recorder = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
        let page = recorder.handle();
        metrics::with_local_recorder(&recorder, || {
            let operations = OperationMetrics::default();
            operations.add_txn(&txn(vec![put()]));
            operations.add_txn(&outer);
            operations.add(OperationCount::RANGE);
        });
        for line in ["put_total 3", "delete_total 1", "range_total 2", "txn_total 1"] {
            assert!(page.render().contains(&format!("\netcd_mvcc_{line}\n")), "{line}");
        }
    }
}
