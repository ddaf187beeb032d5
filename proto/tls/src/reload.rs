//! The certificates of a running process: read at the start, and again whenever their files have changed.
//!
//! 1. [`TlsCredentials::reload_changed`] reads all files, and compares them with what it has read before. It is called periodically,
//!    and before a handshake if the metadata of a file has changed.
//! 2. If they have changed, a trusted authority has expired, or the clock was set back, it builds a new configuration for the next
//!    handshakes. Existing connections keep the old one.
//! 3. A file that cannot be used keeps its previous contents, and does not hold up the others. It may just be being copied, so its error is
//!    reported only if it is still there at the next check.
//!
//! Where the settings have no list of names or of revoked certificates, [`TlsCredentials::inherit`] supplies that of another process.

use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use std::{fs, io};

use arc_swap::ArcSwap;
use braid_world::world;
use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, ServerConfig};
use thiserror::Error;

use crate::certificate::{Certificate, is_overdue, now};
use crate::issue::{IssueError, self_signed};
use crate::pem::{self, PemError};
use crate::rustls_config::{RustlsConfigs, build};
use crate::settings::{CertAccessLists, TlsFile, TlsIdentity, TlsSettings};

/// A certificate that braid has made itself is replaced this long before it expires: a day before `braid admin health` would warn.
const RENEWED_BEFORE_SECONDS: i64 = 31 * 86_400;
/// How long a rejected handshake is reported. gRPC clients wait up to two minutes before they try again.
pub const REFUSAL_REPORTED_FOR: Duration = Duration::from_secs(180);
/// How long a handshake waits for the check of the files. Their disk may hang.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(100);
/// Maximum size of a file. Thousands of certificates fit.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// Why certificates cannot be used. Each text includes its cause, so there is no `source`: a printed chain of errors would repeat it.
#[derive(Debug, Error)]
pub enum LoadError {
    #[error("{file}: cannot read it: {error}")]
    Read { file: TlsFile, error: io::Error },
    /// It is too large.
    #[error("{file}: too large for a certificate file ({bytes} bytes); check the path")]
    Size { file: TlsFile, bytes: u64 },
    /// It does not have the expected contents.
    #[error("{file}: {error}")]
    Content { file: TlsFile, error: PemError },
    /// braid does not support this kind of key, or for RSA its size or exponent.
    #[error("{file}: {}", rsa.as_deref().unwrap_or("unsupported key type; use RSA, ECDSA on P-256, P-384 or P-521, or Ed25519"))]
    Key { file: TlsFile, rsa: Option<String> },
    /// Certificate and key do not belong together.
    #[error("{key}: the key does not match {certificate}, whose first certificate must be the process's own")]
    Apart { certificate: TlsFile, key: TlsFile },
    /// None of the certificates in a file is an authority's.
    #[error("{file}: contains no usable CA certificate")]
    NoAuthority { file: TlsFile },
    /// The machine has no list of authorities.
    #[error("no trusted CA file is set, and no system CAs were found")]
    NoList,
    /// A revocation list cannot be used.
    #[error("{file}: cannot use this revocation list: {why}")]
    List { file: TlsFile, why: &'static str },
    /// The same for one that comes from another process.
    #[error("cannot use the revocation list of the cluster's members: {why}")]
    InheritedList { why: &'static str },
    /// The process's own certificate cannot be made.
    #[error(transparent)]
    Made(#[from] IssueError),
    /// Anything else.
    #[error("TLS: {0}")]
    Tls(rustls::Error),
}

impl From<rustls::Error> for LoadError {
    fn from(error: rustls::Error) -> Self {
        Self::Tls(error)
    }
}

/// A file that was read, and when its certificates are valid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoadedCertFile {
    pub file: TlsFile,
    /// For each certificate that the process depends on, in seconds since 1970.
    pub validities: Vec<Range<i64>>,
}

impl LoadedCertFile {
    /// The validity of the certificate that expires first.
    pub fn first_to_end(&self) -> Range<i64> {
        self.validities.iter().min_by_key(|validity| validity.end).cloned().unwrap_or(0..i64::MAX)
    }

    /// The first expiry among the certificates that have at most a quarter of their lifetime left.
    pub fn overdue_end(&self, now: i64) -> Option<i64> {
        self.validities.iter().filter(|validity| is_overdue(validity, now)).map(|validity| validity.end).min()
    }
}

/// The lists that new connections are checked against.
#[derive(Debug)]
pub struct ActiveAccessLists {
    /// The process's own, or inherited ones.
    pub lists: CertAccessLists,
    /// Changes with the revocation lists. Never 0.
    pub revoked_digest: u64,
}

/// The contents of the files at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsFileContents {
    /// Certificate and key.
    pub identity: Option<[Vec<u8>; 2]>,
    /// The same for outgoing connections.
    pub dials_as: Option<[Vec<u8>; 2]>,
    pub authorities: Option<Vec<u8>>,
    /// The machine's own list of authorities, where no file replaces it.
    pub listed: Vec<CertificateDer<'static>>,
    pub revoked: Option<Vec<u8>>,
    /// From another process.
    pub inherited: CertAccessLists,
}

/// Files that are reloaded together.
#[derive(Clone, Copy)]
enum FileGroup {
    Identity,
    OutgoingIdentity,
    Cas,
    Crls,
}

impl FileGroup {
    const ALL: [Self; 4] = [Self::Identity, Self::OutgoingIdentity, Self::Cas, Self::Crls];
}

impl TlsFileContents {
    /// Reads one group. A certificate that the process has made itself is kept, unless it expires soon.
    fn read(&mut self, settings: &TlsSettings, group: FileGroup) -> Result<(), LoadError> {
        match group {
            FileGroup::Identity => match &settings.identity {
                TlsIdentity::Nobody => {}
                TlsIdentity::Files { certificate, key } => self.identity = Some([read(certificate)?, read(key)?]),
                TlsIdentity::Own { hosts, days } => {
                    if !self.identity.as_ref().is_some_and(|[pem, _]| counts_on(pem)) {
                        let made = self_signed("braid", hosts, *days)?;
                        self.identity = Some([made.certificate.into_bytes(), made.key.into_bytes()]);
                    }
                }
            },
            FileGroup::OutgoingIdentity => {
                if let Some((certificate, key)) = &settings.dials_as {
                    self.dials_as = Some([read(certificate)?, read(key)?]);
                }
            }
            FileGroup::Cas => {
                self.authorities = settings.authorities.as_ref().map(read).transpose()?;
                self.listed = listed(settings, self);
            }
            FileGroup::Crls => self.revoked = settings.revoked.as_ref().map(read).transpose()?,
        }
        Ok(())
    }
}

fn read(file: &TlsFile) -> Result<Vec<u8>, LoadError> {
    let failed = |error| LoadError::Read { file: file.clone(), error };
    let bytes = fs::metadata(&file.path).map_err(failed)?.len();
    if bytes > FILE_BYTES_MAX {
        return Err(LoadError::Size { file: file.clone(), bytes });
    }
    fs::read(&file.path).map_err(failed)
}

/// Inode, size and change time of each file that exists, after following links.
type FileStamps = Vec<(u64, u64, i64, i64)>;

fn stamps(settings: &TlsSettings) -> FileStamps {
    let mut files: Vec<&TlsFile> = settings.authorities.iter().chain(&settings.revoked).collect();
    files.extend(settings.dials_as.iter().flat_map(|(certificate, key)| [certificate, key]));
    if let TlsIdentity::Files { certificate, key } = &settings.identity {
        files.extend([certificate, key]);
    }
    let found = files.into_iter().filter_map(|file| fs::metadata(&file.path).ok());
    found.map(|file| (file.ino(), file.len(), file.ctime(), file.ctime_nsec())).collect()
}

/// The machine's own list of authorities, if the process needs it. While it cannot be read, because it is being replaced, the previous one
/// counts.
fn listed(settings: &TlsSettings, before: &TlsFileContents) -> Vec<CertificateDer<'static>> {
    if settings.authorities.is_some() || settings.trusts_anybody && !settings.require_client_cert {
        return Vec::new();
    }
    let listed = rustls_native_certs::load_native_certs().certs;
    if listed.is_empty() { before.listed.clone() } else { listed }
}

