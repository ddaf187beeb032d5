//! A small disk for the data of one server, so that it can be full or hang without affecting other processes.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, bail, ensure};
use rustix::fs::{FallocateFlags, fallocate, major};

mod freeze;
pub mod testing;

pub use freeze::FsFreezeGuard;

/// The size of a disk in memory that is not full: more than any load here writes.
const SIZE: u64 = 8 << 30;
/// The size of a loop device. Its file takes only as much space as was written.
const LOOP_SIZE: u64 = 2 << 30;
/// Linux's major number of loop devices.
const LOOP_MAJOR: u32 = 7;
/// To fill a disk completely, it is first left with this much space, and then written full. This is because a size that is too small for
/// the existing data is rejected, and servers write all the time.
const MARGIN: u64 = 1 << 20;
/// How often to try a size before another reason for the refusal is assumed.
const TRIES: u32 = 20;
/// The file that uses up the last bytes.
const FILLER: &str = "filler";

/// What a disk is made of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Medium {
    /// A tmpfs, which uses as much memory as it has data. It can be full. Needs root or a user namespace.
    Memory,
    /// ext4 on a loop device, in a file without a name. It can also hang. Needs root.
    Loop,
}

/// A mounted disk. When this is dropped, the disk and its data are removed.
#[derive(Debug)]
pub struct MountedDisk {
    dir: PathBuf,
    /// The top directory of the loop device; none in memory.
    loop_root: Option<File>,
}

impl MountedDisk {
    /// Why such disks are impossible in a directory, if they are. This tries it.
    pub fn unsupported_reason(dir: &Path, medium: Medium) -> Option<String> {
        let attempt = || {
            let home = tempfile::tempdir_in(dir)?;
            let disk = Self::mount(&home.path().join("disk"), medium)?;
            if medium == Medium::Loop { disk.freeze().map(drop) } else { Ok(()) }
        };
        let error = attempt().err()?;
        let how = match medium {
            Medium::Memory => "or with `unshare --map-root-user --mount loadtest ...`",
            Medium::Loop => "on a machine with loop devices, mkfs.ext4 and fsfreeze",
        };
        Some(format!(
            "each member needs a disk of its own, which cannot be created ({error:#}): start loadtest as root, {how}"
        ))
    }

    /// Mounts a new disk at a directory that does not exist yet.
    pub fn mount(dir: &Path, medium: Medium) -> anyhow::Result<Self> {
        fs::create_dir(dir).with_context(|| format!("cannot create the directory {}", dir.display()))?;
        let mut disk = Self { dir: dir.to_owned(), loop_root: None };
        match medium {
            Medium::Memory => run("mount", &["-t", "tmpfs", "-o", &format!("size={SIZE},mode=0700"), "loadtest"], dir)?,
            Medium::Loop => disk.loop_root = Some(mount_loop(dir)?),
        }
        Ok(disk)
    }

    /// Makes every write wait, until the result is dropped.
    pub fn freeze(&self) -> anyhow::Result<FsFreezeGuard> {
        FsFreezeGuard::start(self.loop_root.as_ref().context("a disk in memory cannot hang")?)
    }

    /// Fills the disk up to this many free bytes; 0: completely.
    pub fn fill(&self, left: u64) -> anyhow::Result<()> {
        let mut tries = 0;
        while let Err(error) = self.leave_free(left.max(MARGIN)) {
            tries += 1;
            ensure!(tries < TRIES, "the disk of {} cannot be filled: {error:#}", self.dir.display());
        }
        if left > 0 {
            return Ok(());
        }
        let mut filler = self.filler()?;
        let page = [0; 4096];
        loop {
            match filler.write(&page) {
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::StorageFull => return Ok(()),
                Err(error) => bail!("the disk of {} cannot be filled: {error}", self.dir.display()),
            }
        }
    }

