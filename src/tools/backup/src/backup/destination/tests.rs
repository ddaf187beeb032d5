use std::io::Read as _;

use braid_archive::ArchiveReadError;
use object_store::aws::AmazonS3Builder;

use super::bucket::{connect, with_retries};
use super::*;

#[tokio::test]
async fn bucket_that_keeps_failing_is_given_up_after_the_read_timeout() {
    let destination = scripted(vec![rejection(503, "SlowDown"); 100]).await;
    let destination = destination.with_read_timeout(Duration::from_millis(200));
    let mut file = destination.read(BACKUP, "keys", 1);
    let read = world::off_thread(move || file.read(&mut [0])).await.expect("it does not panic");
    let errors = [
        destination.find().await.err(),
        destination.find_recent(BACKUP).await.err(),
        destination.get_if_exists(BACKUP, MANIFEST).await.err(),
        read.map_err(|error| ArchiveReadError::from(error).into()).err(),
    ];
    assert!(errors.iter().all(|error| error.as_ref().is_some_and(is_timeout)), "{errors:?}");
}

#[tokio::test]
async fn a_refused_certificate_is_an_error_at_the_first_attempt() {
    use braid_tls::{Acceptor, Socket, TlsCredentials, TlsIdentity, TlsSettings};

    let identity = TlsIdentity::Own { hosts: vec!["127.0.0.1".to_owned()], days: 30 };
    let credentials = TlsCredentials::load(TlsSettings { identity, ..TlsSettings::default() }).expect("a certificate");
    let acceptor = Acceptor::new(Arc::new(credentials));
    let port = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let bucket = with_retries(AmazonS3Builder::new())
        .with_endpoint(format!("https://{}", port.local_addr().expect("it is bound")))
        .with_bucket_name("bucket")
        .with_access_key_id("id")
        .with_secret_access_key("secret");
    let destination = Destination::within(Arc::new(connect(bucket).expect("a bucket")));
    let second_attempt = async {
        let _first = acceptor.accept(Socket::Tcp(port.accept().await.expect("a connection").0)).await;
        port.accept().await
    };
    let error = tokio::select! {
        found = destination.find() => format!("{:#}", found.expect_err("nobody has signed the certificate")),
        _ = second_attempt => panic!("the request was repeated"),
    };
    assert!(error.starts_with("cannot list backups: the server's certificate "), "{error}");
}

/// A bucket that answers its requests with these statuses and bodies, and sends only so many bytes of each.
async fn scripted(responses: Vec<(u16, String, usize)>) -> Destination {
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};

    let port = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let bucket = with_retries(AmazonS3Builder::new())
        .with_allow_http(true)
        .with_endpoint(format!("http://{}", port.local_addr().expect("it is bound")))
        .with_bucket_name("bucket")
        .with_access_key_id("id")
        .with_secret_access_key("secret");
    tokio::spawn(async move {
        for (status, body, sent) in responses {
            let mut lines = BufReader::new(port.accept().await.expect("a connection").0).lines();
            while lines.next_line().await.expect("a request").is_some_and(|line| !line.is_empty()) {}
            let head = format!("HTTP/1.1 {status} X\r\netag: 1\r\nconnection: close\r\ncontent-length: {}", body.len());
            let response = format!("{head}\r\n\r\n{}", &body[..sent.min(body.len())]);
            lines.into_inner().into_inner().write_all(response.as_bytes()).await.expect("the client waits");
        }
    });
    let store = connect(bucket).expect("a bucket");
    let bucket = Some(Bucket { store: store.clone(), prefix: String::new() });
    Destination { bucket, ..Destination::within(Arc::new(store)) }
}

fn rejection(status: u16, code: &str) -> (u16, String, usize) {
    (status, format!("<Error><Code>{code}</Code></Error>"), usize::MAX)
}

const BACKUP: BackupName = BackupName { cluster: 7, revision: 5, after: 0, time: 1_700_000_000 };

#[tokio::test]
async fn a_listing_that_breaks_off_is_repeated() {
    let listing = |sent| (200, "<ListBucketResult></ListBucketResult>".to_owned(), sent);
    let destination = scripted(vec![listing(10), listing(usize::MAX)]).await;
    assert!(destination.find().await.expect("the second listing is complete").names().is_empty());
}

#[tokio::test]
async fn a_stalled_upload_is_repeated() {
    let destination = scripted(vec![rejection(400, "RequestTimeout"), (200, String::new(), 0)]).await;
    destination.put(BACKUP, "keys", Vec::new()).await.expect("the second attempt succeeds");
}

