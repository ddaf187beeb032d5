//! How much happens in a window of fixed length depends on the machine. So tests state what their window must contain.

use std::time::Duration;

use braid_loadtest::report::RunReport;

const LONGEST: Duration = Duration::from_secs(30);

/// Repeats `run` with twice the duration while its result `is_too_short`. An error is returned at once.
pub async fn long_enough<T>(
    first_ms: u64,
    run: impl AsyncFn(Duration) -> anyhow::Result<T>,
    is_too_short: impl Fn(&T) -> bool,
) -> anyhow::Result<T> {
    let mut duration = Duration::from_millis(first_ms);
    loop {
        let result = run(duration).await?;
        if !is_too_short(&result) || duration >= LONGEST {
            return Ok(result);
        }
        duration *= 2;
    }
}

/// Whether nothing has failed, but no operation has ended or one of these kinds is missing.
pub fn is_incomplete(report: &RunReport, kinds: &[&str]) -> bool {
    let has = |kind: &&str| report.kinds.get(kind).is_some_and(|latencies| latencies.count > 0);
    report.failed() + report.unfinished == 0 && !(report.operations > 0 && kinds.iter().all(has))
}

/// For a run that must fail: as long as it succeeds, it has not reached the planted fault.
pub fn has_not_failed<T>(_: &T) -> bool {
    true
}
