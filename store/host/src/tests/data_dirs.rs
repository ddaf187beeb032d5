//! Directories that must not be opened: those of other hosts, damaged ones, and those in use.

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use braid_proto::id::ClusterId;
use braid_proto::pb::Domain;
use prost::Message as _;

use super::cluster::{Cluster, clock, region};
use super::kv::Kv;
use super::net::Port;
use crate::config::HostConfig;
use crate::meta::{FORMAT, Ident};
use crate::{Host, OpenError, begin_use, is_used, owner};

/// A stopped host with one region and some data.
fn stopped() -> Cluster {
    clock::use_threads();
    let mut cluster = Cluster::new(1);
    cluster.create(&[region(1, "", "", &[1])]);
    (0..50).for_each(|n| cluster.put(1, &format!("k{n}"), "value"));
    cluster.stop(1);
    cluster
}

fn open(cluster: &Cluster, config: HostConfig) -> Result<Host, OpenError> {
    Host::open_with(config, cluster.timing, Arc::new(Kv::default()), Arc::new(Port(Arc::clone(&cluster.net))))
}

fn refusal(cluster: &Cluster, config: HostConfig) -> String {
    let text = open(cluster, config).err().expect("must be refused").to_string();
    assert!(!text.contains('\n'), "one line: {text}");
    text
}

#[test]
fn a_folder_of_somebody_else_is_refused() {
    let mut cluster = stopped();
    let config = cluster.config(1);
    let text = refusal(&cluster, HostConfig { cluster_id: ClusterId(78), ..config.clone() });
    assert!(text.contains("belongs to store 1 of cluster 4d, not to store 1 of cluster 4e"), "{text}");
    let text = refusal(&cluster, HostConfig { host_id: 2, ..config.clone() });
    assert!(text.contains("not to store 2"), "{text}");
    let text = refusal(&cluster, HostConfig { domain: Domain::Placement, ..config.clone() });
    assert!(text.contains("not to placement member 1"), "{text}");
    assert!(matches!(open(&cluster, HostConfig { host_id: 0, ..config }), Err(OpenError::Config(_))));
    // Nothing was changed by any of this.
    cluster.start(1);
    assert_eq!(cluster.get(1, "k49").as_deref(), Some("value"));
    assert_eq!(cluster.nodes[&1].host.incarnation().0, 2);
}

/// Otherwise the store in it would register as a new one.
#[test]
fn a_folder_that_cannot_be_read_is_not_taken_for_an_empty_one() {
    let dir = tempfile::tempdir().unwrap();
    assert!(!is_used(dir.path()) && !is_used(&dir.path().join("missing")));
    let file = dir.path().join("file");
    fs::write(&file, "").unwrap();
    assert!(is_used(&file));
}

/// Otherwise its store would vote under its old id, without the entries that it has acknowledged.
#[test]
fn empty_folders_of_the_engines_are_no_sign_of_use() {
    let dir = tempfile::tempdir().unwrap();
    ["kv", "log", "snap"].iter().for_each(|part| fs::create_dir(dir.path().join(part)).unwrap());
    assert!(!is_used(dir.path()));
    assert_eq!(owner(dir.path()).unwrap(), None);
    fs::write(dir.path().join("log/SYNCED"), "").unwrap();
    assert!(owner(dir.path()).is_err_and(|error| error.to_string().contains("IDENT is missing")));
    begin_use(dir.path()).unwrap();
    assert!(is_used(dir.path()));
    assert_eq!(owner(dir.path()).unwrap(), None);
}

#[test]
fn a_folder_in_use_is_refused() {
    clock::use_threads();
    let cluster = Cluster::new(1);
    let text = refusal(&cluster, cluster.config(1));
    assert!(text.contains("in use by another running process"), "{text}");
}

#[test]
fn a_damaged_ident_is_refused() {
    let cluster = stopped();
    let path = cluster.folder(1).join("IDENT");
    let mut bytes = fs::read(&path).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(&path, &bytes).unwrap();
    assert!(refusal(&cluster, cluster.config(1)).contains("IDENT cannot be read"));
    fs::remove_file(&path).unwrap();
    assert!(refusal(&cluster, cluster.config(1)).contains("IDENT is missing"));
}

