//! Makes a failing program smaller: removes requests, then parts of requests, as long as it still fails.

use super::program::RequestProgram;
use super::simplify::simpler;
use crate::KvOpRequest;

/// How many programs a shrink may run.
pub const RUNS_MAX: usize = 3_000;

/// The smallest program found that still fails according to `fails`, and the number of runs.
///
/// # Errors
/// Errors of `fails`.
pub async fn shrink<F>(program: RequestProgram, mut fails: F) -> anyhow::Result<(RequestProgram, usize)>
where
    F: AsyncFnMut(&RequestProgram) -> anyhow::Result<bool>,
{
    let mut search = ShrinkSearch { smallest: program.requests, runs: 0 };
    loop {
        let before = search.smallest.clone();
        search.leave_out(&mut fails).await?;
        search.simplify(&mut fails).await?;
        if search.smallest == before || search.runs >= RUNS_MAX {
            return Ok((RequestProgram { requests: search.smallest }, search.runs));
        }
    }
}

struct ShrinkSearch {
    smallest: Vec<KvOpRequest>,
    runs: usize,
}

impl ShrinkSearch {
    /// Whether a candidate fails too. If so, it becomes the smallest program.
    async fn accept<F>(&mut self, requests: Vec<KvOpRequest>, fails: &mut F) -> anyhow::Result<bool>
    where
        F: AsyncFnMut(&RequestProgram) -> anyhow::Result<bool>,
    {
        if self.runs >= RUNS_MAX {
            return Ok(false);
        }
        self.runs += 1;
        let candidate = RequestProgram { requests };
        let fails = fails(&candidate).await?;
        if fails {
            self.smallest = candidate.requests;
        }
        Ok(fails)
    }

    /// Tries to remove half of the requests, then each quarter, and so on.
    async fn leave_out<F>(&mut self, fails: &mut F) -> anyhow::Result<()>
    where
        F: AsyncFnMut(&RequestProgram) -> anyhow::Result<bool>,
    {
        let mut size = self.smallest.len().div_ceil(2);
        while size > 0 {
            let mut start = 0;
            while start < self.smallest.len() {
                let mut candidate = self.smallest.clone();
                candidate.drain(start..(start + size).min(candidate.len()));
                if !self.accept(candidate, fails).await? {
                    start += size;
                }
            }
            size /= 2;
        }
        Ok(())
    }

    async fn simplify<F>(&mut self, fails: &mut F) -> anyhow::Result<()>
    where
        F: AsyncFnMut(&RequestProgram) -> anyhow::Result<bool>,
    {
        let mut at = 0;
        while at < self.smallest.len() {
            let mut found = false;
            for request in simpler(&self.smallest[at]) {
                let mut candidate = self.smallest.clone();
                candidate[at] = request;
                if self.accept(candidate, fails).await? {
                    found = true;
                    break;
                }
            }
            at += usize::from(!found);
        }
        Ok(())
    }
}
