//! How much memory and CPU this process may use: what the machine has, or less by the limits of its control groups. Also what
//! these groups have used.

use std::path::{Path, PathBuf};

/// Bytes of memory, by the files below `root`.
pub fn memory(root: &Path) -> Option<u64> {
    let kib = |line: &str| line.strip_prefix("MemTotal:")?.trim().strip_suffix(" kB")?.parse::<u64>().ok();
    let machine = read(root, "proc/meminfo").lines().find_map(kib).map(|kib| kib << 10);
    let limits = |group: PathBuf| {
        ["memory.max", "memory.high", "memory.limit_in_bytes"].map(|file| read(&group, file).trim().parse().ok())
    };
    groups(root, "memory").into_iter().flat_map(limits).flatten().chain(machine).min()
}

/// Cores. Unlike the standard library, this does not round a quota.
pub fn cores() -> f64 {
    let whole = std::thread::available_parallelism().map_or(1, usize::from) as f64;
    cpu_quota(Path::new("/")).map(|(quota, _)| quota).filter(|quota| *quota < whole + 1.0).unwrap_or(whole)
}

/// In how many periods the lowest CPU quota was used up, and how many there were, by the files below `root`.
pub(crate) fn throttling(root: &Path) -> [u64; 2] {
    let stat = cpu_quota(root).map(|(_, group)| read(&group, "cpu.stat")).unwrap_or_default();
    ["nr_throttled ", "nr_periods "].map(|name| field(&stat, name))
}

/// Bytes that the block layer has received for writing, by the files below `root`: from the smallest control group of this process that
/// counts them, or else from the whole machine. The kernel has no such counter for a process.
pub fn block_writes(root: &Path) -> Option<u64> {
    let sum = |text: String, name: &str| -> u64 {
        text.split(name).skip(1).filter_map(|rest| rest.split_whitespace().next()?.parse::<u64>().ok()).sum()
    };
    let of_group = |group: PathBuf| {
        // Version 1 may count nothing unless the group has a limit.
        let has_limit = !read(&group, "blkio.throttle.write_bps_device").trim().is_empty();
        let (file, name) =
            if has_limit { ("blkio.throttle.io_service_bytes_recursive", " Write ") } else { ("io.stat", " wbytes=") };
        Some(sum(std::fs::read_to_string(group.join(file)).ok()?, name))
    };
    let of_machine = || Some(field(&read(root, "proc/vmstat"), "pgpgout ") << 10).filter(|bytes| *bytes > 0);
    groups(root, "blkio").into_iter().find_map(of_group).or_else(of_machine)
}

/// The lowest quota, and the directory of its group.
fn cpu_quota(root: &Path) -> Option<(f64, PathBuf)> {
    let quota = |group: PathBuf| {
        let text = ["cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us"].map(|file| read(&group, file)).join(" ");
        let mut numbers = text.split_whitespace().map(|word| word.parse::<u32>().ok().map(f64::from));
        Some((numbers.next()?? / numbers.next()??, group))
    };
    groups(root, "cpu").into_iter().filter_map(quota).min_by(|(a, _), (b, _)| a.total_cmp(b))
}

/// The directories of the process's control group for `controller`, and of those above it.
fn groups(root: &Path, controller: &str) -> Vec<PathBuf> {
    let mut folders = Vec::new();
    for line in read(root, "proc/self/cgroup").lines() {
        let mount = root.join("sys/fs/cgroup");
        let (mount, group) = match line.split_once(':').and_then(|(_, rest)| rest.split_once(":/")) {
            Some(("", group)) => (mount, group),
            Some((names, group)) if names.split(',').any(|name| name == controller) => (mount.join(controller), group),
            _ => continue,
        };
        // A container may see its own group at the top, whatever its name is.
        folders.extend(Path::new(group).ancestors().map(|group| mount.join(group)));
    }
    folders
}

/// Empty if there is no such file.
fn read(dir: &Path, file: &str) -> String {
    std::fs::read_to_string(dir.join(file)).unwrap_or_default()
}

/// The number in the line of `text` that begins with `name`; 0 if there is none.
fn field(text: &str, name: &str) -> u64 {
    text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine(groups: &str, files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        let write = |path: PathBuf, text: &str| {
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, format!("{text}\n")).unwrap();
        };
        write(root.path().join("proc/self/cgroup"), groups);
        files.iter().for_each(|(name, text)| write(root.path().join("sys/fs/cgroup").join(name), text));
        root
    }

    fn quota(groups: &str, files: &[(&str, &str)]) -> Option<f64> {
        cpu_quota(machine(groups, files).path()).map(|(quota, _)| quota)
    }

    #[test]
    fn block_writes_are_those_of_the_smallest_group_that_counts_them_or_of_the_machine() {
        let written = |groups, files: &[(&str, &str)]| {
            let root = machine(groups, files);
            std::fs::write(root.path().join("proc/vmstat"), "pgpgin 5\npgpgout 3\n").unwrap();
            block_writes(root.path())
        };
        let new =
            [("a/io.stat", "8:0 rbytes=1 wbytes=20 rios=3\n8:16 rbytes=4 wbytes=500"), ("io.stat", "8:0 wbytes=999")];
        assert_eq!(written("0::/a/b", &new), Some(520));
        let old = |limit| {
            let counter = ("blkio/a/blkio.throttle.io_service_bytes_recursive", "8:0 Read 1\n8:0 Write 70\nTotal 71");
            written("7:blkio:/a\n0::/", &[counter, ("blkio/a/blkio.throttle.write_bps_device", limit)])
        };
        assert_eq!([old("8:0 1000000"), old("")], [Some(70), Some(3 << 10)]);
        assert_eq!(block_writes(machine("0::/", &[]).path()), None);
    }

    #[test]
    fn throttling_is_that_of_the_group_with_the_lowest_quota() {
        let files = [
            ("a/b/cpu.max", "200000 100000"),
            ("a/b/cpu.stat", "nr_periods 90\nnr_throttled 0"),
            ("a/cpu.max", "50000 100000"),
            ("a/cpu.stat", "usage_usec 7\nnr_periods 90\nnr_throttled 40"),
        ];
        assert_eq!(["0::/a/b", "0::/"].map(|groups| throttling(machine(groups, &files).path())), [[40, 90], [0, 0]]);
    }

    #[test]
    fn the_lowest_cpu_quota_counts_in_both_versions_of_control_groups() {
        let nested = [("a/b/cpu.max", "200000 100000"), ("a/cpu.max", "50000 100000"), ("cpu.max", "max 100000")];
        assert_eq!([quota("0::/a/b", &nested), quota("0::/", &nested)], [Some(0.5), None]);
        let old = |us| quota("3:cpu,cpuacct:/a", &[("cpu/cpu.cfs_quota_us", us), ("cpu/cpu.cfs_period_us", "100000")]);
        assert_eq!([old("150000"), old("-1")], [Some(1.5), None]);
    }
}