/// Otherwise they would take more space every day, until the next start.
#[test]
fn the_engines_own_messages_take_a_limited_space() {
    clock::use_threads();
    let cluster = Cluster::new(1);
    let files = fs::read_dir(cluster.folder(1).join("kv")).unwrap().map(|file| file.unwrap().path());
    let options =
        files.filter(|path| path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"OPTIONS")));
    let options: Vec<String> = options.map(|path| fs::read_to_string(path).unwrap()).collect();
    assert!(!options.is_empty() && options.iter().all(|text| text.contains("max_log_file_size=16777216")));
}

/// Rewrites IDENT with another format.
fn set_format(cluster: &Cluster, format: u32) {
    let path = cluster.folder(1).join("IDENT");
    let mut ident = Ident::decode(&fs::read(&path).unwrap()[4..]).unwrap();
    ident.format = format;
    let body = ident.encode_to_vec();
    fs::write(&path, [&crc32fast::hash(&body).to_le_bytes()[..], &body].concat()).unwrap();
}

#[test]
fn a_folder_of_another_format_is_refused() {
    let mut cluster = stopped();
    for older in [0, 1, FORMAT - 1] {
        set_format(&cluster, older);
        let text = refusal(&cluster, cluster.config(1));
        assert!(text.contains(&format!("by an older version (format {older}, this program needs {FORMAT})")), "{text}");
        assert!(text.ends_with("start that version, or start this one with an empty data directory"), "{text}");
    }
    set_format(&cluster, FORMAT + 1);
    let text = refusal(&cluster, cluster.config(1));
    assert!(
        text.contains(&format!("by a newer version (format {}, this program supports {FORMAT})", FORMAT + 1)),
        "{text}"
    );
    // Nothing was changed by any of this.
    set_format(&cluster, FORMAT);
    cluster.start(1);
    assert_eq!(cluster.get(1, "k49").as_deref(), Some("value"));
}

#[test]
fn a_lost_half_is_refused() {
    let cluster = stopped();
    let kept = cluster.folder(1).join("kept");
    fs::rename(cluster.folder(1).join("kv"), &kept).unwrap();
    let text = refusal(&cluster, cluster.config(1));
    assert!(text.contains("kv is missing") && text.contains("r1 cannot be rebuilt from other replicas"), "{text}");
    fs::rename(&kept, cluster.folder(1).join("kv")).unwrap();
    fs::remove_dir_all(cluster.folder(1).join("log")).unwrap();
    let text = refusal(&cluster, cluster.config(1));
    assert!(text.contains("r1: applied up to") && text.contains("its log is gone"), "{text}");
}

fn last_log_file(directory: &Path) -> PathBuf {
    let files = fs::read_dir(directory.join("log")).unwrap().map(|file| file.unwrap().path());
    let mut logs: Vec<PathBuf> = files.filter(|path| path.extension().is_some_and(|e| e == "raftlog")).collect();
    logs.sort();
    logs.pop().unwrap()
}

#[test]
fn a_log_that_lost_applied_entries_is_refused_and_a_torn_end_is_not() {
    let mut cluster = stopped();
    let path = last_log_file(&cluster.folder(1));
    let whole = fs::read(&path).unwrap();
    // Half a record after the acknowledged ones, as a crash may leave it.
    OpenOptions::new().append(true).open(&path).unwrap().write_all(&whole[whole.len() / 2..][..37]).unwrap();
    cluster.start(1);
    assert_eq!(cluster.get(1, "k49").as_deref(), Some("value"));
    cluster.stop(1);
    let path = last_log_file(&cluster.folder(1));
    fs::write(&path, &whole[..whole.len() / 2]).unwrap();
    let text = refusal(&cluster, cluster.config(1));
    assert!(text.contains("is damaged") && text.contains("was synced"), "{text}");
    // Without the record of how far the log was synced, the applied index still shows that the end is missing.
    fs::remove_file(cluster.folder(1).join("log/SYNCED")).unwrap();
    let text = refusal(&cluster, cluster.config(1));
    assert!(text.contains("is damaged") && text.contains("the end of the log is lost"), "{text}");
}