fn counts_on(certificate: &[u8]) -> bool {
    let read = pem::certificates(certificate).ok().and_then(|all| Certificate::read(&all[0]));
    read.is_some_and(|certificate| certificate.ends > now() + RENEWED_BEFORE_SECONDS)
}

/// Certificates that are kept up to date.
pub struct TlsCredentials {
    settings: TlsSettings,
    built: ArcSwap<RustlsConfigs>,
    /// The contents in use, and the errors of the last check. Locked while files are read.
    seen: Mutex<(TlsFileContents, Vec<String>)>,
    reload_errors: ArcSwap<Vec<String>>,
    /// When the last [`Self::refresh`] began, and what it found.
    refreshed: Arc<tokio::sync::Mutex<(Instant, FileStamps)>>,
    /// When the last incoming handshake was rejected, with the caller and the reason.
    rejection: Mutex<Option<(Instant, String)>>,
}

impl TlsCredentials {
    /// Reads all files.
    ///
    /// # Errors
    /// If one of them cannot be used, or they do not belong together.
    pub fn load(settings: TlsSettings) -> Result<Self, LoadError> {
        let refreshed = Arc::new((Instant::now(), stamps(&settings)).into());
        let mut contents = TlsFileContents::default();
        FileGroup::ALL.into_iter().try_for_each(|group| contents.read(&settings, group))?;
        let built = ArcSwap::from_pointee(build(&settings, &contents, now())?);
        Ok(Self {
            settings,
            built,
            seen: Mutex::new((contents, Vec::new())),
            reload_errors: ArcSwap::default(),
            refreshed,
            rejection: Mutex::default(),
        })
    }

