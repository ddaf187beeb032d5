//! Damages a real log between two starts, or leaves its end unwritten.

use std::fs;
use std::path::{Path, PathBuf};

use braid_scripts::rng::TestRng;
use raft::eraftpb::Entry;

use super::*;
use crate::log::{EngineLog, EngineOpenError, LogOp, LogStore, LogWrite};
use crate::meta::RaftState;

fn open(dir: &Path) -> Result<Arc<EngineLog>, EngineOpenError> {
    EngineLog::open(dir, 1 << 20, false)
}

/// The description of what a log has lost.
fn loss(dir: &Path) -> Option<String> {
    match open(dir) {
        Ok(_) => None,
        Err(EngineOpenError::Lost(what)) => Some(what),
        Err(EngineOpenError::Failed(error)) => panic!("{error}"),
    }
}

fn append(log: &EngineLog, index: u64) {
    let data = vec![index as u8; 40].into();
    let mut write = LogWrite::default();
    write.push(1, LogOp::Append(vec![Entry { index, term: 5, data, ..Default::default() }]));
    log.write(write, true).unwrap();
}

/// A log of three records, as left by a killed process: its file, and for each record how far it was synced and the marks after that.
struct LogFixture {
    dir: tempfile::TempDir,
    file: PathBuf,
    bytes: Vec<u8>,
    ends: Vec<usize>,
    marks: Vec<Vec<u8>>,
}

impl LogFixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (file, marked) = (dir.path().join("0000000000000001.raftlog"), dir.path().join("SYNCED"));
        let log = open(dir.path()).unwrap();
        log.trust().unwrap();
        let (mut ends, mut marks) = (Vec::new(), Vec::new());
        for index in 6..9 {
            append(&log, index);
            ends.push(SyncMarks::open(dir.path()).unwrap().get(LogFileQueue::Append).end as usize);
            marks.push(fs::read(&marked).unwrap());
        }
        // The preallocated space follows the last record.
        let bytes = fs::read(&file).unwrap();
        assert!(bytes.len() > ends[2] + 4096 && bytes[ends[2]..].iter().all(|byte| *byte == 0));
        drop(log);
        Self { dir, file, bytes, ends, marks }
    }

    /// Writes the log's file and its marks. Everything else stays as it is.
    fn set(&self, bytes: &[u8], marks: &[u8]) {
        fs::write(&self.file, bytes).unwrap();
        fs::write(self.dir.path().join("SYNCED"), marks).unwrap();
    }
}

#[test]
fn a_record_that_was_synced_is_missed_whichever_of_its_bytes_is_damaged() {
    let scene = LogFixture::new();
    scene.set(&scene.bytes, &scene.marks[2]);
    assert_eq!(loss(scene.dir.path()), None);
    // The file's header and the last record. Records in between are checked when they are read.
    for at in (0..60).step_by(7).chain(scene.ends[1]..scene.ends[2]) {
        let mut bytes = scene.bytes.clone();
        bytes[at] ^= 1 << (at % 8);
        scene.set(&bytes, &scene.marks[2]);
        let what = loss(scene.dir.path());
        assert!(what.as_ref().is_some_and(|what| what.contains("0000000000000001.raftlog")), "byte {at}: {what:?}");
        assert!(fs::read(&scene.file).unwrap() == bytes, "byte {at}: a refused log is not changed");
    }
}

#[test]
fn a_log_that_is_shorter_than_it_was_synced_is_missed_too() {
    let scene = LogFixture::new();
    for length in [0, 30, scene.ends[0], scene.ends[1] - 1, scene.ends[1], scene.ends[1] + 1, scene.ends[2] - 1] {
        scene.set(&scene.bytes[..length], &scene.marks[2]);
        assert!(loss(scene.dir.path()).is_some(), "{length} bytes");
    }
    fs::remove_file(&scene.file).unwrap();
    // The first attempt creates an empty file in its place.
    assert!(loss(scene.dir.path()).is_some() && loss(scene.dir.path()).is_some());
}

#[test]
fn a_torn_end_of_any_length_that_nobody_relied_on_is_cut_off() {
    let scene = LogFixture::new();
    let [_, synced, end] = scene.ends[..] else { unreachable!("three records") };
    for length in synced..=end {
        // The rest of the record was not written. It may be followed by preallocated space, or by nothing.
        for room in [0, 4096] {
            let mut bytes = scene.bytes[..length].to_vec();
            bytes.resize(length + room, 0);
            scene.set(&bytes, &scene.marks[1]);
            let log = open(scene.dir.path()).unwrap_or_else(|error| panic!("{length} bytes: {error:?}"));
            let last = if length == end { 8 } else { 7 };
            assert_eq!(log.span(1), Some((6, last)), "{length} bytes");
            assert!(fs::read(&scene.file).unwrap() == bytes, "{length} bytes: opening changes nothing");
            if length % 16 == 0 || length == end {
                log.trust().unwrap();
                append(&log, last + 1);
                drop(log);
                let log = open(scene.dir.path()).unwrap();
                assert_eq!(log.span(1), Some((6, last + 1)));
                assert_eq!(log.entries(1, 6, last + 2, usize::MAX).unwrap().len() as u64, last - 4);
            }
        }
    }
}

