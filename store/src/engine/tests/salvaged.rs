//! Entries that are applied to rows from another moment.

use super::*;

#[test]
fn the_last_change_of_each_key_wins_whether_the_rows_are_behind_or_ahead() {
    for applied in [0, 10, 20, 30, 40] {
        let (mut random, mut history) = (TestRng(3), HistoryModel { revision: 1, ..Default::default() });
        let txns: Vec<TxnEffect> = (0..40).map(|_| history.txn(&mut random, 12)).collect();
        let db = Arc::new(DB::open_memory(&braid_rows::memory::MemoryRowDisk::default(), "rows"));
        let open = || RegionData::open(Arc::clone(&db), &region(), Arc::default());
        open().apply(&txns[..applied], &[], &[], WriteBatch::new()).expect("applied");
        let data = open();
        for batch in txns[20..].chunks(7) {
            data.apply(&data.rebase(batch).expect("readable"), &[], &[], WriteBatch::new()).expect("applied");
        }
        for pb::Change { key, .. } in txns[20..].iter().flat_map(|txn| &txn.changes) {
            assert_eq!(data.get_latest(key).expect("readable").as_ref(), history.at(key, history.revision));
        }
    }
}
