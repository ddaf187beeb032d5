//! Resource usage of local processes and directories: CPU time, memory, disk space and traffic. Linux only, because it reads `/proc`.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use braid_world::resource_limits;
use procfs::ProcResult;
use procfs::process::{FDTarget, Process, Stat, Status};
use rustix::fs::{Advice, SeekFrom, fadvise, seek};
use rustix::io::Errno;
use serde::Serialize;

/// Servers are quiet when they have used less than a fifth of a core in so many checks in a row.
const QUIET_POLLS: u32 = 4;
const POLL_INTERVAL: Duration = Duration::from_millis(300);
const POLLS_MAX: u32 = 6_000;

/// User and system time that a process has used since its start, in all threads, including those that have ended.
pub fn cpu_time(pid: u32) -> anyhow::Result<Duration> {
    read(pid, Process::stat).map(|stat| time_of(&stat))
}

/// Sum of `cpu_time` over processes.
pub fn cpu_time_of_all(pids: &[u32]) -> anyhow::Result<Duration> {
    pids.iter().map(|&pid| cpu_time(pid)).sum()
}

/// CPU time of this process and of servers, in total or between two moments.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct CpuTimes {
    /// This process.
    pub client: Duration,
    /// All servers, if any were named.
    pub servers: Option<Duration>,
    /// Between two moments: CPU time of the servers' threads by group, according to their names. Threads that have ended are not included.
    pub groups: BTreeMap<String, Duration>,
    /// In total: the group and CPU time of each of the servers' threads, by its id.
    threads: BTreeMap<u32, (String, Duration)>,
    /// Each server, in the order in which they were named.
    processes: Vec<Duration>,
}

impl CpuTimes {
    /// The total up to now.
    pub fn read(servers: &[u32]) -> anyhow::Result<Self> {
        let mut threads = BTreeMap::new();
        for &pid in servers {
            threads.extend(thread_times(pid)?.into_iter().map(|(id, name, time)| (id, (thread_group(&name), time))));
        }
        let processes = servers.iter().map(|&pid| cpu_time(pid)).collect::<anyhow::Result<Vec<_>>>()?;
        let all = (!servers.is_empty()).then(|| processes.iter().sum());
        Ok(Self { client: cpu_time(std::process::id())?, servers: all, groups: BTreeMap::new(), threads, processes })
    }

    /// The difference between an earlier moment and this one.
    pub fn since(&self, before: &Self) -> Self {
        let mut groups = BTreeMap::<String, Duration>::new();
        for (id, (group, time)) in &self.threads {
            let before = before.threads.get(id).map_or(Duration::ZERO, |(_, time)| *time);
            *groups.entry(group.clone()).or_default() += time.saturating_sub(before);
        }
        groups.retain(|_, time| !time.is_zero());
        Self {
            client: self.client.saturating_sub(before.client),
            servers: self.servers.map(|time| time.saturating_sub(before.servers.unwrap_or_default())),
            groups,
            threads: BTreeMap::new(),
            processes: self
                .processes
                .iter()
                .zip(&before.processes)
                .map(|(now, then)| now.saturating_sub(*then))
                .collect(),
        }
    }

    /// The server that has used most, with all its threads.
    pub fn busiest(&self) -> Option<Duration> {
        self.processes.iter().max().copied()
    }
}

/// What the servers use until they are quiet. Buffers and compactions put off a part of the work of writes.
pub async fn until_quiet(servers: &[u32]) -> anyhow::Result<CpuTimes> {
    let read = || CpuTimes::read(servers);
    let (first, mut last, mut quiet) = (read()?, read()?, 0);
    for _ in 0..POLLS_MAX {
        // The time over which their use of CPU is measured. No event tells that another process has become idle.
        tokio::time::sleep(POLL_INTERVAL).await;
        let before = std::mem::replace(&mut last, read()?);
        quiet = if last.since(&before).servers < Some(POLL_INTERVAL / 5) { quiet + 1 } else { 0 };
        if quiet == QUIET_POLLS {
            return Ok(last.since(&first));
        }
    }
    anyhow::bail!("the servers are still busy {:?} after the last request", POLL_INTERVAL * POLLS_MAX)
}

