//! The keys and values that JuiceFS 1.4 has for a tree of small files.
//!
//! | Key, after the volume's prefix | Value |
//! |---|---|
//! | `A`, inode, `C`, number of the chunk | its slices, 24 bytes each |
//! | `A`, inode of a directory, `D`, name | type and inode, 9 bytes |
//! | `A`, inode, `I` | attributes, 72 bytes |
//!
//! Inodes in keys are little-endian, so a directory and its files are far apart. All directories are in the root, and each one's inode is
//! followed by those of its files. Settings, counters and the statistics of directories are left out.

use braid_judges::random::Random;
use bytes::{BufMut, Bytes};

/// All keys start with this: the volume `jfs`, and `A`.
pub const PREFIX: &[u8] = b"/jfs\xfdA";
/// Files in each directory.
pub const FILES: u64 = 100;

const ROOT: u64 = 1;
const FILE: u8 = 1;
const DIRECTORY: u8 = 2;

/// A file system as it is loaded.
#[derive(Debug, Clone, Copy)]
pub struct FileTree {
    /// Without the root.
    pub directories: u64,
}

impl FileTree {
    /// The smallest tree with at least this many files.
    pub fn of(files: u64) -> Self {
        Self { directories: files.div_ceil(FILES) }
    }

    pub fn keys(self) -> u64 {
        1 + self.directories * (2 + 3 * FILES)
    }

    /// The first inode that is not in use.
    pub fn next_inode(self) -> u64 {
        directory(self.directories)
    }

    /// The keys that continue with `byte` after the prefix, in order, with their values.
    pub fn part(self, byte: u8) -> impl Iterator<Item = (Bytes, Bytes)> {
        let mut inodes: Vec<u64> =
            (byte.into()..self.next_inode()).step_by(256).filter(|inode| *inode >= ROOT).collect();
        inodes.sort_unstable_by_key(|inode| inode.swap_bytes());
        inodes.into_iter().flat_map(move |inode| self.of_inode(inode))
    }

    fn of_inode(self, inode: u64) -> Vec<(Bytes, Bytes)> {
        let (kind, children): (u8, Vec<u64>) = match inode.checked_sub(directory(0)).map(|at| at % (FILES + 1)) {
            None => (DIRECTORY, (0..self.directories).map(directory).collect()),
            Some(0) => (FILE, (inode + 1..=inode + FILES).collect()),
            Some(place) => {
                let chunk = (key(inode, b"C\0\0\0\0"), slice(inode));
                return vec![chunk, (inode_key(inode), file_attributes(inode, inode - place))];
            }
        };
        let entries = children.into_iter().map(|child| (entry_key(inode, child), entry(kind, child)));
        entries.chain([(inode_key(inode), directory_attributes(inode))]).collect()
    }
}

/// The value of `--initial-split-keys` for 1 to 256 regions. None of them divides a [`FileTree::part`].
pub fn split_keys(regions: u64) -> String {
    let keys = (1..regions).map(|region| format!("{}\\x{:02x}", PREFIX.escape_ascii(), region * 256 / regions));
    keys.collect::<Vec<_>>().join(",")
}

/// The inode of the directory with this number.
pub fn directory(number: u64) -> u64 {
    ROOT + 1 + number * (FILES + 1)
}

pub fn inode_key(inode: u64) -> Bytes {
    key(inode, b"I")
}

/// The prefix of a directory's entries.
pub fn entries_key(parent: u64) -> Bytes {
    key(parent, b"D")
}

/// The key of a child's entry. Its name is made of its inode.
pub fn entry_key(parent: u64, child: u64) -> Bytes {
    key(parent, format!("Dsample-{child:012}").as_bytes())
}

pub fn file_entry(inode: u64) -> Bytes {
    entry(FILE, inode)
}

pub fn file_attributes(inode: u64, parent: u64) -> Bytes {
    attributes(FILE, inode, parent)
}

pub fn directory_attributes(inode: u64) -> Bytes {
    attributes(DIRECTORY, inode, ROOT)
}

fn key(inode: u64, rest: &[u8]) -> Bytes {
    [PREFIX, &inode.to_le_bytes(), rest].concat().into()
}

fn entry(kind: u8, inode: u64) -> Bytes {
    [&[kind][..], &inode.to_be_bytes()].concat().into()
}

/// Flags, type and mode, user, group, three times, links, length, device, parent, and an unused byte.
fn attributes(kind: u8, inode: u64, parent: u64) -> Bytes {
    let (mode, links, length) = if kind == FILE { (0o644, 1, length(inode)) } else { (0o755, 2, 4_096) };
    let mut random = Random::new(1, inode);
    let [created, written] = [(); 2].map(|()| random.below(1_000_000_000) as u32);
    let mut value = Vec::with_capacity(72);
    value.put_u8(0);
    value.put_u16((u16::from(kind) << 12) | mode);
    value.put_u32(1_000);
    value.put_u32(1_000);
    for nanoseconds in [created, written, written] {
        value.put_u64(1_700_000_000 + inode / FILES);
        value.put_u32(nanoseconds);
    }
    value.put_u32(links);
    value.put_u64(length.into());
    value.put_u32(0);
    value.put_u64(parent);
    value.put_u8(0);
    value.into()
}

/// A file's only slice: position in the chunk, id, size, offset, length.
fn slice(inode: u64) -> Bytes {
    let length = length(inode).to_be_bytes();
    [&[0; 4][..], &inode.to_be_bytes(), &length, &[0; 4], &length].concat().into()
}

fn length(inode: u64) -> u32 {
    1 + Random::new(2, inode).below(1 << 20) as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_come_in_order_and_have_the_shapes_of_juicefs() {
        let tree = FileTree::of(650);
        let all: Vec<_> = (0..=u8::MAX).flat_map(|byte| tree.part(byte)).collect();
        assert_eq!(all.len() as u64, tree.keys());
        assert!(all.is_sorted_by(|a, b| a.0 < b.0));
        let bytes = |key: &[u8]| all.iter().find(|(known, _)| known == key).unwrap().1.len();
        assert_eq!(bytes(b"/jfs\xfdA\x02\0\0\0\0\0\0\0Dsample-000000000003"), 9);
        assert_eq!(bytes(b"/jfs\xfdA\x03\0\0\0\0\0\0\0C\0\0\0\0"), 24);
        assert_eq!(bytes(b"/jfs\xfdA\x03\0\0\0\0\0\0\0I"), 72);
        assert_eq!(split_keys(3), r"/jfs\xfdA\x55,/jfs\xfdA\xaa");
    }
}