    /// Reads the files again. Blocks while it reads from disk.
    pub fn reload_changed(&self) {
        self.check_at(now());
    }

    /// Reloads files that were replaced before this call. One check runs at a time, and serves all handshakes that waited for it.
    pub(crate) async fn refresh(self: &Arc<Self>) {
        let (called, this) = (Instant::now(), Arc::clone(self));
        let refresh = async {
            let mut last = Arc::clone(&self.refreshed).lock_owned().await;
            if last.0 <= called {
                let check = move || {
                    let (_, before) = std::mem::replace(&mut *last, (Instant::now(), stamps(&this.settings)));
                    if before != last.1 {
                        this.reload_changed();
                    }
                };
                _ = world::off_thread(check).await;
            }
        };
        _ = tokio::time::timeout(REFRESH_TIMEOUT, refresh).await;
    }

    /// Applies `lists` to new connections, as far as the settings have none. They replace those of an earlier call.
    ///
    /// # Errors
    /// If a revocation list cannot be used. Then nothing changes.
    pub fn inherit(&self, lists: CertAccessLists) -> Result<(), LoadError> {
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        let contents = TlsFileContents { inherited: lists, ..seen.0.clone() };
        self.built.store(Arc::new(build(&self.settings, &contents, now())?));
        seen.0 = contents;
        Ok(())
    }

    pub fn settings(&self) -> &TlsSettings {
        &self.settings
    }

    /// The lists that it applies now.
    pub fn in_force(&self) -> Arc<ActiveAccessLists> {
        Arc::clone(&self.built.load().in_force)
    }