/// Id, name and CPU time of every thread of a process. Threads that end meanwhile are skipped.
fn thread_times(pid: u32) -> anyhow::Result<Vec<(u32, String, Duration)>> {
    let times = read(pid, Process::tasks)?.flatten().filter_map(|thread| {
        let stat = thread.stat().ok()?;
        // Ticks (10 ms) are coarse for a single thread; nanoseconds are better if the kernel counts them.
        let time = thread.schedstat().map_or(time_of(&stat), |times| Duration::from_nanos(times.sum_exec_runtime));
        Some((thread.tid.unsigned_abs(), stat.comm, time))
    });
    Ok(times.collect())
}

/// The group of a thread: its name without the number.
fn thread_group(name: &str) -> String {
    let stem = name.trim_end_matches(|last: char| last.is_ascii_digit() || matches!(last, '-' | '_' | ':' | '.' | '#'));
    match stem.is_empty() {
        true => name.to_owned(),
        false => stem.to_owned(),
    }
}

/// The open sockets of a process.
pub fn sockets(pid: u32) -> anyhow::Result<usize> {
    Ok(socket_inodes(pid)?.count())
}

/// The inodes of a process's open sockets.
pub(crate) fn socket_inodes(pid: u32) -> anyhow::Result<impl Iterator<Item = u64>> {
    Ok(read(pid, Process::fd)?.flatten().filter_map(|file| match file.target {
        FDTarget::Socket(inode) => Some(inode),
        _ => None,
    }))
}

/// Resident memory of a process.
pub fn resident_bytes(pid: u32) -> anyhow::Result<u64> {
    status_bytes(pid, |status| status.vmrss)
}

/// The most resident memory that a process has had since its start.
pub fn peak_resident_bytes(pid: u32) -> anyhow::Result<u64> {
    status_bytes(pid, |status| status.vmhwm)
}

/// The resident memory of a process that no file backs, and that the kernel therefore cannot take away.
pub fn heap_bytes(pid: u32) -> anyhow::Result<u64> {
    status_bytes(pid, |status| status.rssanon)
}

/// Bytes of cached files that a process has changed since its start. The kernel counts a whole folio, which has up to 2 MiB, for the first
/// change after each sync. So this can be several times what the disk receives: see [`BlockWrites`].
pub fn dirtied_bytes(pid: u32) -> anyhow::Result<u64> {
    Ok(read(pid, Process::io)?.write_bytes)
}

/// What the block layer had received at one moment from this program's control group, which includes its servers, or from the machine.
#[derive(Debug, Clone, Copy)]
pub struct BlockWrites(Option<u64>);

impl BlockWrites {
    /// The total up to now.
    pub fn read() -> Self {
        Self(resource_limits::block_writes(Path::new("/")))
    }

    /// What servers have written since `before`, if their [`dirtied_bytes`] have grown by `dirtied`. Both counters are upper bounds. That of
    /// the block layer is exact unless other processes of the group write too.
    pub fn since(self, before: Self, dirtied: u64) -> u64 {
        self.0.zip(before.0).map_or(dirtied, |(now, before)| dirtied.min(now.saturating_sub(before)))
    }
}

/// Bytes that a process has read from disks since its start, without those from the kernel's cache.
pub fn bytes_from_disk(pid: u32) -> anyhow::Result<u64> {
    Ok(read(pid, Process::io)?.read_bytes)
}

/// Bytes that a process has read from files since its start, including those from the kernel's cache.
pub fn bytes_read(pid: u32) -> anyhow::Result<u64> {
    Ok(read(pid, Process::io)?.rchar)
}

fn status_bytes(pid: u32, kib: impl FnOnce(Status) -> Option<u64>) -> anyhow::Result<u64> {
    let kib = kib(read(pid, Process::status)?).with_context(|| format!("process {pid} has no memory: is it alive?"))?;
    Ok(kib * 1024)
}

/// Reads one of a process's files in `/proc`.
fn read<T>(pid: u32, file: impl FnOnce(&Process) -> ProcResult<T>) -> anyhow::Result<T> {
    let contents = Process::new(pid.cast_signed()).and_then(|process| file(&process));
    contents.with_context(|| format!("cannot read /proc/{pid}: is process {pid} alive?"))
}