    /// Frees the space again.
    pub fn clear(&self) -> anyhow::Result<()> {
        if self.loop_root.is_none() {
            self.resize(SIZE)?;
        }
        match fs::remove_file(self.dir.join(FILLER)) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error).context("cannot make room on a small disk"),
            _ => Ok(()),
        }
    }

    fn filler(&self) -> anyhow::Result<File> {
        File::options().create(true).append(true).open(self.dir.join(FILLER)).context("cannot write on a small disk")
    }

    fn leave_free(&self, bytes: u64) -> anyhow::Result<()> {
        let fs = rustix::fs::statvfs(&self.dir).with_context(|| format!("cannot look at {}", self.dir.display()))?;
        if self.loop_root.is_none() {
            return self.resize((fs.f_blocks - fs.f_bfree) * fs.f_frsize + bytes);
        }
        let (filler, surplus) = (self.filler()?, (fs.f_bavail * fs.f_frsize).saturating_sub(bytes));
        if surplus > 0 {
            fallocate(&filler, FallocateFlags::empty(), filler.metadata()?.len(), surplus)?;
        }
        Ok(())
    }

    fn resize(&self, bytes: u64) -> anyhow::Result<()> {
        // If both source and directory are given, mount uses only these options. Otherwise it adds those from the mount table, including
        // the owner's id, which has no meaning in a namespace.
        run("mount", &["-o", &format!("remount,size={bytes}"), "loadtest"], &self.dir)
    }
}

impl Drop for MountedDisk {
    fn drop(&mut self) {
        // Lazily, because a process that was just killed may still have open files. Errors cannot be reported here.
        let _ = run("umount", &["-l"], &self.dir);
    }
}

/// Mounts a new loop device and opens its top directory. The kernel frees the device and its file when it is unmounted.
fn mount_loop(dir: &Path) -> anyhow::Result<File> {
    let outside = fs::metadata(dir)?.dev();
    let image = tempfile::NamedTempFile::new_in(dir.parent().context("a disk needs a parent directory")?)?;
    image.as_file().set_len(LOOP_SIZE)?;
    run("mkfs.ext4", &["-q", "-m", "0", "-E", "lazy_itable_init=1,lazy_journal_init=1"], image.path())?;
    run("mount", &[OsStr::new("-oloop,noinit_itable"), image.path().as_os_str()], dir)?;
    let root = File::open(dir)?;
    let device = root.metadata()?.dev();
    ensure!(device != outside && major(device) == LOOP_MAJOR, "{} is not on a new loop device", dir.display());
    Ok(root)
}

fn run(program: &str, args: &[impl AsRef<OsStr>], dir: &Path) -> anyhow::Result<()> {
    let output = Command::new(program).args(args).arg(dir).env("LC_ALL", "C").stdin(Stdio::null()).output();
    let output = output.with_context(|| format!("cannot start {program}"))?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{}", said.lines().next().unwrap_or("it failed without an error message"));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_in_memory_is_full_and_has_room_again() {
        testing::in_namespace(|| fill_and_clear(Medium::Memory));
    }

    #[test]
    fn a_loop_device_is_full_and_has_room_again() {
        if testing::can_mount(Medium::Loop) {
            fill_and_clear(Medium::Loop);
        }
    }

    #[test]
    fn a_disk_that_cannot_be_created_says_what_it_needs() {
        let dir = tempfile::tempdir().unwrap();
        for medium in [Medium::Memory, Medium::Loop] {
            let why = MountedDisk::unsupported_reason(&dir.path().join("missing"), medium).unwrap();
            assert!(why.contains("as root") && why.contains("unshare") == (medium == Medium::Memory), "{why}");
        }
    }

    fn fill_and_clear(medium: Medium) {
        let dir = tempfile::tempdir().unwrap();
        let place = dir.path().join("small");
        let disk = MountedDisk::mount(&place, medium).unwrap();
        fs::write(place.join("before"), vec![1; 3 << 20]).unwrap();
        disk.fill(0).unwrap();
        assert_eq!(fs::write(place.join("more"), "a").unwrap_err().kind(), ErrorKind::StorageFull);
        disk.clear().unwrap();
        disk.fill(2 << 20).unwrap();
        fs::write(place.join("more"), vec![1; 1 << 20]).unwrap();
        assert_eq!(fs::write(place.join("much"), vec![1; 2 << 20]).unwrap_err().kind(), ErrorKind::StorageFull);
        disk.clear().unwrap();
        fs::write(place.join("much"), vec![1; 3 << 20]).unwrap();
        assert_eq!(fs::read(place.join("before")).unwrap(), vec![1; 3 << 20]);
        drop(disk);
        assert_eq!(fs::read_dir(&place).unwrap().count(), 0);
    }
}