    /// Why files could not be used at the last two checks.
    pub fn reload_errors(&self) -> Vec<String> {
        self.reload_errors.load().to_vec()
    }

    /// The caller and the reason of the last rejected handshake, if that was recent.
    pub fn recent_rejection(&self) -> Option<String> {
        let (at, refusal) = self.rejection.lock().unwrap_or_else(PoisonError::into_inner).clone()?;
        (at.elapsed() < REFUSAL_REPORTED_FOR).then_some(refusal)
    }

    pub(crate) fn record_rejection(&self, from: &str, why: &str) {
        *self.rejection.lock().unwrap_or_else(PoisonError::into_inner) =
            Some((Instant::now(), format!("{from}: {why}")));
    }

    /// Checks a certificate, and the others that were shown with it, against those lists.
    pub(crate) fn check(&self, own: &CertificateDer<'_>, others: &[CertificateDer<'_>]) -> Result<(), rustls::Error> {
        let built = self.built.load();
        built.revoked.check(own, others)?;
        built.in_force.lists.allowed.check(own)
    }

    fn check_at(&self, now: i64) {
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        let (contents, last_errors) = &mut *seen;
        let (mut next, mut built, mut errors) = (contents.clone(), None, Vec::new());
        for group in FileGroup::ALL {
            let reloaded = next.read(&self.settings, group).and_then(|()| {
                if next != *contents {
                    built = Some(build(&self.settings, &next, now)?);
                    contents.clone_from(&next);
                }
                Ok(())
            });
            if let Err(error) = reloaded {
                errors.push(error.to_string());
                next.clone_from(contents);
            }
        }
        let RustlsConfigs { since, until, .. } = **self.built.load();
        // The machine's own list always has some that expire soon, and its updates replace them.
        if now > until
            && let Some(file) = &self.settings.authorities
        {
            tracing::warn!(%file, "a CA in this file has expired; the certificates that it has issued are rejected");
        }
        if built.is_some() {
            tracing::info!(files = self.names(), "reloaded certificates for new connections");
        } else if !(since..=until).contains(&now) {
            built = build(&self.settings, contents, now).map_err(|error| errors.push(error.to_string())).ok();
        }
        if let Some(built) = built {
            self.built.store(Arc::new(built));
        }
        self.report(errors.iter().filter(|error| last_errors.contains(error)).cloned().collect());
        *last_errors = errors;
    }

    fn report(&self, errors: Vec<String>) {
        for error in errors.iter().filter(|error| !self.reload_errors.load().contains(error)) {
            tracing::error!(%error, "failed to reload certificates; keeping the previous ones");
        }
        self.reload_errors.store(Arc::new(errors));
    }

    fn names(&self) -> String {
        let built = self.built.load();
        let names: Vec<String> = built.loaded.iter().map(|loaded| loaded.file.to_string()).collect();
        names.join(", ")
    }

    /// The configuration for a port's next handshake; `None`: the process has no certificate.
    pub fn server(&self) -> Option<Arc<ServerConfig>> {
        self.built.load().server.clone()
    }

    /// The configuration for the next outgoing connection.
    pub fn client(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.built.load().client)
    }

    /// The file of the process's own certificate, if others cannot use it to connect to `host` because it does not name that.
    pub fn lacks(&self, host: &str) -> Option<TlsFile> {
        let built = self.built.load();
        let (file, certificate) = built.shown.as_ref()?;
        (!certificate.is_for(host)).then(|| file.clone())
    }

    /// The common name in the process's own certificate.
    pub fn own_name(&self) -> Option<String> {
        self.built.load().shown.as_ref()?.1.common_name.clone()
    }

    /// The files in use, and when their certificates expire.
    pub fn loaded(&self) -> Vec<LoadedCertFile> {
        self.built.load().loaded.clone()
    }
}

#[cfg(test)]
mod tests {
    use std::error::Error as _;
    use std::process::Command;

    use tempfile::TempDir;

