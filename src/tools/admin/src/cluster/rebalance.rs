//! `braid admin rebalance`: shows how far the cluster is from balance, and can follow it until it is balanced.
//!
//! This command starts nothing: schedulers balance the cluster by themselves. Following ends
//!
//! - successfully, once several checks in a row found the cluster balanced, because it also looks balanced for a moment between two
//!   operators;
//! - with an error, if nothing has been in progress or changed for [`STUCK_AFTER`] and placement reports what it is waiting for;
//! - with an error, when [`follow`] gives up.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use braid_control::pb::{BalanceRequest, BalanceResponse};
use serde::Serialize;

use crate::args::types::OutputFormat;
use crate::connection::AdminSession;
use crate::follow::{TaskState, follow};
use crate::output::{CommandOutput, print};
use crate::table::{TextTable, count, size, span};

/// Number of checks in a row that must find the cluster balanced.
const BALANCED_POLLS: u32 = 3;
/// How long nothing may move while something should. Longer than the pause after an operator on a region has failed once.
const STUCK_AFTER: Duration = Duration::from_secs(60);

/// The distance from balance.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct BalanceView {
    /// Nothing is in progress, and no scheduler wants to do anything.
    balanced: bool,
    /// The operators that are still needed, including those in progress, and the bytes that they copy.
    moves_left: u64,
    bytes_left: u64,
    bytes_to_move: u64,
    leaders_to_move: u32,
    replicas_to_repair: u32,
    operators: u32,
    /// Since placement's leader was elected.
    operators_done: u64,
    bytes_moved: u64,
    /// What the remaining work is waiting for, including running operators.
    waits_for: Vec<String>,
    /// What is not as it should be, but cannot be fixed at the moment.
    stays: Vec<String>,
    /// About how long the rest will take, if that is known.
    seconds_left: Option<u64>,
    /// On which stores leaders are gathered, and why.
    #[serde(skip_serializing_if = "String::is_empty")]
    gathering: String,
}

impl From<BalanceResponse> for BalanceView {
    fn from(answer: BalanceResponse) -> Self {
        Self {
            balanced: answer.balanced,
            moves_left: answer.moves_left,
            bytes_left: answer.bytes_left,
            bytes_to_move: answer.bytes_to_move,
            leaders_to_move: answer.leaders_to_move,
            replicas_to_repair: answer.replicas_to_repair,
            operators: answer.operators,
            operators_done: answer.operators_done,
            bytes_moved: answer.bytes_moved,
            waits_for: answer.waits_for,
            stays: answer.stays,
            seconds_left: Some(answer.seconds_left).filter(|seconds| *seconds > 0),
            gathering: answer.gathering,
        }
    }
}

/// Prints the distance from balance.
pub async fn status(connection: &mut AdminSession, output: OutputFormat) -> Result<()> {
    let balance = fetch_balance(connection).await?;
    print(output, &balance)?;
    balance.verdict()
}

/// Follows the cluster for at most `timeout` seconds.
pub async fn run(connection: &mut AdminSession, output: OutputFormat, timeout: Option<u64>) -> Result<()> {
    let (mut tracker, mut last) = (RebalanceTracker::default(), None);
    let end = follow(connection, output, timeout, "balancing", async |connection: &mut AdminSession| {
        let seen = last.insert(fetch_balance(connection).await?);
        Ok(tracker.observe(seen, Instant::now()))
    });
    let end = end.await;
    // If nobody has answered, nothing is known, which is not the same as nothing to move.
    if let Some(last) = &last {
        print(output, last)?;
    }
    match end? {
        RebalanceOutcome::Balanced => Ok(()),
        RebalanceOutcome::Stuck => {
            bail!("nothing has moved for {} s: {}", STUCK_AFTER.as_secs(), last.unwrap_or_default().reason())
        }
    }
}

async fn fetch_balance(connection: &mut AdminSession) -> Result<BalanceView> {
    Ok(connection.query(BalanceRequest {}).await?.into())
}

#[derive(Debug, PartialEq)]
enum RebalanceOutcome {
    Balanced,
    Stuck,
}

/// What has been observed so far.
#[derive(Default)]
struct RebalanceTracker {
    balanced_polls: u32,
    /// The largest amount of work seen, of each kind.
    most: [u64; 2],
    /// When the last change was seen, and the state since then.
    still: Option<(Instant, BalanceView)>,
}

