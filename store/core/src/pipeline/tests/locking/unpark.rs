//! Which waiting requests are evaluated again when a lock ends, or when another waiting request is withdrawn.

use super::*;
use crate::pipeline::queue::{CommandQueue, QueuedCommand};

fn txn(low: u64) -> TxnId {
    TxnId { high: 3, low }
}

#[test]
fn an_end_wakes_those_who_wait_there_or_behind_them_and_nobody_else() {
    let mut queue = CommandQueue::<u32>::new();
    let mut park = |id: u32, keys: &[&str]| {
        let accesses = keys.iter().map(|k| (KeyRange::single(key(k)), true)).collect();
        queue.park(QueuedCommand { to: Some(id), ..QueuedCommand::internal(Command::CleanUpLocks) }, accesses);
    };
    park(1, &["a"]);
    park(2, &["b"]);
    park(3, &["a", "c"]);
    park(4, &["c"]);
    park(5, &["b", "d"]);
    (6..2_000).for_each(|id| park(id, &[&format!("x{id}")]));
    let freed = [KeyRange::single(key("a"))].into_iter().collect();
    queue.unpark_at(Some(freed));
    let woken: Vec<_> = std::iter::from_fn(|| queue.pop()).filter_map(|queued| queued.to).collect();
    assert_eq!(woken, [1, 3, 4]);
    queue.unpark_at(None);
    assert_eq!(queue.pop().and_then(|queued| queued.to), Some(2));
}

#[test]
fn who_waits_behind_somebody_that_gives_up_goes_on() {
    let mut script = PipelineFixture::leading(10).with_key("a", "old", 5);
    let (_held, _) = script.locked(1, lock(txn(1), "a", &["a"], true));
    script.work(2, lock(txn(2), "a", &["a", "b"], true));
    script.work(3, lock(txn(3), "b", &["b"], true));
    assert!(script.lock_answer(3).is_none(), "it must not overtake the older request");
    script.work(4, Command::Release(txn(2)));
    script.settle();
    assert!(script.lock_answer(3).is_some());
}