    use super::*;
    use crate::issue::{CertAndKey, CertificateAuthority};

    /// Variable that is set where a test runs itself again.
    const AGAIN: &str = "BRAID_TEST_AGAIN";

    /// A directory with the authority's certificate, and settings for `me.pem` there.
    fn folder(authority: &CertificateAuthority) -> (TempDir, TlsSettings) {
        let dir = tempfile::tempdir().unwrap();
        let file = |flag, name| TlsFile { flag, path: dir.path().join(name) };
        let settings = TlsSettings {
            identity: TlsIdentity::Files { certificate: file("--cert-file", "me"), key: file("--key-file", "key") },
            authorities: Some(file("--trusted-ca-file", "ca")),
            require_client_cert: true,
            ..TlsSettings::default()
        };
        fs::write(dir.path().join("ca"), &authority.pair().certificate).unwrap();
        (dir, settings)
    }

    fn write(dir: &TempDir, pair: &CertAndKey) {
        fs::write(dir.path().join("me"), &pair.certificate).unwrap();
        fs::write(dir.path().join("key"), &pair.key).unwrap();
    }

    fn days_left(credentials: &TlsCredentials) -> i64 {
        let ends = credentials.loaded().into_iter().map(|loaded| loaded.first_to_end().end).min().unwrap();
        (ends - now() + 60) / 86_400
    }

    #[test]
    fn new_files_are_taken_and_broken_ones_change_nothing() {
        let authority = CertificateAuthority::new("authority").unwrap();
        let certificate = |days| authority.certificate("me", &["localhost".to_owned()], days).unwrap();
        let cert_file = |credentials: &TlsCredentials, host| credentials.lacks(host).map(|file| file.flag);
        let (dir, settings) = folder(&authority);
        write(&dir, &certificate(10));
        let credentials = TlsCredentials::load(settings).unwrap();
        let first = credentials.server().unwrap();
        assert_eq!(["localhost", "n1"].map(|host| cert_file(&credentials, host)), [None, Some("--cert-file")]);
        credentials.reload_changed();
        assert!(Arc::ptr_eq(&first, &credentials.server().unwrap()), "nothing has changed");
        // Half of a new pair.
        let new = certificate(20);
        fs::write(dir.path().join("me"), &new.certificate).unwrap();
        credentials.reload_changed();
        assert_eq!(days_left(&credentials), 10);
        write(&dir, &new);
        credentials.reload_changed();
        assert_eq!(days_left(&credentials), 20);
        fs::remove_file(dir.path().join("ca")).unwrap();
        credentials.reload_changed();
        assert!(credentials.server().is_some());
    }

    #[test]
    fn an_unusable_file_is_reported_and_blocks_no_other_reload() {
        for broken in ["key", "ca", "crl"] {
            let [old, new] = ["old", "new"].map(|name| CertificateAuthority::new(name).unwrap());
            let (dir, settings) = folder(&old);
            let put = |name: &str, text: &str| fs::write(dir.path().join(name), text).unwrap();
            let (client, renewed) = (old.certificate("app", &[], 1).unwrap(), new.certificate("me", &[], 20).unwrap());
            write(&dir, &old.certificate("me", &[], 10).unwrap());
            put("crl", &old.revoke(&[]).unwrap());
            let revoked = Some(TlsFile { flag: "--client-crl-file", path: dir.path().join("crl") });
            let credentials = TlsCredentials::load(TlsSettings { revoked, ..settings }).unwrap();
            let replace_all = || {
                write(&dir, &renewed);
                put("ca", &new.pair().certificate);
                put("crl", &old.revoke(&[&client.certificate]).unwrap());
            };
            replace_all();
            put(broken, "words");
            for errors in [0, 1] {
                credentials.reload_changed();
                assert_eq!(credentials.reload_errors().len(), errors, "{broken}");
            }
            let ca = credentials.seen.lock().unwrap().0.authorities.clone().unwrap();
            let is_revoked =
                credentials.check(&pem::certificates(client.certificate.as_bytes()).unwrap()[0], &[]).is_err();
            let reloaded = [days_left(&credentials) == 20, ca == new.pair().certificate.as_bytes(), is_revoked];
            assert_eq!(reloaded, ["key", "ca", "crl"].map(|name| name != broken));
            credentials.check_at(now() + 4_000 * 86_400);
            assert_eq!(credentials.built.load().until, i64::MAX, "the CA expires all the same");
            replace_all();
            credentials.reload_changed();
            assert!(credentials.reload_errors().is_empty());
        }
    }