impl RebalanceTracker {
    fn observe(&mut self, seen: &BalanceView, now: Instant) -> TaskState<RebalanceOutcome> {
        self.balanced_polls = if seen.balanced { self.balanced_polls + 1 } else { 0 };
        if self.balanced_polls >= BALANCED_POLLS {
            return TaskState::Ended(RebalanceOutcome::Balanced);
        }
        let moves = seen.operators > 0 || seen.waits_for.is_empty();
        let since = match &self.still {
            Some((since, before)) if !moves && before.is_like(seen) => *since,
            _ => {
                self.still = Some((now, seen.clone()));
                now
            }
        };
        if now.duration_since(since) >= STUCK_AFTER {
            return TaskState::Ended(RebalanceOutcome::Stuck);
        }
        TaskState::Running { share: self.share(seen), said: seen.line(), has_estimate: seen.seconds_left.is_some() }
    }

    /// The share of the work that is done: the mean over bytes and moves.
    fn share(&mut self, seen: &BalanceView) -> f64 {
        let to_do = [seen.bytes_left, seen.moves_left];
        for (most, now) in self.most.iter_mut().zip(to_do) {
            *most = now.max(*most);
        }
        let shares = self.most.iter().zip(to_do).filter(|(most, _)| **most > 0);
        let shares: Vec<f64> = shares.map(|(most, now)| 1.0 - now as f64 / *most as f64).collect();
        match shares.is_empty() {
            true => f64::from(u8::from(seen.balanced)),
            false => shares.iter().sum::<f64>() / shares.len() as f64,
        }
    }
}

impl BalanceView {
    /// Whether nothing was done between the two. Ignores the reasons for waiting, whose wording may differ from check to check.
    fn is_like(&self, other: &Self) -> bool {
        let Self { bytes_to_move, leaders_to_move, replicas_to_repair, operators_done, bytes_moved, .. } = self;
        (bytes_to_move, leaders_to_move, replicas_to_repair, operators_done, bytes_moved)
            == (
                &other.bytes_to_move,
                &other.leaders_to_move,
                &other.replicas_to_repair,
                &other.operators_done,
                &other.bytes_moved,
            )
    }

    fn line(&self) -> String {
        if self.balanced {
            return "balanced: nothing to move".to_owned();
        }
        let state = match self.operators {
            0 if self.waits_for.is_empty() => String::new(),
            0 => format!("; waiting: {}", self.reason()),
            operators => format!(", {operators} in progress"),
        };
        let time = self.seconds_left.map(|seconds| format!("; about {} to go", span(seconds))).unwrap_or_default();
        format!("{} left{state}{time}", self.left())
    }

    fn left(&self) -> String {
        format!("{} and {}", count(self.moves_left, "move"), size(self.bytes_left))
    }

    /// The first reason for waiting. The result lists all of them.
    fn reason(&self) -> String {
        match &self.waits_for[..] {
            [] => "see `braid admin why`".to_owned(),
            [only] => only.clone(),
            [first, others @ ..] => format!("{first}; and {} more", others.len()),
        }
    }

    /// Fails unless the cluster is balanced.
    fn verdict(&self) -> Result<()> {
        match self.balanced {
            true => Ok(()),
            false => bail!("not balanced: {}", self.reason()),
        }
    }
}

