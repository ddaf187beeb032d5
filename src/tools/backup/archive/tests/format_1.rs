//! Every later version can read the backup in `format-1`, which the first version has written, and the one that follows it.

use std::path::{Path, PathBuf};

use braid_archive::chain::BackupChain;
use braid_archive::manifest::{MANIFEST, Manifest};
use braid_archive::merge::ArchiveMerger;
use braid_archive::name::BackupName;
use braid_archive::timeline::{leases_at, users_at};
use braid_control::pb::RestorePart;

fn folder() -> PathBuf {
    PathBuf::from("tests/format-1")
}

fn names(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir).expect("a folder").map(|entry| entry.expect("a file").file_name());
    entries.map(|name| name.into_string().expect("text")).collect()
}

/// All changes of a backup as text, and everything other than keys.
fn told(name: BackupName, manifest: &Manifest) -> (Vec<String>, RestorePart) {
    let read = |file: &str| std::fs::read(folder().join(name.to_string()).join(file)).expect("a file");
    let files: Vec<_> = manifest.files.iter().map(|part| (read(&part.name), part.seal())).collect();
    let mut merge = ArchiveMerger::of(files.iter().map(|(bytes, seal)| (&bytes[..], *seal))).expect("whole files");
    let mut told = Vec::new();
    while let Some((revision, change)) = merge.next_change().expect("whole files") {
        let kv = change.kv.expect("a key");
        let (key, value) = (String::from_utf8_lossy(&kv.key), String::from_utf8_lossy(&kv.value));
        told.push(match change.deleted {
            true => format!("@{revision} delete {key}"),
            false => format!("@{revision} put {key}={value} @{} v{}", kv.create_revision, kv.version),
        });
    }
    (told, merge.into_metadata())
}

#[test]
fn the_first_format_is_read() {
    let cluster = names(&folder()).remove(0);
    let backups = names(&folder().join(&cluster));
    let backups: Vec<BackupName> = backups.iter().filter_map(|dir| BackupName::parse(&cluster, dir)).collect();
    let chain = BackupChain::to_newest(&backups).expect("a chain");
    assert_eq!(chain.links.iter().map(|link| (link.after, link.revision)).collect::<Vec<_>>(), [(0, 7), (7, 10)]);

    let manifest = |name: BackupName| {
        let bytes = std::fs::read(folder().join(name.to_string()).join(MANIFEST)).expect("a manifest");
        Manifest::decode(&bytes).expect("a whole one")
    };
    let [full, later] = [manifest(chain.links[0]), manifest(chain.links[1])];
    assert_eq!((full.revision, full.compacted, full.changes, full.hash.is_some()), (7, 3, 8, true));
    assert_eq!((later.after, later.changes, later.at(i64::MAX).map(|moment| moment.revision)), (7, 3, Some(10)));

    let (changes, others) = told(chain.links[0], &full);
    let expected = [
        "@2 put kept=one @2 v1",
        "@3 put gone=soon @3 v1",
        "@4 put kept=two @2 v2",
        "@5 delete gone",
        "@6 put a=1 @6 v1",
        "@6 put z=2 @6 v1",
        "@6 delete kept",
        "@7 put leased=value @7 v1",
    ];
    assert_eq!(changes, expected);
    assert_eq!((others.leases.len(), others.leases[0].ttl, others.users.len()), (1, 3_600, 4));
    assert_eq!(told(chain.links[1], &later).0, ["@8 put z=3 @6 v2", "@9 delete a", "@10 put zz=last @10 v1"]);
}

/// Version 0.2.0 has followed a cluster in which a lease and a user came and went.
#[test]
fn the_steps_to_earlier_moments_are_read() {
    let read = |file: &str| std::fs::read(Path::new("tests/format-1-steps").join(file)).expect("a file");
    let manifest = Manifest::decode(&read(MANIFEST)).expect("a whole one");
    let (file, seal) = (read(&manifest.files[1].name), manifest.files[1].seal());
    let others = ArchiveMerger::of([(&file[..], seal)]).expect("a whole file").into_metadata();
    let at = |position: usize| {
        let ttls: Vec<i64> = leases_at(&others, position).into_values().collect();
        (manifest.moments[position].read_by, ttls, users_at(&others, position).users.len())
    };
    assert_eq!([0, 2, 6].map(at), [(Some(2), vec![], 0), (Some(3), vec![3_600], 1), (Some(5), vec![], 0)]);
}
