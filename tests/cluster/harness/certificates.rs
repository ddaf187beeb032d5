//! A CA in a temporary directory, and the flags that name its certificates.

use std::fs;
use std::sync::Arc;

use braid_tls::{CertAndKey, CertificateAuthority, Dialler, TlsCredentials, TlsFile, TlsSettings};
use tempfile::TempDir;

use super::run;

/// Where every certificate of a server leads.
pub const HOST: &str = "127.0.0.1";

/// Certificates in a directory.
pub struct CertificateDir {
    pub dir: TempDir,
    pub authority: CertificateAuthority,
}

impl CertificateDir {
    pub fn new() -> Self {
        let dir = tempfile::Builder::new().prefix("braid-tls-").tempdir().expect("a temporary folder");
        let files = Self { dir, authority: CertificateAuthority::new("the cluster's").expect("an authority") };
        fs::write(files.path("ca"), &files.authority.pair().certificate).expect("written");
        files
    }

    /// Where the certificate, key or list `name` is.
    pub fn path(&self, name: &str) -> String {
        self.dir.path().join(format!("{name}.pem")).display().to_string()
    }

    pub fn write(&self, name: &str, pair: &CertAndKey) {
        fs::write(self.path(&format!("{name}-key")), &pair.key).expect("written");
        fs::write(self.path(name), &pair.certificate).expect("written");
    }

    /// Signs a certificate, for this machine, that counts for so many days.
    pub fn sign(&self, name: &str, days: i64) -> CertAndKey {
        let pair = self.authority.certificate(name, &[HOST.to_owned()], days).expect("a certificate");
        self.write(name, &pair);
        pair
    }

    /// Replaces the list `revoked` by one with these certificates.
    pub fn revoke(&self, names: &[&str]) {
        let read = |name: &&str| fs::read_to_string(self.path(name)).expect("it was signed");
        let certificates: Vec<String> = names.iter().map(read).collect();
        let list = self.authority.revoke(&certificates.iter().map(String::as_str).collect::<Vec<_>>());
        fs::write(self.path("revoked"), list.expect("a list")).expect("written");
    }

    /// Presents certificate `name`, and trusts this directory's CA.
    pub fn tls(&self, name: &str) -> Arc<TlsCredentials> {
        let file = |flag, name: &str| TlsFile { flag, path: self.path(name).into() };
        let dials_as = Some((file("--cert", name), file("--key", &format!("{name}-key"))));
        let settings = TlsSettings { dials_as, authorities: Some(file("--cacert", "ca")), ..TlsSettings::default() };
        TlsCredentials::load(settings).expect("they go together").into()
    }

    /// Makes connections with certificate `name`.
    pub fn dialler(&self, name: &str) -> Dialler {
        Dialler::new(Some(self.tls(name)))
    }

    /// Flags `--PREFIX-cert-file` and so on for certificate `name`.
    pub fn flags(&self, prefix: &str, name: &str) -> Vec<String> {
        let flags =
            [("cert-file", name.to_owned()), ("key-file", format!("{name}-key")), ("trusted-ca-file", "ca".to_owned())];
        flags.into_iter().map(|(flag, file)| format!("--{prefix}{flag}={}", self.path(&file))).collect()
    }

    /// etcdctl's and admin's flags for certificate `name`.
    pub fn client(&self, name: &str) -> [String; 3] {
        let key = self.path(&format!("{name}-key"));
        [format!("--cacert={}", self.path("ca")), format!("--cert={}", self.path(name)), format!("--key={key}")]
    }

    /// What `braid admin status` of `url` complains about with these flags.
    pub fn rejection(&self, url: &str, flags: &[String]) -> String {
        let flags = flags.iter().map(String::as_str).collect::<Vec<_>>();
        let output = run(&[&["admin", "--endpoints", url], &flags[..], &["status"]].concat());
        assert!(!output.status.success(), "{flags:?} is served");
        String::from_utf8_lossy(&output.stderr).into_owned()
    }
}
