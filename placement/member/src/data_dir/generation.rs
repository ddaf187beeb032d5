//! The file by which a process remembers the newest recovery of placement's group that it has heard of (rule G3). There is none in a
//! cluster that was never recovered.

use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use anyhow::{Context as _, Result};
use braid_common::generation::{Generation, GenerationTracker};
use braid_world::{durable, world};
use tokio::task::JoinSet;

use super::DataDir;
use super::write_retry::WriteRetry;

/// A decimal number.
pub(super) const FILE: &str = "generation";
const TEMPORARY_FILE: &str = "generation.new";

/// Tells `generations` what `data_dir` remembers, and saves newer ones until the result is dropped. The directory must have its identity.
pub fn follow(data_dir: &DataDir, generations: &GenerationTracker) -> Result<JoinSet<()>> {
    let path = data_dir.path().join(FILE);
    let saved = match fs::read_to_string(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
        read => read.and_then(|text| text.trim().parse().map_err(io::Error::other)),
    };
    let unreadable = || format!("cannot read {}; copy it from another server, or delete it", path.display());
    let saved = Generation(saved.with_context(unreadable)?);
    generations.follow(saved);
    let mut task = JoinSet::new();
    task.spawn(persist(Arc::from(data_dir.path()), saved, generations.clone()));
    Ok(task)
}

async fn persist(data_dir: Arc<Path>, mut saved: Generation, generations: GenerationTracker) {
    let mut retry = WriteRetry::default();
    loop {
        let (to, newest) = (Arc::clone(&data_dir), generations.after(saved).await);
        let write = move || durable::replace(&to, FILE, TEMPORARY_FILE, format!("{}\n", newest.0).as_bytes());
        match retry.is_written(FILE, world::off_thread(write).await) {
            true => saved = newest,
            false => retry.due().await,
        }
    }
}