    #[test]
    fn files_are_used_anew_when_a_trusted_certificate_expires() {
        let authority = CertificateAuthority::new("authority").unwrap();
        let (dir, settings) = folder(&authority);
        write(&dir, &authority.certificate("me", &[], 10).unwrap());
        let old = authority.certificate("trusted itself", &[], 2).unwrap().certificate;
        fs::write(dir.path().join("ca"), format!("{}{old}", authority.pair().certificate)).unwrap();
        let credentials = TlsCredentials::load(settings).unwrap();
        let changes_after = |days: i64| {
            let before = credentials.server().unwrap();
            credentials.check_at(now() + days * 86_400);
            !Arc::ptr_eq(&before, &credentials.server().unwrap())
        };
        assert_eq!([1, 3, 4].map(changes_after), [false, true, false]);
        assert!(changes_after(1), "the clock was ahead");
    }

    #[test]
    fn what_cannot_be_used_is_named_with_its_flag() {
        let authority = CertificateAuthority::new("authority").unwrap();
        let (dir, settings) = folder(&authority);
        let refusal = || {
            let refused = TlsCredentials::load(settings.clone()).err().expect("refused");
            assert!(refused.source().is_none(), "a printed chain of errors would repeat the cause");
            refused.to_string()
        };
        assert!(refusal().starts_with(&format!("--cert-file {}/me: cannot read it", dir.path().display())));
        let pair = |name| authority.certificate(name, &[], 1).unwrap();
        write(&dir, &CertAndKey { key: pair("other").key, ..pair("me") });
        assert!(refusal().contains("the key does not match --cert-file"), "{}", refusal());
        write(&dir, &pair("me"));
        fs::write(dir.path().join("ca"), "words").unwrap();
        assert!(refusal().contains("ca: it contains no certificate"), "{}", refusal());
    }

    #[test]
    fn a_certificate_is_overdue_in_the_last_quarter_of_its_lifetime() {
        let authority = CertificateAuthority::new("authority").unwrap();
        let (dir, settings) = folder(&authority);
        let own = authority.certificate("me", &[], 8).unwrap();
        write(&dir, &CertAndKey { certificate: format!("{}{}", own.certificate, authority.pair().certificate), ..own });
        let [own, ca] = &TlsCredentials::load(settings).unwrap().loaded()[..] else { panic!("two files") };
        let overdue_after = |file: &LoadedCertFile, days: i64| file.overdue_end(now() + days * 86_400);
        let end = Some(own.first_to_end().end);
        assert_eq!([0, 5, 6, 9].map(|days| overdue_after(own, days)), [None, None, end, end]);
        assert_eq!([2_700, 2_800].map(|days| overdue_after(ca, days)), [None, Some(ca.first_to_end().end)]);
        let chain = LoadedCertFile { validities: vec![90..110, 0..120], ..own.clone() };
        assert_eq!(chain.overdue_end(100), Some(120), "a short-lived certificate does not hide its issuer");
    }

