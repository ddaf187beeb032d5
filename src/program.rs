//! Gives `braid backup`, `braid restore` and `braid migrate` the signals, ports and roles of this program.

use std::ffi::OsString;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use axum::Router;
use axum::routing::get;
use braid_backup::{CommandFuture, ProgramHooks};
use tonic::service::Routes;

use crate::args::types::Url;
use crate::args::{self, Command};
use crate::listen::BoundPorts;
use crate::metrics::Metrics;
use crate::roles::dev;
use crate::stop::{self, StopSignal};

/// When the process stops, how long a request for the page may still take.
const PAGES_GRACE: Duration = Duration::from_millis(200);

pub struct Braid;

impl ProgramHooks for Braid {
    fn stop_on_signals(&self) -> io::Result<StopSignal> {
        stop::on_signals()
    }

    fn start_metrics<'a>(&self, urls: &'a [Url], stop: &'a StopSignal) -> CommandFuture<'a> {
        Box::pin(async move {
            let metrics = Metrics::install().context("cannot start metrics")?;
            let page = move || std::future::ready(metrics.render());
            let ports = BoundPorts::bind("--listen-metrics-urls", urls, None).await?;
            let routes = Routes::from(Router::new().route("/metrics", get(page)));
            tokio::spawn(ports.serve(routes, stop.clone(), PAGES_GRACE));
            Ok(())
        })
    }

    fn serve_cluster<'a>(&self, url: &'a Url, dir: PathBuf) -> CommandFuture<'a> {
        Box::pin(async move {
            let line = ["braid", "dev", "--listen-client-urls", &url.to_string(), "--data-dir"].map(OsString::from);
            let cli = args::parse(line.into_iter().chain([dir.into()]))
                .map_err(|_| anyhow!("--branch: cannot serve {url}"))?;
            let Command::Dev(dev) = cli.command else { unreachable!("the line names it") };
            dev::run(dev).await
        })
    }
}
