//! `braid restore --branch`: serves a moment of the past as a temporary cluster, in this process and in a temporary directory.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use braid_command::security::EndpointDialler;
use braid_proto::url::{EndpointArg, Url};
use tonic::transport::Endpoint;

use super::source::BackupSource;
use crate::ProgramHooks;
use crate::args::restore::RestoreArgs;

/// Time between two checks whether it is listening.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Serves it until a signal or a failure.
pub async fn run(program: &dyn ProgramHooks, mut args: RestoreArgs, source: Arc<BackupSource>, url: Url) -> Result<()> {
    let dir = tempfile::tempdir()?;
    // No client has seen revisions of this cluster before, so it can keep those of the backup.
    args.bump_revision = Some(0);
    args.keep_leases = true;
    args.connection.endpoints = vec![EndpointArg::Url(url.clone())];
    let filled = async {
        // It listens before it is ready, and answers once it is.
        let (urls, dial) = EndpointDialler::of(&args.connection.endpoints, &args.connection.security)?;
        while dial.to(&urls[0]).connect(Endpoint::from_shared(urls[0].to_string())?).await.is_err() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        super::fill(&args, source, None).await?;
        crate::backup::say(format_args!("served at {url} until Ctrl-C, then deleted"));
        std::future::pending::<Result<()>>().await
    };
    tokio::select! {
        ended = program.serve_cluster(&url, dir.path().join("data")) => ended,
        failed = filled => failed,
    }
}
