//! Wakeups, with real threads.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::wakeup::{Wakeup, queue};

#[test]
fn nothing_that_is_sent_is_slept_over() {
    let wakeup = Arc::new(Wakeup::default());
    let (sender, receiver) = queue(Arc::clone(&wakeup));
    const EACH: usize = 20_000;
    let writers: Vec<_> = (0..3)
        .map(|_| {
            let sender = sender.clone();
            std::thread::spawn(move || (0..EACH).for_each(|item| sender.send(item)))
        })
        .collect();
    let deadline = Instant::now() + Duration::from_secs(60);
    let mut seen = 0;
    while seen < 3 * EACH {
        assert!(Instant::now() < deadline, "{seen} of {}", 3 * EACH);
        match receiver.try_recv() {
            Ok(_) => seen += 1,
            Err(_) => wakeup.wait(Some(Duration::from_secs(60))),
        }
    }
    writers.into_iter().for_each(|writer| writer.join().expect("a writer"));
}

#[test]
fn a_wait_without_a_notification_lasts_until_its_timeout() {
    let wakeup = Wakeup::default();
    let until = Instant::now() + Duration::from_millis(20);
    wakeup.wait(Some(Duration::from_millis(20)));
    assert!(Instant::now() >= until);
    wakeup.notify();
    wakeup.notify();
    let (notified, long) = (Instant::now(), Duration::from_secs(60));
    wakeup.wait(Some(long));
    assert!(notified.elapsed() < long, "it was notified before");
    wakeup.wait(Some(Duration::ZERO));
}
