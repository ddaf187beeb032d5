use braid_proto::etcd::mvccpb::KeyValue;
use braid_scripts::rng::TestRng;

use super::*;

fn version(key: &str, revision: i64, bytes: usize) -> RevisionedChange {
    let kv = KeyValue { key: key.to_owned().into(), value: vec![7; bytes].into(), ..KeyValue::default() };
    (revision, RestoredChange { kv: Some(kv), ..RestoredChange::default() })
}

/// A backup in key order, with the newest version of each key first.
fn backup(rng: &mut TestRng) -> Vec<RevisionedChange> {
    let mut versions = Vec::new();
    for key in 0..rng.roll(60) {
        let rarity = rng.choose(&[2, 30]);
        for revision in (1..=40).rev() {
            if rng.one_in(rarity) {
                versions.push(version(&format!("k{key:02}"), revision, rng.roll(300)));
            }
        }
    }
    versions
}

fn all_of(blocks: Vec<BackupBlock>) -> BackupKeys {
    BackupKeys { blocks, is_last: true, until: i64::MAX, keeps_history: true, ..BackupKeys::default() }
}

fn read(keys: &BackupKeys) -> Result<Vec<RestoredTxn>, String> {
    KeyCursor::new(keys, b"")?.transactions(usize::MAX)
}

/// The sender's windows, the store's room and the regions' ends are random.
#[test]
fn each_key_is_taken_once_and_whole_wherever_requests_end() {
    let (mut long_histories, mut requests) = (0, 0);
    for seed in 0..300 {
        let mut rng = TestRng::new(seed);
        let versions = backup(&mut rng);
        let mut blocks: Vec<BackupBlock> = versions.chunks(1 + rng.roll(30)).flat_map(|it| pack(it.to_vec())).collect();
        let (after, until, keeps_history) = (rng.choose(&[0, 0, 5]), rng.choose(&[40, 40, 25]), rng.one_in(2));
        let mut start = Bytes::from(rng.choose(&["", "", "k07", "k07x"]));
        let is_asked =
            |(revision, change): &RevisionedChange| *key_of(change) >= start && (after + 1..=until).contains(revision);
        let asked: Vec<RevisionedChange> = versions.into_iter().filter(is_asked).collect();
        let mut expected = asked.chunk_by(|one, next| key_of(&one.1) == key_of(&next.1));
        while !blocks.is_empty() {
            let count = blocks.len().min(1 + rng.roll(6));
            let (sent, is_last) = (blocks[..count].to_vec(), count == blocks.len());
            let keys = BackupKeys { start: start.clone(), is_last, after, until, keeps_history, ..all_of(sent) };
            let end =
                Some(format!("k{:02}", rng.roll(99))).filter(|end| end.as_bytes() > &start[..]).unwrap_or_default();
            let mut cursor = KeyCursor::new(&keys, end.as_bytes()).expect("sound");
            while let Some(mut history) = cursor.next_key(rng.choose(&[0, 2_000, 50_000, 50_000])).expect("sound") {
                assert!(end.is_empty() || &key_of(&history[0].1)[..] < end.as_bytes(), "seed {seed}");
                let whole = expected.next().expect("no key is invented");
                history.reverse();
                assert_eq!(history, if keeps_history { whole } else { &whole[..1] }, "seed {seed}");
            }
            let BackupPosition { next_key, blocks: done, .. } = cursor.position;
            assert!(next_key >= start, "seed {seed}");
            if done == 0 && next_key == start {
                assert!(keeps_history, "seed {seed}: only a long history stops a request");
                assert_eq!(*key_of(&expected.next().expect("the long one")[0].1), start, "seed {seed}");
                (start, long_histories) = ([&start[..], &[0]].concat().into(), long_histories + 1);
            } else {
                start = next_key;
            }
            blocks.drain(..done as usize);
            requests += 1;
        }
        assert_eq!(expected.next(), None, "seed {seed}");
    }
    assert!(long_histories > 100 && requests > 3_000, "{long_histories} of {requests}");
}

#[test]
fn damaged_content_is_refused_or_decoded_as_protobuf_would() {
    let mut refused = 0;
    for seed in 0..2_000 {
        let mut rng = TestRng::new(seed);
        let versions = (0..8).map(|key| version(&format!("k{key}"), 1 + key / 2, rng.roll(4)));
        let mut bytes = zstd::bulk::decompress(&pack(versions).expect("eight").compressed, 1_000).expect("sound");
        for _ in 0..=rng.roll(3) {
            let at = rng.roll(bytes.len());
            bytes[at] = rng.draw() as u8;
        }
        let compressed = zstd::bulk::compress(&bytes, 1).expect("memory").into();
        let Ok(txns) = read(&all_of(vec![BackupBlock { compressed, uncompressed_bytes: bytes.len() as u32 }])) else {
            refused += 1;
            continue;
        };
        assert!(txns.is_sorted_by_key(|txn| key_of(&txn.changes[0]).clone()), "seed {seed}");
        let whole = BackupBlockTxns::decode(&bytes[..]).expect("the cursor accepts no more than protobuf");
        let changes: Vec<RestoredChange> = whole.txns.into_iter().flat_map(|txn| txn.changes).collect();
        assert!(txns.len() == changes.len() && txns.iter().all(|txn| changes.contains(&txn.changes[0])), "seed {seed}");
    }
    assert!((500..1_950).contains(&refused), "{refused}");
}

#[test]
fn bad_blocks_are_refused_with_the_reason() {
    let block = |versions: &[(&str, i64)]| {
        pack(versions.iter().map(|(key, revision)| version(key, *revision, 100))).expect("it has versions")
    };
    let sound = block(&[("a", 5)]);
    let sized = |bytes: usize| BackupBlock { uncompressed_bytes: bytes as u32, ..sound.clone() };
    let bytes = sound.uncompressed_bytes as usize;
    for (blocks, reason) in [
        (vec![sized(bytes - 1)], "does not decompress"),
        (vec![sized(bytes + 1)], "does not decompress"),
        (vec![BackupBlock { compressed: "no zstd".into(), ..sound.clone() }], "does not decompress"),
        (vec![sized(BLOCK_BYTES_MAX + 1)], "a block has"),
        (vec![sized(BLOCK_BYTES_MAX); 5], "the blocks of a request have"),
        (vec![block(&[("b", 5)]), block(&[("a", 5)])], "cannot follow"),
        (vec![block(&[("a", 5), ("a", 6)])], "cannot follow"),
        (vec![block(&[("", 5)])], "cannot follow"),
        (vec![block(&[("a", 0)])], "cannot follow"),
    ] {
        let why = read(&all_of(blocks)).expect_err(reason);
        assert!(why.contains(reason), "{why}");
    }
}

#[test]
fn versions_that_are_left_out_count_towards_the_memory_of_transactions() {
    let history = |key: usize| pack((1..=100).rev().map(|revision| version(&format!("k{key}"), revision, 1_000)));
    let keys = BackupKeys { keeps_history: false, ..all_of((0..10).flat_map(history).collect()) };
    let mut cursor = KeyCursor::new(&keys, b"").expect("sound");
    assert_eq!(cursor.transactions(300_000).expect("sound").len(), 3);
    assert_eq!(cursor.position, BackupPosition { next_key: "k3".into(), blocks: 3, changes: 300, is_repeat: false });
}
