//! Writers. Each changes its own keys, one write after the other, and reports every write once its outcome is known.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use braid_judges::{Random, Violation};
use braid_proto::etcd::etcdserverpb::TxnResponse;
use braid_proto::etcd::etcdserverpb::response_op::Response;
use braid_proto::etcd::mvccpb::KeyValue;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::context::ChurnContext;
use super::writer_keys::{WriteAttempt, WriterKeys};
use crate::client::WriteFailure;
use crate::session::RetrySession;
use crate::wait_times;

/// How long to wait for the answer to an attempt. If there is none, the next attempt finds out whether it took effect.
const ATTEMPT: Duration = Duration::from_secs(4);
/// Pause after a failure, because endpoints that are down refuse connections at once.
const PAUSE: Duration = Duration::from_millis(20);
/// Writes after which a writer moves to another endpoint.
const MOVE_EVERY: u64 = 16;
/// Maximum pause between two writes in calm areas.
const REST_MICROS: u64 = 6_000;

/// Writes until the run ends.
pub async fn write(
    churn_context: Arc<ChurnContext>,
    number: u32,
    mut session: RetrySession,
    mut writer_keys: WriterKeys,
) -> anyhow::Result<()> {
    let mut random = Random::new(churn_context.seed, 1_000 + u64::from(number));
    let calm = !number.is_multiple_of(2);
    let waits = churn_context.fault_tracker.waits().client();
    while churn_context.runs() {
        let phase = churn_context.phase.borrow().clone();
        let attempt = writer_keys.draw(&phase);
        let announced = churn_context.checker().begin_write(churn_context.now());
        let (attempt, revision) =
            retry_until_committed(&churn_context, &waits, &mut session, &mut writer_keys, attempt).await?;
        let events = writer_keys.on_committed(&attempt, revision);
        let now = churn_context.now();
        churn_context.checker().report(announced, now, Some((revision, events)));
        if random.below(MOVE_EVERY) == 0 {
            session.advance();
        }
        if calm {
            sleep(Duration::from_micros(random.below(REST_MICROS))).await;
        }
    }
    Ok(())
}

/// Retries until one attempt has taken effect. Returns that attempt and its revision.
async fn retry_until_committed(
    churn_context: &ChurnContext,
    waits: &wait_times::WaitClient,
    session: &mut RetrySession,
    writer_keys: &mut WriterKeys,
    attempt: WriteAttempt,
) -> anyhow::Result<(WriteAttempt, i64)> {
    let mut attempts = vec![attempt];
    loop {
        let last = attempts.len() - 1;
        let server = session.address();
        let txn = timeout(ATTEMPT, session.kv().txn(writer_keys.request(&attempts[last])));
        let txn = async { txn.await.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer"))) };
        match waits.answer(server, txn).await.map(tonic::Response::into_inner) {
            Ok(answer) if answer.succeeded => {
                let revision = answer.header.context("an answer without a header")?.revision;
                return Ok((attempts.swap_remove(last), revision));
            }
            Ok(answer) => {
                let guard = guard(answer).context("a key that only its writer deletes is gone")?;
                let Some(took) = attempts.iter().position(|attempt| attempt.has_left(&guard)) else {
                    bail!("{} holds a value that its only writer never put", guard.key.escape_ascii());
                };
                if took == last {
                    let name = guard.key.escape_ascii();
                    let text = format!("the write of {name} at @{} was refused for its own effect", guard.mod_revision);
                    churn_context
                        .checker()
                        .add_violation(churn_context.now(), Violation { property: "repeated write", text });
                }
                return Ok((attempts.swap_remove(took), guard.mod_revision));
            }
            Err(status) => {
                match WriteFailure::of(&status) {
                    WriteFailure::NotSent => {}
                    WriteFailure::Unknown => {
                        let fence = writer_keys.fence(&attempts[last]);
                        attempts.push(fence);
                    }
                    WriteFailure::Refused => bail!("a write was refused: {} ({:?})", status.message(), status.code()),
                }
                session.advance();
                sleep(PAUSE).await;
            }
        }
    }
}

/// The record that a rejected attempt has read.
fn guard(answer: TxnResponse) -> Option<KeyValue> {
    match answer.responses.into_iter().next()?.response? {
        Response::ResponseRange(range) => range.kvs.into_iter().next(),
        _ => None,
    }
}
