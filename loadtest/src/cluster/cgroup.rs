//! Limits the memory of a process, including the kernel's cache of its files, as on a machine of that size without swap.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Context;

/// Where control groups are mounted.
pub(super) const ROOT: &str = "/sys/fs/cgroup";
/// How long the kernel may need after a process has exited.
const FORGET: Duration = Duration::from_secs(5);

/// Numbers the groups of this process, because two clusters have members with the same names.
static GROUPS_CREATED: AtomicU32 = AtomicU32::new(0);

/// A control group with a limit. A process must start in it (see `ProcessSpec::in_group`), and exit before this is dropped.
#[derive(Debug)]
pub struct MemoryCgroup {
    dir: PathBuf,
    version: CgroupVersion,
}

#[derive(Debug, Clone, Copy)]
enum CgroupVersion {
    One,
    Two,
}

impl MemoryCgroup {
    /// A new group under `root`.
    pub fn new(root: &Path, name: &str, bytes: u64) -> anyhow::Result<Self> {
        let advice = "a memory limit needs root, and control groups with the memory controller";
        let one = root.join("memory");
        let (parent, version) = if one.join("memory.limit_in_bytes").is_file() {
            // Below the group of this process, whose limit must still hold. In a container, that group is mounted as the root.
            let groups = fs::read_to_string("/proc/self/cgroup").context("cannot read /proc/self/cgroup")?;
            let own = groups.lines().find_map(|line| line.split_once(":memory:/")).map(|(_, own)| one.join(own));
            (own.filter(|own| own.is_dir()).unwrap_or(one), CgroupVersion::One)
        } else {
            fs::write(root.join("cgroup.subtree_control"), "+memory")
                .with_context(|| format!("cannot let groups under {} limit memory: {advice}", root.display()))?;
            (root.to_owned(), CgroupVersion::Two)
        };
        let number = GROUPS_CREATED.fetch_add(1, Ordering::Relaxed);
        let dir = parent.join(format!("loadtest-{}-{number}-{name}", std::process::id()));
        fs::create_dir(&dir).with_context(|| format!("cannot create the control group {}: {advice}", dir.display()))?;
        let group = Self { dir, version };
        let (limit, swap) = match version {
            CgroupVersion::One => ("memory.limit_in_bytes", "memory.swappiness"),
            CgroupVersion::Two => ("memory.max", "memory.swap.max"),
        };
        group.write(limit, &bytes.to_string())?;
        // A kernel without swap lacks the file.
        if group.dir.join(swap).exists() {
            group.write(swap, "0")?;
        }
        Ok(group)
    }

    /// The directory of the group.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// All memory that counts against the limit.
    pub fn used_bytes(&self) -> anyhow::Result<u64> {
        let path = self.dir().join(match self.version {
            CgroupVersion::One => "memory.usage_in_bytes",
            CgroupVersion::Two => "memory.current",
        });
        let text = fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
        text.trim().parse().with_context(|| format!("{} is not understood: {text}", path.display()))
    }

    fn write(&self, file: &str, text: &str) -> anyhow::Result<()> {
        let path = self.dir.join(file);
        fs::write(&path, text).with_context(|| format!("cannot write {text} to {}", path.display()))
    }

    fn remove(&self) -> io::Result<()> {
        let deadline = Instant::now() + FORGET;
        loop {
            match fs::remove_dir(&self.dir) {
                // The kernel may still count a process that has just exited.
                Err(error) if error.kind() == io::ErrorKind::ResourceBusy && Instant::now() < deadline => {
                    sleep(Duration::from_millis(5));
                }
                done => return done,
            }
        }
    }
}

impl Drop for MemoryCgroup {
    fn drop(&mut self) {
        if let Err(error) = self.remove() {
            eprintln!("the control group {} is left behind: {error}", self.dir.display());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_version_has_its_files() {
        for (mark, limit, used) in [
            ("memory/memory.limit_in_bytes", "memory.limit_in_bytes", "memory.usage_in_bytes"),
            ("cgroup.controllers", "memory.max", "memory.current"),
        ] {
            let root = tempfile::tempdir().unwrap();
            let mark = root.path().join(mark);
            fs::create_dir_all(mark.parent().unwrap()).unwrap();
            fs::write(&mark, "").unwrap();
            let group = MemoryCgroup::new(root.path(), "n1", 4096).unwrap();
            let dir = group.dir().to_owned();
            assert_eq!(dir.parent(), mark.parent());
            assert_eq!(fs::read_to_string(dir.join(limit)).unwrap(), "4096");
            fs::rename(dir.join(limit), dir.join(used)).unwrap();
            assert_eq!(group.used_bytes().unwrap(), 4096);
            fs::remove_file(dir.join(used)).unwrap();
            drop(group);
            assert!(!dir.exists());
        }
    }
}
