//! Times bare syncs beside a measurement. If a request stalls while such a sync does, the disk was the cause, and not the servers.

use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context;

/// The pause between two syncs. A stall of the disk seems shorter by up to this.
const PAUSE: Duration = Duration::from_millis(50);
const BLOCK: [u8; 4096] = [1; 4096];

/// A thread that overwrites and syncs one block of an unnamed file, until this is dropped.
pub struct SyncProbe(Arc<Mutex<SyncTimes>>);

#[derive(Default)]
struct SyncTimes {
    /// Of the syncs that have ended since the last [`SyncProbe::take_longest_ms`].
    longest: Duration,
    /// When the sync in progress began.
    begun: Option<Instant>,
    has_failed: bool,
}

impl SyncProbe {
    /// Starts to probe the disk of the directory `dir`.
    pub fn start(dir: &Path) -> anyhow::Result<Self> {
        let file = tempfile::tempfile_in(dir).with_context(|| format!("cannot create a file in {}", dir.display()))?;
        Self::of(move || file.write_all_at(&BLOCK, 0).and_then(|()| file.sync_data()))
    }

    fn of(sync: impl FnMut() -> io::Result<()> + Send + 'static) -> anyhow::Result<Self> {
        let probe = Self(Arc::default());
        let times = Arc::downgrade(&probe.0);
        let thread = thread::Builder::new().name("sync-probe".to_owned());
        thread.spawn(move || run(&times, sync)).context("cannot start the thread that times syncs")?;
        Ok(probe)
    }

    /// The longest sync since the last call, including one that is still in progress. `None` once a sync has failed.
    pub fn take_longest_ms(&self) -> Option<f64> {
        let mut times = lock(&self.0);
        let longest = std::mem::take(&mut times.longest).max(times.begun.map_or(Duration::ZERO, |at| at.elapsed()));
        (!times.has_failed).then_some(longest.as_secs_f64() * 1e3)
    }
}

fn run(times: &Weak<Mutex<SyncTimes>>, mut sync: impl FnMut() -> io::Result<()>) {
    while let Some(times) = times.upgrade() {
        let begun = Instant::now();
        lock(&times).begun = Some(begun);
        if let Err(error) = sync() {
            eprintln!("bare syncs are no longer timed, because one has failed: {error}");
            lock(&times).has_failed = true;
            return;
        }
        let mut times = lock(&times);
        (times.longest, times.begun) = (times.longest.max(begun.elapsed()), None);
        drop(times);
        thread::sleep(PAUSE);
    }
}

fn lock(times: &Mutex<SyncTimes>) -> MutexGuard<'_, SyncTimes> {
    times.lock().expect("nothing panics under the lock")
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn a_stall_shows_while_it_lasts_and_once_afterwards() {
        const STALL: Duration = Duration::from_millis(500);
        let ((begin, begun), (end, ended)) = (mpsc::channel(), mpsc::channel());
        let probe = SyncProbe::of(move || {
            _ = begin.send(());
            ended.recv().map_err(io::Error::other)
        });
        let probe = probe.unwrap();
        let is_stalled = || probe.take_longest_ms().unwrap() >= STALL.as_secs_f64() * 1e3;
        begun.recv().unwrap();
        assert!(begun.recv_timeout(STALL).is_err() && is_stalled());
        end.send(()).unwrap();
        begun.recv().unwrap();
        assert_eq!([is_stalled(), is_stalled()], [true, false]);

        drop(end);
        assert!(begun.recv().is_err(), "the thread ends after a failure");
        assert_eq!(probe.take_longest_ms(), None);
    }
}
