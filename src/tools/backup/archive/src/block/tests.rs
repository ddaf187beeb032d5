//! Files are read as they were written, however they are divided into blocks, and any change to a file is detected.

use braid_control::pb::RestoredLease;
use braid_proto::etcd::mvccpb::KeyValue;
use braid_scripts::rng::TestRng;

use super::*;
use crate::merge::ArchiveMerger;

fn change(random: &mut TestRng, revision: i64, sub: u32) -> RestoredChange {
    let value = vec![b'a' + random.roll(4) as u8; random.roll(40_000)];
    let key = format!("key {}", random.roll(50)).into();
    let kv = KeyValue { key, value: value.into(), mod_revision: revision, version: 1, ..KeyValue::default() };
    RestoredChange { kv: Some(kv), sub, deleted: random.one_in(9) }
}

/// Random changes, in order.
fn changes(random: &mut TestRng) -> Vec<(i64, RestoredChange)> {
    let mut revision = 1;
    let mut all = Vec::new();
    for _ in 0..random.roll(60) {
        revision += 1 + random.roll(3) as i64;
        let together = if random.one_in(20) { 40 } else { 1 + random.roll(3) as u32 };
        all.extend((0..together).map(|sub| (revision, change(random, revision, sub))));
    }
    all
}

fn write(changes: &[(i64, RestoredChange)], others: RestorePart) -> (Vec<u8>, FileDigest) {
    let mut writer = ArchiveWriter::begin(Vec::new()).expect("memory takes it");
    for (revision, change) in changes {
        writer.change(*revision, change.clone()).expect("memory takes it");
    }
    writer.add_metadata(others).expect("memory takes it");
    writer.finish().expect("memory takes it")
}

fn read(bytes: &[u8]) -> Result<FileDigest, ArchiveReadError> {
    let mut reader = ArchiveReader::begin(bytes)?;
    while reader.next_part()?.is_some() {}
    Ok(reader.seal())
}

#[test]
fn what_is_cut_into_files_comes_back_in_order() {
    for seed in 0..40 {
        let random = &mut TestRng::new(seed);
        let all = changes(random);
        let mut files = vec![Vec::new(); 1 + random.roll(5)];
        for change in &all {
            let file = random.roll(files.len());
            files[file].push(change.clone());
        }
        let others = RestorePart {
            leases: vec![RestoredLease { id: 7, ttl: 60, ..Default::default() }],
            ..RestorePart::default()
        };
        let written: Vec<_> = files.iter().map(|changes| write(changes, others.clone())).collect();
        let mut merge =
            ArchiveMerger::of(written.iter().map(|(bytes, seal)| (&bytes[..], *seal))).expect("whole files");
        for expected in all {
            assert_eq!(merge.next_change().expect("whole files"), Some(expected), "seed {seed}");
        }
        assert_eq!(merge.next_change().expect("whole files"), None);
        assert_eq!(merge.into_metadata().leases.len(), files.len());
    }
}

#[test]
fn whatever_has_changed_or_is_missing_is_found() {
    let random = &mut TestRng::new(1);
    let all: Vec<_> = (1..200).map(|revision| (revision, change(random, revision, 0))).collect();
    let (bytes, seal) = write(&all, RestorePart::default());
    assert!(all.len() > 100 && read(&bytes).expect("whole") == seal && seal.bytes == bytes.len() as u64);
    for _ in 0..300 {
        let at = random.roll(bytes.len());
        let mut wrong = bytes.clone();
        wrong[at] ^= 1 << random.roll(8);
        assert!(read(&wrong).is_err(), "byte {at}");
        assert!(read(&bytes[..at]).is_err(), "cut at {at}");
    }
    assert!(read(&[&bytes[..], b"x"].concat()).is_err(), "longer");
    // A missing block, and two in the wrong order.
    let first = FORMAT.len() + 1;
    let length = |at: usize| HEAD + u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four")) as usize;
    let second = first + length(first);
    let third = second + length(second);
    assert!(read(&[&bytes[..first], &bytes[second..]].concat()).is_err());
    assert!(read(&[&bytes[..first], &bytes[second..third], &bytes[first..second], &bytes[third..]].concat()).is_err());
}

#[test]
fn others_files_are_told_apart() {
    assert!(matches!(ArchiveReader::begin(&b"milk, bread and butter"[..]), Err(ArchiveReadError::Foreign)));
    assert!(matches!(ArchiveReader::begin(&b""[..]), Err(ArchiveReadError::Foreign)));
    assert!(matches!(ArchiveReader::begin(&b"braid-backup-3\n........"[..]), Err(ArchiveReadError::Later(_))));
    assert!(is_ours(b"braid-backup-12\n") && !is_ours(b"\0\0\0\0"));
}

#[test]
fn a_file_can_be_ended_while_it_grows() {
    let random = &mut TestRng::new(3);
    let mut writer = ArchiveWriter::begin(Vec::new()).expect("memory takes it");
    for revision in 1..20 {
        writer.change(revision, change(random, revision, 0)).expect("memory takes it");
        let (end, seal) = end_of(writer.pause().expect("memory takes it"));
        assert_eq!(read(&[&writer.out()[..], &end].concat()).expect("whole"), seal);
    }
}

#[test]
fn block_of_a_store_keeps_its_place_and_must_be_readable() {
    let txns = vec![RestoredTxn { revision: 2, changes: vec![RestoredChange::default()] }];
    let encoded = RestorePart { txns, ..RestorePart::default() }.encode_to_vec();
    let packed = zstd::bulk::compress(&encoded, LEVEL).unwrap();
    let mut writer = ArchiveWriter::begin(Vec::new()).unwrap();
    writer.change(1, RestoredChange::default()).unwrap();
    assert!(
        writer.compressed(&packed[1..], encoded.len()).is_err()
            && writer.compressed(&packed, encoded.len() + 1).is_err()
    );
    writer.compressed(&packed, encoded.len()).unwrap();
    writer.change(3, RestoredChange::default()).unwrap();
    let (file, _) = writer.finish().unwrap();
    let mut reader = ArchiveReader::begin(&file[..]).unwrap();
    assert!(std::iter::from_fn(|| reader.next_part().unwrap()).map(|part| part.txns[0].revision).eq(1..=3));
}
