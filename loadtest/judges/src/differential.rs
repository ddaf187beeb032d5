//! Runs random programs against a server and a model, and compares the answers field by field, revisions included.
//!
//! [`programs`](crate::programs) creates and compares the programs; this module runs them. A [`DifferentialSession`] cleans its part of the
//! store, takes the store's revision as the program's base, sends each request and asks the model for the expected answer. If a program
//! fails, the session looks for a smaller one that fails too, by running candidates in the same way. The side under test is a
//! [`ProgramTarget`]: a server, a simulated cluster, or a model.
//!
//! No other client may write meanwhile, because the model has to know every revision. Requests are sent one at a time. What concurrent
//! clients may see is checked by another judge.

use std::fmt;

use crate::programs::{FieldMismatch, ProgramShape, RequestProgram, shrink};

mod session;
mod target;

pub use session::{DifferentialSession, ProgramOutcome, TargetLimits};
pub use target::ProgramTarget;

/// Which programs to run.
#[derive(Debug, Clone)]
pub struct DifferentialPlan {
    /// Names all programs.
    pub seed: u64,
    /// Number of the first program.
    pub first: u64,
    /// Programs are run until every target has answered this many requests.
    pub requests: u64,
    /// What programs look like.
    pub shape: ProgramShape,
}

/// A run without a difference.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Agreement {
    /// Programs that were run.
    pub programs: u64,
    /// Requests that every target has answered.
    pub requests: u64,
}

/// A program that a target answers differently than the model.
#[derive(Debug, Clone)]
pub struct FailingProgram {
    pub target: String,
    pub seed: u64,
    /// The program's number.
    pub number: u64,
    /// Requests up to the first difference in the original program.
    pub requests: usize,
    /// That difference.
    pub difference: FieldMismatch,
    /// The smallest program that fails; none if the program did not fail when run again alone.
    pub smallest: Option<(RequestProgram, FieldMismatch)>,
}

impl fmt::Display for FailingProgram {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { target, seed, number, requests, difference, .. } = self;
        writeln!(f, "{target} differs in program {number} of seed {seed}, request {requests}: {difference}")?;
        match &self.smallest {
            Some((program, difference)) => {
                writeln!(f, "The smallest program found, of {} requests:", program.requests.len())?;
                write!(f, "{program}")?;
                write!(f, "Its last answer differs: {difference}")
            }
            None => write!(f, "It did not fail when run again alone: an earlier program may matter."),
        }
    }
}

/// Runs programs on every session until the plan is complete or an answer differs. `progress` receives the number of requests so far.
///
/// # Errors
/// A target cannot be used at all.
pub async fn run<T: ProgramTarget>(
    plan: &DifferentialPlan,
    sessions: &mut [DifferentialSession<T>],
    mut progress: impl FnMut(u64),
) -> anyhow::Result<Result<Agreement, Box<FailingProgram>>> {
    let mut agreement = Agreement { programs: 0, requests: 0 };
    while agreement.requests < plan.requests {
        let number = plan.first + agreement.programs;
        let program = RequestProgram::draw(plan.seed, number, &plan.shape);
        for session in &mut *sessions {
            let outcome = session.run(&program).await?;
            if let Some(difference) = outcome.difference {
                let requests = outcome.requests;
                let smallest = smallest(session, program, requests).await?;
                let target = session.name.clone();
                let failure = FailingProgram { target, seed: plan.seed, number, requests, difference, smallest };
                return Ok(Err(Box::new(failure)));
            }
        }
        agreement.programs += 1;
        agreement.requests += program.requests.len() as u64;
        progress(agreement.requests);
    }
    Ok(Ok(agreement))
}

/// Shrinks a program that failed at request number `requests`.
async fn smallest<T: ProgramTarget>(
    session: &mut DifferentialSession<T>,
    mut program: RequestProgram,
    requests: usize,
) -> anyhow::Result<Option<(RequestProgram, FieldMismatch)>> {
    program.requests.truncate(requests);
    if session.run(&program).await?.difference.is_none() {
        return Ok(None);
    }
    let (mut smallest, _) =
        shrink(program, async |candidate| Ok(session.run(candidate).await?.difference.is_some())).await?;
    let outcome = session.run(&smallest).await?;
    smallest.requests.truncate(outcome.requests);
    Ok(outcome.difference.map(|difference| (smallest, difference)))
}
