//! `loadtest load`: fills a cluster with the data set that `check data` expects.

use clap::Args;

use super::{Endpoints, OutputFormatArgs, mebibytes};
use crate::dataset::{Dataset, ITEMS_MAX};
use crate::loader::{Loader, LoaderReport};
use crate::progress;

/// Flags of `load`.
#[derive(Debug, Args)]
pub struct LoadDataArgs {
    #[command(flatten)]
    pub(super) endpoints: Endpoints,
    /// Number of objects
    #[arg(long, value_name = "N", default_value_t = 1_000_000)]
    keys: u64,
    /// Seed of the data set
    #[arg(long, value_name = "S", default_value_t = 1)]
    seed: u64,
    /// Version of the values: the n-th put of an object writes version n
    #[arg(long, value_name = "N", default_value_t = 1)]
    version: u64,
    /// Puts in flight
    #[arg(long, value_name = "N", default_value_t = 128, value_parser = clap::value_parser!(u16).range(1..))]
    clients: u16,
    /// Format of the result
    #[arg(long, value_enum, default_value_t = OutputFormatArgs::Human)]
    output: OutputFormatArgs,
}

impl LoadDataArgs {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        anyhow::ensure!(self.keys <= ITEMS_MAX, "the data set has only {ITEMS_MAX} objects");
        let (dataset, version) = (Dataset::new(self.seed), self.version);
        let bar = progress::counting("loading", self.keys);
        let entry = move |index| (dataset.key_of(index), dataset.value_of(index, version));
        let loader = Loader::spread(&self.endpoints.endpoints, self.clients.into());
        let loaded = loader.load(self.keys, entry, &bar).await?;
        bar.finish_and_clear();
        self.output.print(&loaded, print)
    }
}

fn print(loaded: &LoaderReport) {
    let LoaderReport { puts, retries, bytes, revision, seconds, puts_per_second, latency } = loaded;
    println!("{puts} keys, {:.1} MiB, in {seconds:.1} s: {puts_per_second:.0} puts/s", mebibytes(*bytes));
    println!("latency {:.2} ms p50, {:.2} ms p99", latency.p50_us / 1e3, latency.p99_us / 1e3);
    println!("{retries} attempts had to be repeated; the last revision is {revision}");
}
