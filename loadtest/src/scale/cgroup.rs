//! Limits the memory of a process, including the kernel's cache of its files, as on a machine of that size without swap.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Context;

/// Where control groups are mounted.
pub const ROOT: &str = "/sys/fs/cgroup";
/// How long the kernel may need after a process has exited.
const FORGET: Duration = Duration::from_secs(5);

/// A control group with a limit. A process must start in it (see `Spec::in_group`), and exit before this is dropped.
#[derive(Debug)]
pub struct Limit {
    folder: PathBuf,
    version: Version,
}

#[derive(Debug, Clone, Copy)]
enum Version {
    One,
    Two,
}

impl Limit {
    /// A new group under `root`.
    pub fn new(root: &Path, name: &str, bytes: u64) -> anyhow::Result<Self> {
        let advice = "a memory limit needs root, and control groups with the memory controller";
        let one = root.join("memory");
        let (parent, version) = if one.join("memory.limit_in_bytes").is_file() {
            // Below the group of this process, whose limit must still hold. In a container, that group is mounted as the root.
            let groups = fs::read_to_string("/proc/self/cgroup").context("cannot read /proc/self/cgroup")?;
            let own = groups.lines().find_map(|line| line.split_once(":memory:/")).map(|(_, own)| one.join(own));
            (own.filter(|own| own.is_dir()).unwrap_or(one), Version::One)
        } else {
            fs::write(root.join("cgroup.subtree_control"), "+memory")
                .with_context(|| format!("cannot let groups under {} limit memory: {advice}", root.display()))?;
            (root.to_owned(), Version::Two)
        };
        let folder = parent.join(format!("loadtest-{}-{name}", std::process::id()));
        fs::create_dir(&folder)
            .with_context(|| format!("cannot create the control group {}: {advice}", folder.display()))?;
        let group = Self { folder, version };
        let (limit, swap) = match version {
            Version::One => ("memory.limit_in_bytes", "memory.swappiness"),
            Version::Two => ("memory.max", "memory.swap.max"),
        };
        group.write(limit, &bytes.to_string())?;
        // A kernel without swap lacks the file.
        if group.folder.join(swap).exists() {
            group.write(swap, "0")?;
        }
        Ok(group)
    }

    /// The folder of the group.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// All memory that counts against the limit.
    pub fn used_bytes(&self) -> anyhow::Result<u64> {
        let path = self.folder().join(match self.version {
            Version::One => "memory.usage_in_bytes",
            Version::Two => "memory.current",
        });
        let text = fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
        text.trim().parse().with_context(|| format!("{} is not understood: {text}", path.display()))
    }

    fn write(&self, file: &str, text: &str) -> anyhow::Result<()> {
        let path = self.folder.join(file);
        fs::write(&path, text).with_context(|| format!("cannot write {text} to {}", path.display()))
    }

    fn remove(&self) -> io::Result<()> {
        let deadline = Instant::now() + FORGET;
        loop {
            match fs::remove_dir(&self.folder) {
                // The kernel may still count a process that has just exited.
                Err(error) if error.kind() == io::ErrorKind::ResourceBusy && Instant::now() < deadline => {
                    sleep(Duration::from_millis(5));
                }
                done => return done,
            }
        }
    }
}

impl Drop for Limit {
    fn drop(&mut self) {
        if let Err(error) = self.remove() {
            eprintln!("the control group {} is left behind: {error}", self.folder.display());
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
            let group = Limit::new(root.path(), "n1", 4096).unwrap();
            let folder = group.folder().to_owned();
            assert_eq!(folder.parent(), mark.parent());
            assert_eq!(fs::read_to_string(folder.join(limit)).unwrap(), "4096");
            fs::rename(folder.join(limit), folder.join(used)).unwrap();
            assert_eq!(group.used_bytes().unwrap(), 4096);
            fs::remove_file(folder.join(used)).unwrap();
            drop(group);
            assert!(!folder.exists());
        }
    }
}
