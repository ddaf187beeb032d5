//! Asks several endpoints in turn, without waiting for one that stays unresponsive.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// Starts with the first of `order`. Asks the next one as soon as the last one has failed or has been silent for `pause`; earlier ones can
/// still answer. Returns the first success.
///
/// # Errors
/// All have failed: the errors, in the order in which they occurred.
pub async fn first<T, E, F: Future<Output = Result<T, E>>>(
    order: impl IntoIterator<Item = usize>,
    pause: Duration,
    ask: impl Fn(usize) -> F,
) -> Result<(usize, T), Vec<(usize, E)>> {
    let mut order = order.into_iter().peekable();
    let mut asked: Vec<(usize, Pin<Box<F>>)> = Vec::new();
    let (mut failed, mut next_at) = (Vec::new(), Instant::now());
    loop {
        if Instant::now() >= next_at
            && let Some(next) = order.next()
        {
            asked.push((next, Box::pin(ask(next))));
            next_at = Instant::now() + pause;
        }
        if asked.is_empty() && order.peek().is_none() {
            return Err(failed);
        }
        let answered = tokio::select! {
            answered = any(&mut asked) => answered,
            () = sleep_until(next_at), if order.peek().is_some() => continue,
        };
        match answered {
            (one, Ok(response)) => return Ok((one, response)),
            (one, Err(error)) => {
                failed.push((one, error));
                next_at = Instant::now();
            }
        }
    }
}

/// Waits for the next future that completes, and removes it from the list.
async fn any<F: Future>(asked: &mut Vec<(usize, Pin<Box<F>>)>) -> (usize, F::Output) {
    poll_fn(|context| {
        for at in 0..asked.len() {
            if let Poll::Ready(output) = asked[at].1.as_mut().poll(context) {
                return Poll::Ready((asked.swap_remove(at).0, output));
            }
        }
        Poll::Pending
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use tokio::sync::Notify;

    use super::*;

    const SOON: Duration = Duration::from_millis(20);

    /// What each of them does: `+` answers, `x` rejects, `.` stays silent, `s` answers once the next one is asked.
    async fn asked(others: &str) -> (Result<usize, Vec<usize>>, Vec<usize>) {
        let (others, order, next) = (others.as_bytes(), RefCell::new(Vec::new()), &Notify::new());
        let ask = |one: usize| {
            order.borrow_mut().push(one);
            next.notify_waiters();
            async move {
                match others[one] {
                    b'+' => Ok(()),
                    b'x' => Err(()),
                    b's' => {
                        next.notified().await;
                        Ok(())
                    }
                    _ => std::future::pending().await,
                }
            }
        };
        let end = first(0..others.len(), SOON, ask).await;
        let end = end.map(|(one, ())| one).map_err(|failed| failed.into_iter().map(|(one, ())| one).collect());
        (end, order.into_inner())
    }

    #[tokio::test]
    async fn who_says_nothing_is_passed_over_and_may_still_answer() {
        assert_eq!(asked("++").await, (Ok(0), vec![0]), "nobody else is asked in vain");
        assert_eq!(asked("x+").await, (Ok(1), vec![0, 1]));
        assert_eq!(asked(".x.+").await, (Ok(3), vec![0, 1, 2, 3]));
        assert_eq!(asked("s.").await, (Ok(0), vec![0, 1]));
        assert_eq!(asked("xx").await, (Err(vec![0, 1]), vec![0, 1]));
    }
}
