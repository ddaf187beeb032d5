//! Leases that transactions over several regions keep using.

use braid_proto::pb::{Change, LockResponse};

use super::super::locking::{M, change, commit, lock, share};
use super::*;

const LATER: TxnId = TxnId { high: 2, low: 1 };

impl PipelineFixture {
    /// Asks for a lock under which `key` may be put with lease 7. The primary is in another region.
    fn lock_to_attach(&mut self, txn: TxnId, key: &str) -> LockResponse {
        let Command::Lock(request) = lock(txn, "0", &[key], true) else { unreachable!() };
        self.work(99, Command::Lock(LockRequest { attaches: vec![7], ..request }));
        self.go_on(self.heard);
        match self.answer(99) {
            region_response::Result::Lock(response) => response,
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn lease_revocation_blocked_by_lock_rejects_new_locks() {
    for expires in [false, true] {
        let mut script = PipelineFixture::with_lease();
        script.lock_to_attach(M, "a");
        match expires {
            true => script.tick_at(10 * SECOND),
            false => script.work(2, LeaseCommand::Revoke(7).into()),
        }
        assert_eq!(script.lock_to_attach(LATER, "b").unattached, [7]);
        script.work(3, LeaseCommand::Register { id: 7, range: KeyRange::default() }.into());
        assert_eq!(script.answered(3), None, "it cannot be attached again");
        assert!(script.revokes(7));
    }
}

#[test]
fn a_list_waits_for_earlier_transactions_that_attach_the_lease_and_not_for_later_ones() {
    let mut script = PipelineFixture::with_lease();
    script.submit(2, put("b", 7));
    script.go_on(10);
    let token = script.lock_to_attach(M, "a").token.expect("granted");
    script.work(3, first_page(7, false));
    assert!(script.lock_to_attach(LATER, "b").token.is_some());
    assert_eq!(script.answered(3), None, "the first may have been acknowledged");
    let put = Change { lease: 7, create_revision: 12, ..change("a", "v", 0) };
    script.work(4, commit(12, share(token, "a", vec![put], vec![0])));
    script.go_on(12);
    assert!(matches!(script.answer(3), region_response::Result::AttachedKeys(found) if found.count == 2));
}
