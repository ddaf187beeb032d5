//! Time dilation: lets a small machine model a cluster in which every thread has a core of its own.
//!
//! `dilation/preload.c` is compiled at run time and preloaded into an unchanged, dynamically linked braid. With a factor of K:
//!
//! 1. The monotonic clocks and all timeouts of the servers run K times slower. The cycle counter reads 0, as on a processor without one.
//! 2. A thread that has computed for a time sleeps until K times as much has passed. So a real core holds up to K busy threads.
//!    It sleeps at its next wait, socket write or reading of a clock, or when the CPU timer of its process interrupts it.
//! 3. A sync takes [`SYNC`] on the servers' clocks, and does not reach the disk. The network has no delay.
//! 4. Each process sees [`CORES`] cores, and no time in the run queue.
//!
//! The library and this module share a file of 64-bit words: the factors so far, then the counters of each thread. The clients are not
//! slowed; their times are divided by K.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, ensure};

use crate::cluster::Binary;

/// The cores that each process sees.
pub const CORES: u32 = 8;
/// The length of a sync.
pub const SYNC: Duration = Duration::from_micros(300);

/// The layout of the file, which is `struct shared` in the library.
const EPOCHS_MAX: u64 = 10;
const THREADS_MAX: u64 = 1 << 16;
const LAST_EPOCH_AT: u64 = 0;
const THREAD_COUNT_AT: u64 = 8;
const EPOCHS_AT: u64 = 16;
const EPOCH_BYTES: u64 = 24;
const THREADS_AT: u64 = EPOCHS_AT + EPOCHS_MAX * EPOCH_BYTES;
const THREAD_BYTES: usize = 64;

/// A new factor is published this long before it applies. If a server saw it late, its clock would jump back.
const NOTICE: Duration = Duration::from_millis(500);
/// Where the servers' clocks start. Not at 0, because programs subtract from the current time.
const UPTIME: Duration = Duration::from_secs(3_600);

/// The clocks and counters of all processes that are started with [`Dilation::env`]. The factor starts at 1.
#[derive(Debug)]
pub struct Dilation {
    file: File,
    env: Vec<(String, String)>,
    /// The number of `epoch` in the file.
    number: u8,
    epoch: Epoch,
}

/// What a thread has done since it started.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ThreadCounters {
    pub pid: u32,
    pub name: String,
    /// Without the CPU time of the sleeps that slow it down.
    pub cpu: Duration,
    pub socket_writes: u64,
    pub syncs: u64,
}

impl Dilation {
    /// Builds the library in `directory`, and checks that it works in this program.
    pub fn new(binary: &Binary, directory: &Path) -> anyhow::Result<Self> {
        let directory = std::path::absolute(directory)?;
        let (library, path) = (directory.join("dilation.so"), directory.join("dilation.shared"));
        compile(&library)?;
        let file = File::create_new(&path).with_context(|| format!("cannot create {}", path.display()))?;
        file.set_len(THREADS_AT + THREADS_MAX * THREAD_BYTES as u64)?;
        let env = [("LD_PRELOAD", library), ("LOADTEST_DILATION_FILE", path)];
        let env = env.map(|(name, path)| (name.to_owned(), path.display().to_string())).into();
        let dilation = Self { file, env, number: 0, epoch: Epoch { real: wall_clock()?, model: UPTIME, factor: 1 } };
        dilation.publish()?;
        dilation.check_loads(binary)?;
        Ok(dilation)
    }

    /// The environment variables of a process that takes part.
    pub fn env(&self) -> Vec<(String, String)> {
        self.env.clone()
    }

    /// Returns when the factor applies. It cannot fall: threads that are asleep would miss their timeouts.
    pub async fn slow_to(&mut self, factor: u32) -> anyhow::Result<()> {
        if factor == self.epoch.factor {
            return Ok(());
        }
        ensure!(factor > self.epoch.factor, "the dilation cannot fall from {} to {factor}", self.epoch.factor);
        ensure!(u64::from(self.number) + 1 < EPOCHS_MAX, "the dilation has changed too often");
        (self.number, self.epoch) = (self.number + 1, self.epoch.next(wall_clock()? + NOTICE, factor));
        self.publish()?;
        ensure!(wall_clock()? < self.epoch.real, "the machine stalled while the dilation changed: run this again");
        tokio::time::sleep(NOTICE).await;
        Ok(())
    }

