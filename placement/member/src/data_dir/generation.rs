//! The file by which a process remembers the newest recovery of placement's group that it has heard of (rule G3). There is none in a
//! cluster that was never recovered.

use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use anyhow::{Context as _, Result};
use braid_common::file_checksum;
use braid_common::generation::{Generation, GenerationTracker};
use braid_world::{durable, world};
use tokio::task::JoinSet;

use super::DataDir;
use super::write_retry::WriteRetry;

/// A decimal number, after a checksum line. Releases up to 0.6 have written only the number.
pub(super) const FILE: &str = "generation";
const TEMPORARY_FILE: &str = "generation.new";

/// Tells `generations` what `data_dir` remembers, and saves newer ones until the result is dropped. The directory must have its identity.
pub fn follow(data_dir: &DataDir, generations: &GenerationTracker) -> Result<JoinSet<()>> {
    let path = data_dir.path().join(FILE);
    let saved = match fs::read_to_string(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
        read => read.and_then(|text| parse(&text)),
    };
    let unreadable = || format!("cannot read {}; copy it from another server, or delete it", path.display());
    let saved = Generation(saved.with_context(unreadable)?);
    generations.follow(saved);
    let mut task = JoinSet::new();
    task.spawn(persist(Arc::from(data_dir.path()), saved, generations.clone()));
    Ok(task)
}

fn parse(text: &str) -> io::Result<u64> {
    file_checksum::verify_lines(text.lines())?;
    let number: String = text.lines().filter(|line| !file_checksum::is_checksum_line(line)).collect();
    number.trim().parse().map_err(io::Error::other)
}

fn encode(generation: Generation) -> String {
    file_checksum::seal_text(&format!("{}\n", generation.0))
}

async fn persist(data_dir: Arc<Path>, mut saved: Generation, generations: GenerationTracker) {
    let mut retry = WriteRetry::default();
    loop {
        let (to, newest) = (Arc::clone(&data_dir), generations.after(saved).await);
        let write = move || durable::replace(&to, FILE, TEMPORARY_FILE, encode(newest).as_bytes());
        match retry.is_written(FILE, world::off_thread(write).await) {
            true => saved = newest,
            false => retry.due().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_forms_are_read_and_a_changed_digit_is_noticed() {
        let sealed = encode(Generation(7_000_000_001));
        assert_eq!([parse("7000000001\n").unwrap(), parse(&sealed).unwrap()], [7_000_000_001; 2]);
        parse(&sealed.replace("7000000001", "7100000001")).expect_err("its checksum does not match");
    }
}