#[tokio::test]
async fn a_refused_manifest_is_unreadable_unless_the_credentials_are_at_fault() {
    let files = FileSizes::from([(MANIFEST.to_owned(), 1)]);
    for (status, code) in [(403, "InvalidObjectState"), (400, "KMS.DisabledException")] {
        let state = scripted(vec![rejection(status, code)]).await.state(BACKUP, &files).await;
        assert!(matches!(&state, Ok(BackupCompleteness::Unreadable(why)) if why.contains(code)), "{state:?}");
    }
    for (status, code) in [(400, "ExpiredToken"), (403, "InvalidAccessKeyId")] {
        let destination = scripted(vec![rejection(status, code); 3]).await;
        let errors = [
            destination.state(BACKUP, &files).await.err(),
            destination.put(BACKUP, "keys", Vec::new()).await.err(),
            destination.find().await.err(),
        ];
        assert!(errors.iter().all(|error| error.as_ref().is_some_and(https::are_credentials_invalid)), "{errors:?}");
    }
}

#[tokio::test]
async fn a_rejection_that_is_not_about_the_file_makes_no_backup_unreadable() {
    let files = FileSizes::from([(MANIFEST.to_owned(), 1)]);
    let throttled = scripted(vec![rejection(400, "KMS.ThrottlingException"), rejection(404, "NoSuchKey")]).await;
    assert_eq!(throttled.state(BACKUP, &files).await.expect("it is repeated"), BackupCompleteness::Gone);
    let skewed = scripted(vec![rejection(403, "RequestTimeTooSkewed")]).await;
    skewed.state(BACKUP, &files).await.expect_err("the manifest may be readable");
}

#[tokio::test]
async fn recent_backups_are_listed_without_older_ones() {
    let dir = tempfile::tempdir().expect("a directory");
    let in_dir = Destination::open(&dir.path().display().to_string(), false).expect("a directory");
    let at = |revision, seconds| BackupName { revision, time: BACKUP.time + seconds, ..BACKUP };
    let all = [at(3, -9_000), at(4, -1), BACKUP, at(6, -60), at(10, 5), BackupName { cluster: 8, ..BACKUP }];
    for destination in [in_dir, Destination::within(Arc::new(object_store::memory::InMemory::new()))] {
        assert_eq!(destination.find_recent(BACKUP).await.expect("it is empty").names(), []);
        for name in all {
            destination.put(name, MANIFEST, vec![1]).await.expect("room");
        }
        assert_eq!(destination.find_recent(BACKUP).await.expect("it can be listed").names(), all[2..5]);
    }
}

#[test]
fn a_part_of_a_place_leads_to_all_of_it() {
    let backup = BackupName { cluster: 7, revision: 5, after: 0, time: 1_797_775_200 };
    assert_eq!(dest_around(&format!("s3://bucket/of/{backup}/")), Some("s3://bucket/of"));
    assert_eq!(dest_around(&format!("/backup/{:016x}", backup.cluster)), Some("/backup"));
    assert_eq!(["/backup/braid", "braid", "/"].map(dest_around), [None; 3]);
}

#[tokio::test]
async fn a_backup_whose_letters_have_changed_is_named_and_not_overlooked() {
    let backup = BackupName { cluster: 0xab, revision: 5, after: 0, time: 1_797_775_200 };
    let (cluster, dir) = ("00000000000000ab", backup.dir_name());
    let found = async |path: String| {
        let store = object_store::memory::InMemory::new();
        store.put(&Path::from(path), PutPayload::from_static(b"{}")).await.expect("room");
        Destination::within(Arc::new(store)).find().await.map_err(|error| format!("{error:#}"))
    };
    assert_eq!(found(format!("{backup}/{MANIFEST}")).await.expect("as it was written").names(), [backup]);
    let right = format!("rename it to {backup}");
    let changed = format!("{}/{dir}", cluster.to_uppercase());
    let error = found(format!("{changed}/{MANIFEST}")).await.expect_err(&changed);
    assert!(error.contains(&changed) && error.ends_with(&right), "{error}");
    // Nothing builds on a backup whose own name is unknown, so the next run makes a new one.
    let unknown = format!("{cluster}/{}/{MANIFEST}", dir.to_lowercase());
    assert!(found(unknown).await.expect("other backups can be used").names().is_empty());
    let error = found(format!("{backup}/MANIFEST")).await.expect_err("its files are renamed");
    assert!(error.ends_with("rename all files there to lower case"), "{error}");
}

#[tokio::test]
async fn folders_that_are_no_clusters_are_not_opened() {
    let dest = tempfile::tempdir().expect("a folder");
    let backup = BackupName { cluster: 7, revision: 5, after: 0, time: 1_797_775_200 };
    let destination = Destination::open(&dest.path().display().to_string(), false).expect("a folder");
    destination.put(backup, "keys", vec![1]).await.expect("room");
    // Reading this one fails, even for root.
    std::fs::create_dir(dest.path().join("lost+found")).expect("room");
    std::os::unix::fs::symlink("loop", dest.path().join("lost+found/loop")).expect("room");
    assert_eq!(destination.find().await.expect("it can be listed").names(), [backup]);
}
