//! What Linux tells about this process. Elsewhere there are no threads, and all figures are 0.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

const FOLDER: &str = "/proc/self";

/// A thread, or the whole process.
#[derive(Debug, PartialEq, Eq)]
pub struct Task {
    /// At most 15 bytes of its name.
    pub name: String,
    /// Its CPU time, in hundredths of a second.
    pub cpu_ticks: u64,
}

/// The threads by their ids.
pub type Threads = BTreeMap<OsString, Task>;

/// The threads that exist now.
pub fn threads() -> Threads {
    let folders = std::fs::read_dir(Path::new(FOLDER).join("task")).into_iter().flatten().flatten();
    folders.filter_map(|folder| Some((folder.file_name(), parse_task(&read(&folder.path(), "stat"))?))).collect()
}

/// The CPU time of all threads, including those that have ended, in hundredths of a second.
pub fn cpu_ticks() -> Option<u64> {
    parse_task(&read(Path::new(FOLDER), "stat")).map(|process| process.cpu_ticks)
}

/// Resident memory.
pub fn memory_bytes() -> u64 {
    field(&read(Path::new(FOLDER), "status"), "VmRSS:") << 10
}

/// Bytes read from disks, and written to them.
pub fn disk_bytes() -> [u64; 2] {
    let io = read(Path::new(FOLDER), "io");
    ["read_bytes:", "write_bytes:"].map(|name| field(&io, name))
}

fn read(folder: &Path, file: &str) -> String {
    std::fs::read_to_string(folder.join(file)).unwrap_or_default()
}

fn field(text: &str, name: &str) -> u64 {
    text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok()).unwrap_or(0)
}

fn parse_task(stat: &str) -> Option<Task> {
    let (name, fields) = stat.split_once('(')?.1.rsplit_once(") ")?;
    let mut times = fields.split(' ').skip(11).map(|field| field.parse::<u64>().ok());
    Some(Task { name: name.to_owned(), cpu_ticks: times.next()?? + times.next()?? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernels_texts_are_parsed() {
        let task = parse_task("7 (a) b) S 1 7 7 0 -1 64 9 0 0 0 30 12 0 0 20");
        assert_eq!(task, Some(Task { name: "a) b".to_owned(), cpu_ticks: 42 }));
        let text = "cancelled_write_bytes: 1\nwrite_bytes: 2\nVmRSS:\t  3 kB";
        assert_eq!(["write_bytes:", "VmRSS:", "other:"].map(|name| field(text, name)), [2, 3, 0]);
    }
}