    #[test]
    fn keys_that_etcd_reads_load_or_the_cause_is_named() {
        let refusal = |certificate: &str, key: &str| {
            let path = |name: &str| format!("{}/tests/keys/{name}", env!("CARGO_MANIFEST_DIR")).into();
            let [certificate, key] = [certificate, key].map(|name| TlsFile { flag: "--file", path: path(name) });
            let settings = TlsSettings { identity: TlsIdentity::Files { certificate, key }, ..TlsSettings::default() };
            TlsCredentials::load(settings).err().map(|error| error.to_string()).unwrap_or_default()
        };
        for (certificate, key) in [
            ("p256.pem", "p256-no-public.key"),
            ("p256.pem", "p256-no-public-sec1.key"),
            ("p256.pem", "p256-compressed.key"),
            ("p256.pem", "p256-unpadded.key"),
            ("p384.pem", "p384-no-public.key"),
        ] {
            assert_eq!(refusal(certificate, key), "", "{key}");
        }
        for (certificate, key, cause) in [
            ("p384.pem", "p256-no-public.key", "the key does not match"),
            ("p256.pem", "p384-no-public.key", "the key does not match"),
            ("rsa-1024.pem", "rsa-1024.pem", "with 1024 bits and the exponent 65537, is unsupported"),
            ("rsa-exponent-3.pem", "rsa-exponent-3.pem", "with 2048 bits and the exponent 3, is unsupported"),
        ] {
            assert!(refusal(certificate, key).contains(cause), "{key}: {}", refusal(certificate, key));
        }
    }

    #[test]
    fn a_change_of_the_machines_own_list_is_noticed() {
        // The library takes the list's path from a variable, which must not change in a running process.
        if std::env::var_os(AGAIN).is_none() {
            let dir = tempfile::tempdir().unwrap();
            let mut again = Command::new(std::env::current_exe().unwrap());
            again.args(["--exact", "reload::tests::a_change_of_the_machines_own_list_is_noticed"]);
            again.env(AGAIN, "1").env("SSL_CERT_FILE", dir.path().join("list")).env_remove("SSL_CERT_DIR");
            let output = String::from_utf8(again.output().unwrap().stdout).unwrap();
            assert!(output.contains("1 passed"), "{output}");
            return;
        }
        let list = std::env::var_os("SSL_CERT_FILE").unwrap();
        let put = |name: &str| fs::write(&list, &CertificateAuthority::new(name).unwrap().pair().certificate).unwrap();
        put("old");
        let credentials = TlsCredentials::load(TlsSettings::default()).unwrap();
        let has_changed = || {
            let before = credentials.client();
            credentials.reload_changed();
            !Arc::ptr_eq(&before, &credentials.client())
        };
        assert!(!has_changed());
        put("new");
        assert!(has_changed());
        fs::remove_file(&list).unwrap();
        assert!(!has_changed(), "it may just be being replaced");
    }

    #[test]
    fn generated_certificate_is_renewed_before_health_warns() {
        let own = |days| TlsSettings {
            identity: TlsIdentity::Own { hosts: vec!["127.0.0.1".to_owned()], days },
            trusts_anybody: true,
            ..TlsSettings::default()
        };
        for (days, stays) in [(32, true), (31, false)] {
            let credentials = TlsCredentials::load(own(days)).unwrap();
            let first = credentials.server().unwrap();
            credentials.reload_changed();
            assert_eq!(Arc::ptr_eq(&first, &credentials.server().unwrap()), stays, "{days}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_handshake_uses_replaced_files_unless_their_check_hangs() {
        let authority = CertificateAuthority::new("authority").unwrap();
        let (dir, settings) = folder(&authority);
        write(&dir, &authority.certificate("me", &[], 10).unwrap());
        let credentials = Arc::new(TlsCredentials::load(settings).unwrap());
        write(&dir, &authority.certificate("a much longer name", &[], 20).unwrap());
        let hanging = credentials.refreshed.lock().await;
        credentials.refresh().await;
        assert_eq!(days_left(&credentials), 10);
        drop(hanging);
        credentials.refresh().await;
        assert_eq!(days_left(&credentials), 20);
    }
}
