//! Leases that transactions over several regions keep using.

use braid_proto::pb::{Change, ListedKeys, LockResponse};

use super::super::locking::{M, change, commit, lock, share};
use super::*;

const LATER: TxnId = TxnId { high: 2, low: 1 };

impl Script {
    /// Asks for a lock under which `key` may be put with lease 7. The primary is in another region.
    fn lock_to_attach(&mut self, txn: TxnId, key: &str) -> LockResponse {
        let Work::Lock(request) = lock(txn, "0", &[key], true) else { unreachable!() };
        self.work(99, Work::Lock(LockRequest { attaches: vec![7], ..request }));
        self.go_on(self.heard);
        match self.answer(99) {
            region_response::Result::Lock(answer) => answer,
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn a_lease_whose_end_waits_for_a_lock_takes_no_new_ones() {
    for expires in [false, true] {
        let mut script = Script::with_lease();
        script.lock_to_attach(M, "a");
        match expires {
            true => script.tick_at(10 * SECOND),
            false => script.work(2, LeaseWork::Revoke(7).into()),
        }
        assert_eq!(script.lock_to_attach(LATER, "b").unattached, [7]);
        script.work(3, LeaseWork::Register { id: 7, range: KeyRange::default() }.into());
        assert_eq!(script.answered(3), None, "it cannot be attached again");
        assert!(script.revokes(7));
    }
}

#[test]
fn a_list_waits_for_earlier_transactions_that_attach_the_lease_and_not_for_later_ones() {
    let mut script = Script::with_lease();
    script.submit(2, put("b", 7));
    script.go_on(10);
    let token = script.lock_to_attach(M, "a").token.expect("granted");
    script.work(3, LeaseWork::Keys { id: 7, close: false, after: Some(ListedKeys::default()) }.into());
    assert!(script.lock_to_attach(LATER, "b").token.is_some());
    assert_eq!(script.answered(3), None, "the first may have been acknowledged");
    let put = Change { lease: 7, create_revision: 12, ..change("a", "v", 0) };
    script.work(4, commit(12, share(token, "a", vec![put], vec![0])));
    script.go_on(12);
    assert!(matches!(script.answer(3), region_response::Result::AttachedKeys(found) if found.count == 2));
}
