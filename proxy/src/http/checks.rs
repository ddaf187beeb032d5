//! `/livez` and `/readyz` with their checks, which have etcd's names and output.

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use braid_proto::text::counted;
use tonic::Status;

use super::{no_page, query_values, read};
use crate::context::ProxyContext;
use crate::metrics::member_metrics;
use crate::ready;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HealthCheck {
    /// The stores of this process have no damaged data.
    DataCorruption,
    /// A key can be read from some replica.
    SerializableRead,
    /// A key can be read linearizably, and the stores of this process can finish requests.
    LinearizableRead,
    /// The member in this process has a vote, and its stores have their data; or it has neither.
    NonLearner,
    /// The same, except that a learner needs no vote.
    CaughtUp,
}

pub struct HealthEndpoint {
    name: &'static str,
    checks: &'static [HealthCheck],
    /// Checks that etcd lacks. They run only if requested by name.
    extra: &'static [HealthCheck],
}

/// Whether the process is alive.
pub const LIVE: HealthEndpoint = HealthEndpoint { name: "livez", checks: &[HealthCheck::SerializableRead], extra: &[] };
/// Whether it can serve clients.
pub const READY: HealthEndpoint = HealthEndpoint {
    name: "readyz",
    checks: &[
        HealthCheck::DataCorruption,
        HealthCheck::SerializableRead,
        HealthCheck::LinearizableRead,
        HealthCheck::NonLearner,
    ],
    extra: &[HealthCheck::CaughtUp],
};

impl HealthCheck {
    fn name(self) -> &'static str {
        match self {
            Self::DataCorruption => "data_corruption",
            Self::SerializableRead => "serializable_read",
            Self::LinearizableRead => "linearizable_read",
            Self::NonLearner => "non_learner",
            Self::CaughtUp => "caught_up",
        }
    }

    async fn run(self, context: &ProxyContext) -> Result<(), String> {
        let message = |status: Status| status.message().to_owned();
        match self {
            Self::DataCorruption => match context.config.database.as_ref().map_or(0, |read| read().damaged_regions) {
                0 => Ok(()),
                damaged => {
                    let regions = counted(damaged, "region is", "regions are");
                    Err(format!("{regions} damaged in this process's store; see its log"))
                }
            },
            Self::SerializableRead => read(context, true).await.map_err(message),
            Self::LinearizableRead => {
                read(context, false).await.map_err(message)?;
                context.config.database.as_ref().and_then(|read| read().unfit).map_or(Ok(()), |why| Err(why.to_owned()))
            }
            Self::NonLearner => ready::takes_part(context).await,
            Self::CaughtUp => ready::has_caught_up(context).await,
        }
    }
}

impl HealthEndpoint {
    /// Runs all checks except those that `query` excludes.
    pub async fn all(&self, context: &ProxyContext, query: Option<&str>) -> Response {
        let (lines, well) = self.run_checks(context, query).await;
        page(&lines, well, query)
    }

    /// The same, but always reports success, for a probe whose failure leads to a restart.
    pub async fn all_but_well(&self, context: &ProxyContext, query: Option<&str>) -> Response {
        let lines = if is_verbose(query) { self.run_checks(context, query).await.0 } else { String::new() };
        page(&lines, true, query)
    }

    pub async fn one(&self, context: &ProxyContext, name: &str, query: Option<&str>) -> Response {
        let Some(check) = self.checks.iter().chain(self.extra).find(|check| check.name() == name) else {
            return no_page();
        };
        let (line, well) = self.run(context, *check).await;
        page(&line, well, query)
    }

    /// Runs the checks. Returns a line for each, and whether all have succeeded.
    async fn run_checks(&self, context: &ProxyContext, query: Option<&str>) -> (String, bool) {
        let excluded: Vec<&str> = query_values(query, "exclude").collect();
        let (mut lines, mut all_well) = (String::new(), true);
        for check in self.checks.iter().filter(|check| !excluded.contains(&check.name())) {
            let (line, well) = self.run(context, *check).await;
            lines.push_str(&line);
            all_well &= well;
        }
        (lines, all_well)
    }

    async fn run(&self, context: &ProxyContext, check: HealthCheck) -> (String, bool) {
        let (name, found) = (check.name(), Box::pin(check.run(context)).await);
        member_metrics::checked(self.name, name, found.is_ok());
        match found {
            Ok(()) => (format!("[+]{name} ok\n"), true),
            Err(why) => (format!("[-]{name} failed: {why}\n"), false),
        }
    }
}

/// Includes the lines if they are requested or something has failed.
fn page(lines: &str, well: bool, query: Option<&str>) -> Response {
    match well {
        true if is_verbose(query) => format!("{lines}ok\n").into_response(),
        true => "ok\n".into_response(),
        // etcd adds another newline to errors.
        false => (StatusCode::SERVICE_UNAVAILABLE, format!("{lines}\n")).into_response(),
    }
}

fn is_verbose(query: Option<&str>) -> bool {
    query_values(query, "verbose").next().is_some()
}