    /// All threads so far, also those that have ended. Each keeps its position.
    pub fn threads(&self) -> anyhow::Result<Vec<ThreadCounters>> {
        let mut count = [0; 8];
        self.file.read_exact_at(&mut count, THREAD_COUNT_AT)?;
        let mut bytes = vec![0; u64::from_le_bytes(count).min(THREADS_MAX) as usize * THREAD_BYTES];
        self.file.read_exact_at(&mut bytes, THREADS_AT)?;
        Ok(bytes.as_chunks().0.iter().map(ThreadCounters::decode).collect())
    }

    /// The epoch's number is written last, and is one byte, so that no reader sees half a change.
    fn publish(&self) -> anyhow::Result<()> {
        self.file.write_all_at(&self.epoch.encode(), EPOCHS_AT + u64::from(self.number) * EPOCH_BYTES)?;
        Ok(self.file.write_all_at(&[self.number], LAST_EPOCH_AT)?)
    }

    /// A program that cannot load the library still starts, at full speed.
    fn check_loads(&self, binary: &Binary) -> anyhow::Result<()> {
        let program = binary.path.display();
        let output = Command::new(&binary.path).arg("--version").envs(self.env()).stdin(Stdio::null()).output();
        let output = output.with_context(|| format!("cannot start {program}"))?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{program} fails under time dilation ({}): {stderr}", output.status);
        ensure!(
            !self.threads()?.is_empty(),
            "cannot dilate time: {program} did not load dilation.so. Use a dynamically linked braid (`make release`), and a \
             --work-dir that allows execution and has no space or colon in its path"
        );
        Ok(())
    }
}

impl ThreadCounters {
    fn decode(bytes: &[u8; THREAD_BYTES]) -> Self {
        let word = |number: usize| u64::from_le_bytes(bytes.as_chunks().0[number]);
        let name = bytes[32..].split(|byte| *byte == 0).next().unwrap_or_default();
        Self {
            pid: word(0) as u32,
            name: String::from_utf8_lossy(name).into_owned(),
            cpu: Duration::from_nanos(word(1)),
            socket_writes: word(2),
            syncs: word(3),
        }
    }
}

/// A span of time with one factor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Epoch {
    /// Its start on the wall clock.
    real: Duration,
    /// Its start on the servers' clocks.
    model: Duration,
    factor: u32,
}

impl Epoch {
    fn next(self, real: Duration, factor: u32) -> Self {
        Self { real, model: self.model + real.saturating_sub(self.real) / self.factor, factor }
    }

    fn encode(self) -> Vec<u8> {
        [self.real.as_nanos() as u64, self.model.as_nanos() as u64, self.factor.into()].map(u64::to_le_bytes).concat()
    }
}

fn wall_clock() -> anyhow::Result<Duration> {
    Ok(SystemTime::now().duration_since(UNIX_EPOCH)?)
}

fn compile(library: &Path) -> anyhow::Result<()> {
    ensure!(cfg!(all(target_os = "linux", target_arch = "x86_64")), "time dilation needs Linux on x86-64");
    let source = library.with_extension("c");
    fs::write(&source, include_str!("dilation/preload.c"))
        .with_context(|| format!("cannot write {}", source.display()))?;
    let constants = [
        format!("-DEPOCHS_MAX={EPOCHS_MAX}"),
        format!("-DTHREADS_MAX={THREADS_MAX}"),
        format!("-DCORES={CORES}"),
        format!("-DSYNC_NANOS={}", SYNC.as_nanos()),
    ];
    let mut cc = Command::new("cc");
    cc.args(["-O2", "-shared", "-fPIC"]).args(constants).arg("-o").arg(library).arg(source).arg("-ldl");
    let output = cc.output().context("cannot run cc: install a C compiler for time dilation")?;
    ensure!(output.status.success(), "cc failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_servers_clocks_continue_across_a_change_of_the_factor() {
        let seconds = Duration::from_secs;
        let first = Epoch { real: seconds(100), model: seconds(7), factor: 1 };
        let last = first.next(seconds(110), 20).next(seconds(170), 240);
        assert_eq!(last, Epoch { real: seconds(170), model: seconds(20), factor: 240 });
        assert_eq!(last.encode().len() as u64, EPOCH_BYTES);
    }

    #[test]
    fn the_counters_of_a_thread_are_decoded() {
        let mut bytes = [0; THREAD_BYTES];
        bytes[..32].copy_from_slice(&[42, 5_000, 3, 2].map(u64::to_le_bytes).concat());
        bytes[32..38].copy_from_slice(b"raft-0");
        let cpu = Duration::from_micros(5);
        let expected = ThreadCounters { pid: 42, name: "raft-0".into(), cpu, socket_writes: 3, syncs: 2 };
        assert_eq!(ThreadCounters::decode(&bytes), expected);
    }
}
