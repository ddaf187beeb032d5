//! `braid certificates`: creates a certificate authority and signs certificates with it, for clusters without an authority of their own.
//!
//! The authority is kept in the folder and reused by later calls. A certificate with an existing name is replaced, one file after the
//! other, and running processes notice it by themselves. It keeps the hosts of the old one, unless others are given.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use anyhow::{Context as _, Result, bail};
use braid_tls::{Authority, Certificate, Pair, pem};
use braid_world::durable;
use braid_world::world;

use crate::args::roles::CertificatesArgs;

/// Common name and file name of the authority.
const AUTHORITY: &str = "ca";

/// Signs one certificate.
pub fn run(args: &CertificatesArgs) -> Result<()> {
    let name = &args.name;
    if name == AUTHORITY || name.is_empty() || name.contains(['/', '\0']) || name.starts_with('.') {
        bail!("--name {name:?} cannot be used as the name of a certificate file; give another one, such as n1");
    }
    durable::create_dir(&args.dir).with_context(|| format!("cannot create the folder {}", args.dir.display()))?;
    let authority = authority(&args.dir)?;
    let hosts = match &args.hosts[..] {
        [] => read_certificate(&args.dir.join(format!("{name}.pem"))).map_or_else(Vec::new, |before| before.hosts),
        named => named.to_vec(),
    };
    let pair = authority.certificate(name, &hosts, i64::from(args.days))?;
    write(&args.dir, name, &pair)?;
    let path = |file: String| args.dir.join(file).display().to_string();
    // The files exist even if this line cannot be printed.
    _ = writeln!(
        io::stdout(),
        "{} and {}, signed by {}",
        path(format!("{name}.pem")),
        path(format!("{name}-key.pem")),
        path(format!("{AUTHORITY}.pem"))
    );
    Ok(())
}

/// The certificate in a file, if there is one.
fn read_certificate(path: &Path) -> Option<Certificate> {
    Certificate::read(pem::certificates(&fs::read(path).ok()?).ok()?.first()?)
}

/// The authority in the folder, or a new one.
fn authority(dir: &Path) -> Result<Authority> {
    let read = |file: String| match fs::read_to_string(dir.join(&file)) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| format!("cannot read {}", dir.join(&file).display())),
    };
    match (read(format!("{AUTHORITY}.pem"))?, read(format!("{AUTHORITY}-key.pem"))?) {
        (Some(certificate), Some(key)) => Authority::of(Pair { certificate, key })
            .with_context(|| format!("{} does not contain an authority made by braid", dir.display())),
        (None, None) => {
            // Revocation lists are found by the name of their authority, so a new authority needs a new name.
            let authority = Authority::new(&format!("braid test authority {:016x}", world::draw()))?;
            write(dir, AUTHORITY, authority.pair())?;
            Ok(authority)
        }
        _ => bail!(
            "{} has only one of {AUTHORITY}.pem and {AUTHORITY}-key.pem, and both are needed to sign; name another folder",
            dir.display()
        ),
    }
}

/// Writes certificate and key, each atomically. Only the owner can read the key.
fn write(dir: &Path, name: &str, pair: &Pair) -> Result<()> {
    for (file, text, mode) in
        [(format!("{name}-key.pem"), &pair.key, 0o600), (format!("{name}.pem"), &pair.certificate, 0o644)]
    {
        let (path, temporary) = (dir.join(&file), dir.join(format!(".{file}.new")));
        let written = (|| {
            _ = fs::remove_file(&temporary);
            let mut new = OpenOptions::new().write(true).create_new(true).mode(mode).open(&temporary)?;
            new.write_all(text.as_bytes())?;
            new.sync_all()?;
            fs::rename(&temporary, &path)?;
            durable::sync_dir_if_readable(dir)
        })();
        written.with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_certificate_is_for_the_hosts_of_the_one_before() {
        let dir = tempfile::tempdir().unwrap();
        let made = |named: &[&str]| {
            let hosts = named.iter().map(|host| (*host).to_owned()).collect();
            run(&CertificatesArgs { dir: dir.path().to_owned(), name: "n1".to_owned(), hosts, days: 1 }).unwrap();
            read_certificate(&dir.path().join("n1.pem")).unwrap().hosts
        };
        assert_eq!(made(&[]).len(), 0);
        assert_eq!(made(&["localhost", "127.0.0.1"]), ["localhost", "127.0.0.1"]);
        assert_eq!(made(&[]), ["localhost", "127.0.0.1"]);
        assert_eq!(made(&["a.example"]), ["a.example"]);
    }

    #[test]
    fn no_two_authorities_have_the_same_name() {
        let name = || {
            let dir = tempfile::tempdir().unwrap();
            authority(dir.path()).unwrap();
            read_certificate(&dir.path().join("ca.pem")).unwrap().common_name
        };
        assert_ne!(name(), name());
    }
}
