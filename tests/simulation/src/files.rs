//! The small files of simulated servers. They are real files, but a sync only notes what is durable. When a process ends, its directory is
//! copied as the next start would find it, and that copy replaces the directory. So destructors of the ended process change nothing.
//!
//! After a power failure, each directory has either its current names or those of its last sync. Each file has its current content, that of
//! its last sync, or a part of the current one.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use braid_judges::Random;

const READABLE: &str = "the files of a simulation can be read and written";

thread_local! {
    /// Files and directories by their inode numbers.
    static INODES: RefCell<BTreeMap<u64, Rc<Inode>>> = const { RefCell::new(BTreeMap::new()) };
    /// What ended processes have left in these directories.
    static LEFT: RefCell<BTreeMap<PathBuf, FileTreeCopy>> = const { RefCell::new(BTreeMap::new()) };
}

/// A file or a directory, whatever its name is.
struct Inode {
    /// Keeps its number from being used again.
    open: File,
    /// Its content at its last sync.
    synced: RefCell<InodeContent>,
}

#[derive(Clone)]
enum InodeContent {
    Bytes(Vec<u8>),
    Names(BTreeMap<OsString, Rc<Inode>>),
}

enum FileTreeCopy {
    File(Vec<u8>),
    Dir(Vec<(OsString, FileTreeCopy)>),
}

/// Notes that the current content of `file` is durable.
pub fn sync(file: &File) -> io::Result<()> {
    let inode = Inode::at(&path_of(file))?;
    inode.synced.replace(inode.content()?);
    let is_needed = |inode: &Rc<Inode>| Rc::strong_count(inode) > 1 || inode.has_name();
    INODES.with_borrow_mut(|inodes| inodes.retain(|_, inode| is_needed(inode)));
    Ok(())
}

/// The process that uses `dir` ends. With `power`, its machine does too, and `power` decides what is lost.
pub fn end(dir: &Path, mut power: Option<&mut Random>) {
    if dir.exists() && !LEFT.with_borrow(|left| left.contains_key(dir)) {
        let copy = Inode::at(dir).and_then(|inode| inode.copy(&mut power)).expect(READABLE);
        LEFT.with_borrow_mut(|left| _ = left.insert(dir.to_owned(), copy));
    }
}

/// A process is about to use `dir`, which is created if necessary. Everything in it is durable from now on.
pub fn start(dir: &Path) {
    match LEFT.with_borrow_mut(|left| left.remove(dir)) {
        Some(copy) => fs::remove_dir_all(dir).and_then(|()| copy.write(dir)),
        None => fs::create_dir_all(dir),
    }
    .expect(READABLE);
}

/// Replaces `to` by a copy of the directory `from`.
pub fn duplicate(from: &Path, to: &Path) {
    if to.exists() {
        fs::remove_dir_all(to).expect(READABLE);
    }
    Inode::at(from).and_then(|inode| inode.copy(&mut None)?.write(to)).expect(READABLE);
}

/// A path that leads to an open file, even if it has no name any more.
fn path_of(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

impl Inode {
    fn at(path: &Path) -> io::Result<Rc<Self>> {
        let metadata = fs::metadata(path)?;
        if let Some(known) = INODES.with_borrow(|inodes| inodes.get(&metadata.ino()).cloned()) {
            return Ok(known);
        }
        let empty =
            if metadata.is_dir() { InodeContent::Names(BTreeMap::new()) } else { InodeContent::Bytes(Vec::new()) };
        let inode = Rc::new(Self { open: File::open(path)?, synced: RefCell::new(empty) });
        INODES.with_borrow_mut(|inodes| _ = inodes.insert(metadata.ino(), Rc::clone(&inode)));
        Ok(inode)
    }

    fn has_name(&self) -> bool {
        self.open.metadata().is_ok_and(|metadata| metadata.nlink() > 0)
    }

    /// Its current content.
    fn content(&self) -> io::Result<InodeContent> {
        let path = path_of(&self.open);
        if !self.open.metadata()?.is_dir() {
            return fs::read(path).map(InodeContent::Bytes);
        }
        let named = |entry: fs::DirEntry| Ok((entry.file_name(), Self::at(&entry.path())?));
        fs::read_dir(path)?.map(|entry| named(entry?)).collect::<io::Result<_>>().map(InodeContent::Names)
    }

    fn copy(&self, power: &mut Option<&mut Random>) -> io::Result<FileTreeCopy> {
        let mut content = self.content()?;
        if let Some(random) = power {
            let synced = self.synced.borrow();
            match (&mut content, &*synced, random.below(3)) {
                (_, _, 0) => {}
                (InodeContent::Bytes(now), InodeContent::Bytes(before), 1) if now != before => {
                    now.truncate(now.len() / 2)
                }
                _ => content = synced.clone(),
            }
        }
        match content {
            InodeContent::Bytes(bytes) => Ok(FileTreeCopy::File(bytes)),
            InodeContent::Names(names) => {
                let copies = names.into_iter().map(|(name, inode)| Ok((name, inode.copy(power)?)));
                copies.collect::<io::Result<_>>().map(FileTreeCopy::Dir)
            }
        }
    }
}

impl FileTreeCopy {
    fn write(&self, path: &Path) -> io::Result<()> {
        match self {
            Self::File(bytes) => fs::write(path, bytes)?,
            Self::Dir(entries) => {
                fs::create_dir(path)?;
                entries.iter().try_for_each(|(name, copy)| copy.write(&path.join(name)))?;
            }
        }
        sync(&File::open(path)?)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use braid_world::durable;

    use super::*;
    use crate::{SimSetup, machine};

    /// What the file `a/b` may contain if the process that has done `work` ends. `-` stands for no file.
    fn outcomes(loses_power: bool, work: impl Fn(&Path) -> io::Result<()>) -> String {
        let _machines = machine::enter(&SimSetup::of(1));
        let outcome = |seed| {
            let dir = tempfile::tempdir().expect("a folder");
            work(&dir.path().join("a")).expect("written");
            end(dir.path(), loses_power.then_some(&mut Random::new(seed, 0)));
            _ = fs::write(dir.path().join("a/b"), "too late");
            start(dir.path());
            fs::read_to_string(dir.path().join("a/b")).unwrap_or("-".to_owned())
        };
        let outcomes: BTreeSet<String> = (0..100).map(outcome).collect();
        outcomes.into_iter().collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn a_power_failure_may_undo_whatever_was_not_synced() {
        let old = |dir: &Path| durable::replace(dir, "b", "b.new", b"old");
        let durably = |dir: &Path| durable::create_dir(dir).and_then(|()| old(dir));
        let renamed = |dir: &Path| {
            durably(dir)?;
            fs::write(dir.join("b.new"), "next")?;
            fs::rename(dir.join("b.new"), dir.join("b"))
        };
        assert_eq!(outcomes(true, durably), "old");
        assert_eq!(outcomes(true, |dir| fs::create_dir(dir).and_then(|()| old(dir))), "- old");
        assert_eq!(outcomes(true, renamed), " ne next old");
        assert_eq!(outcomes(false, renamed), "next");
    }
}
