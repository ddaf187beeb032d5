//! Waiting for an index to be applied.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::Poll;

use crate::applied::AppliedIndex;

/// Polls `wait` once, and returns whether it is over.
async fn is_over(mut wait: Pin<&mut impl Future<Output = ()>>) -> bool {
    poll_fn(|context| Poll::Ready(wait.as_mut().poll(context).is_ready())).await
}

/// Entries that nothing waits for are delayed for a moment (`apply::deferred`), so a new waiter must call for them.
#[tokio::test]
async fn it_is_told_once_somebody_waits() {
    let applied = AppliedIndex::new(5);
    let mut hurried = 0;
    applied.wait_for(5, || hurried += 1).await;
    assert!(hurried == 0 && !applied.is_awaited());
    let mut six = Box::pin(applied.wait_for(6, || {
        assert!(applied.is_awaited());
        hurried += 1;
    }));
    assert!(!is_over(six.as_mut()).await);
    assert!(!is_over(six.as_mut()).await);
    assert!(applied.is_awaited());
    drop(six);
    assert!(hurried == 1 && !applied.is_awaited(), "a cancelled wait does not count");
}

#[tokio::test]
async fn whoever_waits_is_woken_by_the_index_and_not_before() {
    let applied = AppliedIndex::new(5);
    applied.wait_for(5, || ()).await;
    let mut seven = pin!(applied.wait_for(7, || ()));
    let mut nine = Box::pin(applied.wait_for(9, || ()));
    assert!(!is_over(seven.as_mut()).await && !is_over(nine.as_mut()).await);
    applied.set(6);
    assert!(!is_over(seven.as_mut()).await);
    assert_eq!(applied.waiting(), 2);
    applied.set(8);
    seven.await;
    assert!(!is_over(nine.as_mut()).await);
    assert_eq!(applied.waiting(), 1);
    drop(nine);
    let mut eleven = pin!(applied.wait_for(11, || ()));
    assert!(!is_over(eleven.as_mut()).await);
    assert_eq!(applied.waiting(), 1, "the cancelled wait is forgotten");
    applied.set(11);
    eleven.await;
    assert_eq!(applied.get(), 11);
}