fn time_of(stat: &Stat) -> Duration {
    Duration::from_secs_f64((stat.utime + stat.stime) as f64 / procfs::ticks_per_second() as f64)
}

/// Resident memory of local servers together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct ResidentMemory {
    /// Before the clients connected.
    pub before_bytes: u64,
    /// At the end of the measurement, with the clients still connected.
    pub after_bytes: u64,
}

impl ResidentMemory {
    /// Both values, if servers were named.
    pub fn of(before: Option<u64>, after: Option<u64>) -> Option<Self> {
        before.zip(after).map(|(before_bytes, after_bytes)| Self { before_bytes, after_bytes })
    }
}

/// Resident memory of all servers together; none if none were named.
pub fn resident_bytes_of_all(pids: &[u32]) -> anyhow::Result<Option<u64>> {
    let all = pids.iter().map(|&pid| resident_bytes(pid)).sum::<anyhow::Result<u64>>()?;
    Ok((!pids.is_empty()).then_some(all))
}

/// Disk space of a directory: allocated blocks, so a preallocated log counts and a hole does not. Files that disappear meanwhile count as 0.
pub fn disk_bytes(dir: &Path) -> anyhow::Result<u64> {
    sum(dir, &|_, metadata| Ok(metadata.blocks() * 512))
}

/// Bytes in the files of a directory that have been written. Unlike `disk_bytes`, this leaves out space that a program has only reserved,
/// as etcd does for its log.
pub fn written_bytes(dir: &Path) -> anyhow::Result<u64> {
    sum(dir, &|path, metadata| if metadata.is_file() { data_bytes(path) } else { Ok(0) })
}

/// Removes the files of a directory from the kernel's cache.
pub fn evict(dir: &Path) -> anyhow::Result<()> {
    let evict = |path: &Path| {
        let file = File::open(path)?;
        // The kernel keeps pages that it has yet to write.
        file.sync_data()?;
        fadvise(&file, 0, None, Advice::DontNeed)?;
        Ok(0)
    };
    sum(dir, &|path, metadata| if metadata.is_file() { evict(path) } else { Ok(0) }).map(drop)
}

/// Adds up `size` over everything in a directory. What disappears meanwhile counts as 0.
fn sum(dir: &Path, size: &dyn Fn(&Path, &Metadata) -> io::Result<u64>) -> anyhow::Result<u64> {
    let mut bytes = 0;
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(0),
        entries => entries.with_context(|| format!("cannot read {}", dir.display()))?,
    };
    for entry in entries {
        let entry = entry?;
        let Ok(metadata) = entry.metadata() else { continue };
        let path = entry.path();
        bytes += match size(&path, &metadata) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => 0,
            size => size.with_context(|| format!("cannot read {}", path.display()))?,
        };
        if metadata.is_dir() {
            bytes += sum(&path, size)?;
        }
    }
    Ok(bytes)
}

