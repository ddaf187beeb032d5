//! The files of a backup. The first byte of an input says what the rest is. Compression and checksums are added here, except for `FILE`.

use std::fs;
use std::path::Path;

use braid_archive::block::{ArchiveReader, ArchiveWriter, FORMAT, FileDigest, end_of};
use braid_archive::chain::{self, BackupChain};
use braid_archive::manifest::{self, Manifest};
use braid_archive::merge::ArchiveMerger;
use braid_archive::name::BackupName;
use braid_archive::timeline;
use prost::Message as _;

use crate::FuzzTarget;

pub const TARGET: FuzzTarget = FuzzTarget { seeds, check };

/// A whole file.
const FILE: u8 = 0;
/// The content of a block.
const BLOCK: u8 = 1;
/// The JSON of a manifest.
const MANIFEST: u8 = 2;
/// Names of backups, one in each line.
const NAMES: u8 = 3;

fn seeds() -> Vec<Vec<u8>> {
    let names = [(0, 2), (2, 4), (4, 4), (0, 5), (4, 7), (8, 9)].into_iter().zip(1_797_775_200..);
    let names: Vec<_> =
        names.map(|((after, revision), time)| BackupName { cluster: 1, revision, after, time }.to_string()).collect();
    let mut seeds = vec![[&[NAMES], names.join("\n").as_bytes()].concat()];
    for fixtures in ["format-1", "format-1-steps", "format-2"] {
        add_seeds(&Path::new("src/tools/backup/archive/tests").join(fixtures), &mut seeds);
    }
    seeds
}

fn add_seeds(path: &Path, seeds: &mut Vec<Vec<u8>>) {
    if let Ok(entries) = fs::read_dir(path) {
        return entries.for_each(|entry| add_seeds(&entry.expect("a fixture").path(), seeds));
    }
    let file = fs::read(path).expect("a fixture");
    seeds.push([&[FILE], &file[..]].concat());
    if let Ok(manifest) = Manifest::decode(&file) {
        return seeds.push([vec![MANIFEST], serde_json::to_vec(&manifest).expect("JSON")].concat());
    }
    let mut reader = ArchiveReader::begin(&file[..]).expect("a whole file");
    while let Some(part) = reader.next_part().expect("a whole file") {
        seeds.push([vec![BLOCK], part.encode_to_vec()].concat());
    }
}

fn check(input: &[u8]) -> Option<()> {
    match input.split_first()? {
        (&FILE, file) => check_manifest(file).or_else(|| check_blocks(file)),
        (&BLOCK, part) => check_blocks(&file_of(part)),
        (&MANIFEST, json) => check_manifest(
            &[format!("{FORMAT} manifest {:08x}\n", crc32c::crc32c(json)).as_bytes(), json, b"\n"].concat(),
        ),
        (&NAMES, names) => check_names(std::str::from_utf8(names).ok()?),
        _ => None,
    }
}

fn file_of(part: &[u8]) -> Vec<u8> {
    let packed = zstd::bulk::compress(part, 1).expect("memory");
    let check = crc32c::crc32c(&packed);
    let head = [packed.len() as u32, part.len() as u32, check].map(u32::to_le_bytes);
    [FORMAT.as_bytes(), b"\n", head.as_flattened(), &packed, &end_of(FileDigest { bytes: 0, check }).0].concat()
}

fn check_blocks(file: &[u8]) -> Option<()> {
    let order = ArchiveReader::begin(file).ok()?.order();
    let read = |file: &[u8], copies: usize| {
        let seal = FileDigest { bytes: file.len() as u64, check: u32::from_le_bytes(*file.last_chunk()?) };
        let (mut merge, mut changes) = (ArchiveMerger::of(vec![(file, seal); copies]).ok()?, Vec::new());
        while let Some(change) = merge.next_change().ok()? {
            changes.push(change);
        }
        assert!(changes.is_sorted_by_key(|version| order.sort_key(version)), "changes are out of order");
        Some((changes, merge.into_metadata()))
    };
    let (changes, others) = read(file, 1)?;
    assert_eq!(read(file, 2).expect("the same file").0.len(), 2 * changes.len(), "merging loses changes");
    assert!(read(&file[..file.len() - 1], 1).is_none(), "a missing end is not noticed");
    assert!(timeline::leases_at(&others, 0).len() + timeline::users_at(&others, 0).users.len() <= others.encoded_len());

    let mut writer = ArchiveWriter::in_order(Vec::new(), order).expect("memory");
    for (revision, change) in &changes {
        writer.change(*revision, change.clone()).expect("memory");
    }
    writer.add_metadata(others.clone()).expect("memory");
    assert_eq!(read(&writer.finish().expect("memory").0, 1), Some((changes, others)), "a copy differs");
    Some(())
}

fn check_manifest(file: &[u8]) -> Option<()> {
    let read = Manifest::decode(file).ok()?;
    assert_eq!(Manifest::decode(&read.encode()).expect("a whole manifest"), read);
    for key in read.files.iter().map(|part| manifest::unhex(&part.to)) {
        assert_eq!(manifest::unhex(&manifest::hex(&key)), key);
    }
    Some(())
}

fn check_names(lines: &str) -> Option<()> {
    let parse = |line: &str| {
        let (cluster, folder) = line.split_once('/')?;
        let name = BackupName::parse_in_any_case(cluster, folder)?;
        assert!(name.to_string().eq_ignore_ascii_case(line), "{line} is a second name of {name}");
        Some(BackupName { cluster: 1, ..name })
    };
    let mut names: Vec<BackupName> = lines.lines().filter_map(parse).collect();
    let newest = BackupChain::to_newest(&names);
    assert_eq!(newest.is_some(), names.iter().any(|name| name.is_full()), "{names:?}");
    for chain in names.iter().filter_map(|name| BackupChain::to(&names, name.revision - 1)).chain(newest.clone()) {
        assert!(chain.links[0].is_full() && chain.end().revision >= chain.revision, "{chain:?}");
        assert!(chain.links.is_sorted_by(|link, next| next.after <= link.revision), "a gap in {chain:?}");
    }
    let unneeded = chain::unneeded(&names, 1, None);
    names.retain(|name| !unneeded.contains(name));
    assert_eq!(BackupChain::to_newest(&names), newest, "pruning changes what is restored");
    newest.map(drop)
}