impl CommandOutput for BalanceView {
    fn text(&self) -> String {
        let mut sheet = TextTable::details();
        sheet.add_field("balanced", if self.balanced { "yes" } else { "no" });
        sheet.add_field("left", self.left());
        sheet.add_field("to repair", count(self.replicas_to_repair.into(), "replica"));
        sheet.add_field("under way", count(self.operators.into(), "operator"));
        if let Some(seconds) = self.seconds_left {
            sheet.add_field("time to go", format_args!("about {}", span(seconds)));
        }
        let done = count(self.operators_done, "operator");
        sheet.add_field(
            "done so far",
            format_args!("{done}, {} moved, under this placement leader", size(self.bytes_moved)),
        );
        if !self.gathering.is_empty() {
            sheet.add_field("leaders", &self.gathering);
        }
        sheet.add_field_lines("waiting for", self.waits_for.iter().cloned(), "nothing");
        if !self.stays.is_empty() {
            sheet.add_field_lines("left as it is", self.stays.iter().cloned(), "nothing");
        }
        sheet.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn to_go(bytes_to_move: u64, leaders_to_move: u32, operators: u32) -> BalanceView {
        let (moves_left, bytes_left) = (leaders_to_move.max(operators).into(), bytes_to_move);
        BalanceResponse { moves_left, bytes_left, bytes_to_move, leaders_to_move, operators, ..Default::default() }
            .into()
    }

    fn ended(state: TaskState<RebalanceOutcome>) -> Option<RebalanceOutcome> {
        match state {
            TaskState::Ended(end) => Some(end),
            TaskState::Running { .. } => None,
        }
    }

    #[test]
    fn balance_must_last() {
        let (mut tracker, now) = (RebalanceTracker::default(), Instant::now());
        let balanced = BalanceView { balanced: true, ..BalanceView::default() };
        for seen in [&balanced, &balanced, &to_go(1, 0, 1), &balanced, &balanced] {
            assert_eq!(ended(tracker.observe(seen, now)), None);
        }
        assert_eq!(ended(tracker.observe(&balanced, now)), Some(RebalanceOutcome::Balanced));
    }

    #[test]
    fn the_share_grows_with_what_is_done() {
        let mut tracker = RebalanceTracker::default();
        let shares =
            [to_go(0, 0, 1), to_go(100, 4, 1), to_go(50, 4, 1), to_go(0, 0, 0)].map(|seen| tracker.share(&seen));
        assert_eq!(shares, [0.0, 0.0, 0.25, 1.0]);
    }

    #[test]
    fn standing_still_with_a_reason_ends_it() {
        let (mut tracker, begun) = (RebalanceTracker::default(), Instant::now());
        let waits = BalanceView { waits_for: vec!["drain is paused".to_owned()], ..to_go(9, 0, 0) };
        let moving = BalanceView { operators: 1, ..waits.clone() };
        let at = |seconds| begun + Duration::from_secs(seconds);
        assert_eq!(ended(tracker.observe(&waits, at(0))), None);
        assert_eq!(ended(tracker.observe(&moving, at(50))), None, "that begins anew");
        assert_eq!(ended(tracker.observe(&waits, at(51))), None);
        assert_eq!(ended(tracker.observe(&waits, at(109))), None);
        assert_eq!(ended(tracker.observe(&to_go(9, 0, 0), at(120))), None, "without a reason it may begin any time");
        assert_eq!(ended(tracker.observe(&waits, at(121))), None);
        assert_eq!(ended(tracker.observe(&to_go(8, 0, 0), at(170))), None, "something was moved");
        assert_eq!(ended(tracker.observe(&waits, at(171))), None, "to and fro is movement, too");
        assert_eq!(ended(tracker.observe(&waits, at(231))), Some(RebalanceOutcome::Stuck));
    }

    #[test]
    fn what_is_missing_is_said() {
        let waits = BalanceView { waits_for: vec!["a".to_owned(), "b".to_owned()], ..to_go(1536, 1, 0) };
        assert_eq!(waits.verdict().unwrap_err().to_string(), "not balanced: a; and 1 more");
        assert_eq!(waits.line(), "1 move and 1.5 KiB left; waiting: a; and 1 more");
        let moving = to_go(0, 2, 1).verdict().unwrap_err().to_string();
        assert!(moving.contains("braid admin why"), "{moving}");
        assert!(waits.text().ends_with("waiting for  a\n             b\n"), "{}", waits.text());
        let stays =
            BalanceView { balanced: true, stays: vec!["labels: s4 has no space".to_owned()], ..BalanceView::default() };
        assert!(stays.verdict().is_ok());
        assert_eq!(stays.line(), "balanced: nothing to move", "only the result says what is left as it is");
        assert!(
            stays.text().ends_with("waiting for    nothing\nleft as it is  labels: s4 has no space\n"),
            "{}",
            stays.text()
        );
        let waits_for = vec!["o7 on r5".to_owned(), "o8 on r6".to_owned()];
        let begun =
            BalanceResponse { moves_left: 14, bytes_left: 3 << 20, operators: 2, waits_for, ..Default::default() };
        let begun = BalanceView::from(begun);
        assert_eq!(begun.line(), "14 moves and 3.0 MiB left, 2 in progress");
        assert!(BalanceView { seconds_left: Some(9), ..begun }.line().ends_with("2 in progress; about 9 s to go"));
        let json = serde_json::to_value(&waits).unwrap();
        assert_eq!((json["bytes_to_move"].as_u64(), json["waits_for"][1].as_str()), (Some(1536), Some("b")));
    }
}