/// Bytes of a file without its holes, which include space that is reserved.
fn data_bytes(path: &Path) -> io::Result<u64> {
    let file = File::open(path)?;
    let next = |position| match seek(&file, position) {
        Ok(position) => Ok(Some(position)),
        // There is nothing more up to the end of the file.
        Err(Errno::NXIO) => Ok(None),
        Err(error) => Err(io::Error::from(error)),
    };
    let (mut bytes, mut end) = (0, 0);
    while let Some(start) = next(SeekFrom::Data(end))?
        && let Some(hole) = next(SeekFrom::Hole(start))?
    {
        bytes += hole - start;
        end = hole;
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::hint::black_box;
    use std::io::Write;
    use std::time::Instant;

    use super::*;

    #[test]
    fn work_done_by_this_process_shows() {
        let before = cpu_time(std::process::id()).unwrap();
        let start = Instant::now();
        while cpu_time(std::process::id()).unwrap() < before + Duration::from_millis(30) {
            assert!(start.elapsed() < Duration::from_secs(20), "no CPU time was counted");
            (0..1_000_000u64).for_each(|i| {
                black_box(i);
            });
        }
    }

    #[test]
    fn threads_are_grouped_by_their_names() {
        let groups =
            [("raft-0", "raft"), ("tokio-rt-worker", "tokio-rt-worker"), ("rocksdb:low12", "rocksdb:low"), ("7", "7")];
        for (name, group) in groups {
            assert_eq!(thread_group(name), group);
        }
    }

    #[test]
    fn what_a_thread_used_is_in_its_group() {
        let own = [std::process::id()];
        let before = CpuTimes::read(&own).unwrap();
        let (stop, stopped) = std::sync::mpsc::channel::<()>();
        let busy = std::thread::Builder::new().name("busy-3".into()).spawn(move || {
            while stopped.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty) {
                (0..100_000u64).for_each(|i| {
                    black_box(i);
                });
            }
        });
        let start = Instant::now();
        let used = loop {
            let used = CpuTimes::read(&own).unwrap().since(&before);
            if used.groups.get("busy").is_some_and(|time| *time >= Duration::from_millis(20)) {
                break used;
            }
            assert!(start.elapsed() < Duration::from_secs(20), "{used:?}");
            std::thread::yield_now();
        };
        drop(stop);
        busy.unwrap().join().unwrap();
        // The kernel counts whole ticks for a process, but nanoseconds for its threads.
        let ticks = Duration::from_millis(20);
        assert!(used.servers.is_some_and(|all| all + ticks >= used.groups["busy"]), "{used:?}");
        assert_eq!(CpuTimes::read(&[]).unwrap().servers, None);
    }

    #[test]
    fn a_thread_that_ends_takes_nothing_from_its_group() {
        let usage = |threads: [(u32, u64); 2]| CpuTimes {
            threads: threads.map(|(id, seconds)| (id, ("pool".to_owned(), Duration::from_secs(seconds)))).into(),
            ..CpuTimes::default()
        };
        assert_eq!(usage([(1, 7), (3, 1)]).since(&usage([(1, 5), (2, 9)])).groups["pool"], Duration::from_secs(3));
    }

    #[test]
    fn the_busiest_server_is_that_of_the_interval() {
        let usage =
            |seconds: [u64; 2]| CpuTimes { processes: seconds.map(Duration::from_secs).into(), ..CpuTimes::default() };
        assert_eq!(usage([9, 4]).since(&usage([8, 1])).busiest(), Some(Duration::from_secs(3)));
    }

    #[test]
    fn memory_and_disk_are_counted() {
        assert!(resident_bytes(std::process::id()).unwrap() > 100_000);
        assert!(resident_bytes_of_all(&[std::process::id()]).unwrap() > Some(100_000));
        assert_eq!(resident_bytes_of_all(&[]).unwrap(), None);
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("deep")).unwrap();
        let mut file = fs::File::create(dir.path().join("deep/file")).unwrap();
        file.write_all(&vec![1; 1 << 20]).unwrap();
        file.sync_all().unwrap();
        let bytes = disk_bytes(dir.path()).unwrap();
        assert!((1 << 20..3 << 20).contains(&bytes), "{bytes}");
        assert_eq!(disk_bytes(&dir.path().join("absent")).unwrap(), 0);
    }

    #[test]
    fn written_bytes_are_the_lower_of_both_counters() {
        let since = |now, dirtied| BlockWrites(now).since(BlockWrites(Some(100)), dirtied);
        assert_eq!([since(Some(104), 2_048), since(Some(900), 8), since(None, 8)], [4, 8, 8]);
    }

    #[test]
    fn reserved_space_is_not_written() {
        let dir = tempfile::tempdir().unwrap();
        let mut file = fs::File::create(dir.path().join("log")).unwrap();
        rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, 8 << 20).unwrap();
        file.write_all(&vec![1; 1 << 20]).unwrap();
        file.sync_all().unwrap();
        assert!(disk_bytes(dir.path()).unwrap() >= 8 << 20);
        assert_eq!(written_bytes(dir.path()).unwrap(), 1 << 20);
    }

    #[test]
    fn a_process_that_is_gone_is_an_error() {
        assert!(cpu_time(u32::MAX).unwrap_err().to_string().contains("alive"));
    }
}