#[test]
fn whoever_accepts_the_loss_goes_on_from_there() {
    let scene = LogFixture::new();
    let mut bytes = scene.bytes.clone();
    bytes[scene.ends[1] + 20] ^= 1;
    scene.set(&bytes, &scene.marks[2]);
    assert!(loss(scene.dir.path()).is_some());
    let log = EngineLog::open(scene.dir.path(), 1 << 20, true).unwrap();
    assert_eq!(log.span(1), Some((6, 7)));
    log.trust().unwrap();
    drop(log);
    assert_eq!(loss(scene.dir.path()), None, "the old mark is forgotten");
}

/// A copy of the log in `dir` as a power failure may leave it: without anything that was not synced.
fn after_power_failure(dir: &Path) -> tempfile::TempDir {
    let (copy, marks) = (tempfile::tempdir().unwrap(), SyncMarks::open(dir).unwrap());
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        let mut bytes = fs::read(&path).unwrap();
        if let Some((queue, file)) = parse_file_id(&path) {
            bytes.truncate(marks.end_in(queue, file) as usize);
        }
        fs::write(copy.path().join(path.file_name().unwrap()), bytes).unwrap();
    }
    copy
}

#[test]
fn a_power_failure_after_a_purge_leaves_a_raft_state_and_a_note() {
    let dir = tempfile::tempdir().unwrap();
    let log = open(dir.path()).unwrap();
    log.trust().unwrap();
    let write = |region: u64, ops: Vec<LogOp>, sync: bool| {
        let mut write = LogWrite::default();
        ops.into_iter().for_each(|op| write.push(region, op));
        log.write(write, sync).unwrap();
    };
    let state_and_note = |commit: u64| {
        vec![LogOp::State(RaftState { peer_id: 11, term: 7, vote: 12, commit }), LogOp::PeerRecord(vec![1])]
    };
    write(1, state_and_note(5), true);
    // Another region fills more files than the engine keeps for reuse, and needs none of them.
    let mut random = TestRng::new(1);
    for index in 6..16 {
        let entry = Entry { index, term: 5, data: random.bytes(1 << 20).into(), ..Default::default() };
        write(2, vec![LogOp::Append(vec![entry]), LogOp::Compact(index + 1)], true);
    }
    // The first of these begins a new file, which syncs the one before.
    write(2, vec![LogOp::PeerRecord(vec![2])], false);
    write(1, state_and_note(6), false);
    let files = || fs::read_dir(dir.path()).unwrap().count();
    let before = files();
    log.purge().unwrap();
    assert!(files() < before, "files were deleted");

    let left = after_power_failure(dir.path());
    let log = open(left.path()).unwrap();
    assert_eq!(log.raft_state(1).unwrap().map(|state| (state.term, state.vote)), Some((7, 12)));
    assert_eq!(log.peer_record(1), Some(vec![1]));
}

#[test]
fn a_damaged_alignment_field_is_a_loss_that_names_its_file() {
    let scene = LogFixture::new();
    assert!(scene.bytes.starts_with(HEADER_START), "raft-engine writes another header");
    for at in HEADER_START.len()..HEADER_START.len() + 8 {
        let mut bytes = scene.bytes.clone();
        bytes[at] ^= 0x80;
        scene.set(&bytes, &scene.marks[2]);
        let what = loss(scene.dir.path());
        assert_eq!(what.as_deref(), Some("the header of 0000000000000001.raftlog is damaged"), "byte {at}");
    }
}

#[test]
fn files_that_were_purged_before_a_crash_are_deleted_once_the_log_is_trusted() {
    let dir = tempfile::tempdir().unwrap();
    let log = EngineLog::open(dir.path(), 4 << 20, false).unwrap();
    log.trust().unwrap();
    // Ten files. With this size of the log, the engine keeps the oldest five for reuse, and deletes the next four.
    let mut random = TestRng::new(1);
    for index in 6..16 {
        let entry = Entry { index, term: 5, data: random.bytes(1 << 20).into(), ..Default::default() };
        let mut write = LogWrite::default();
        write.push(1, LogOp::Append(vec![entry]));
        write.push(1, LogOp::Compact(index));
        log.write(write, true).unwrap();
    }
    log.purge().unwrap();
    let crashed = after_power_failure(dir.path());
    let ignored = || {
        let paths = fs::read_dir(crashed.path()).unwrap().map(|file| file.unwrap().path());
        let mut files: Vec<_> = paths.filter_map(|path| parse_file_id(&path)).collect();
        files.sort_unstable();
        before_last_gap(&files).len()
    };
    let log = open(crashed.path()).unwrap();
    assert!(ignored() > 0, "opening changes nothing");
    log.trust().unwrap();
    assert_eq!(ignored(), 0);
    drop(log);
    assert_eq!(open(crashed.path()).unwrap().entries(1, 15, 16, usize::MAX).unwrap().len(), 1);
}
