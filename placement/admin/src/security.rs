//! TLS for `braid admin`, with etcdctl's flags and their meanings.

use std::sync::Arc;

use anyhow::{Result, bail};
use braid_tls::{Credentials, Dialler, File, Settings};

use crate::args::types::{Target, Url};
use crate::args::{CertificateFlags, SecurityArgs};

/// Connects to endpoints with and without TLS.
#[derive(Clone)]
pub struct Dial {
    plain: Dialler,
    /// `None` if no endpoint speaks TLS.
    tls: Option<(Arc<Credentials>, Dialler)>,
}

impl Dial {
    /// Returns the endpoints' URLs, and how to dial them.
    pub fn of(endpoints: &[Target], security: &SecurityArgs) -> Result<(Vec<Url>, Self)> {
        let urls: Vec<Url> = endpoints.iter().map(|target| target.url(security.wants_tls())).collect();
        let tls = match urls.iter().any(Url::has_tls) {
            true => {
                let credentials = Arc::new(Credentials::load(settings(security)?)?);
                Some((Arc::clone(&credentials), Dialler::new(Some(credentials))))
            }
            false => None,
        };
        Ok((urls, Self { plain: Dialler::new(None), tls }))
    }

    /// The dialler for `url`.
    pub fn to(&self, url: &Url) -> Dialler {
        let dialler = self.tls.as_ref().filter(|_| url.has_tls()).map_or(&self.plain, |(_, dialler)| dialler);
        url.socket().map_or_else(|| dialler.clone(), |path| dialler.through(path))
    }

    /// Reads the certificates again, because they may have been renewed. New connections use them.
    pub fn reload_changed(&self) {
        self.tls.iter().for_each(|(credentials, _)| credentials.reload_changed());
    }

    /// When the first certificate expires, in seconds since 1970.
    pub fn ends(&self) -> Option<i64> {
        let (credentials, _) = self.tls.as_ref()?;
        credentials.loaded().into_iter().map(|loaded| loaded.ends).min()
    }

    /// Without TLS.
    pub fn plain() -> Self {
        Self { plain: Dialler::new(None), tls: None }
    }
}

fn settings(args: &SecurityArgs) -> Result<Settings> {
    let file = |flag, path: &Option<_>| path.clone().map(|path| File { flag, path });
    let CertificateFlags { cacert, cert, key } = args.flags;
    let dials_as = match (file(cert, &args.cert), file(key, &args.cert_key)) {
        (Some(certificate), Some(key)) => Some((certificate, key)),
        (None, None) => None,
        (Some(_), None) => bail!("{cert} needs {key}"),
        (None, Some(_)) => bail!("{key} needs {cert}"),
    };
    Ok(Settings {
        dials_as,
        authorities: file(cacert, &args.cacert),
        trusts_anybody: args.insecure_skip_tls_verify,
        ..Settings::default()
    })
}

/// For tests: writes a certificate that is valid for `days` into `folder`, in place of the previous one. Returns the flags for it.
pub fn renewed(folder: &std::path::Path, authority: &braid_tls::Authority, days: i64) -> SecurityArgs {
    let pair = authority.certificate("me", &[], days).expect("a certificate");
    let files = [("ca", &authority.pair().certificate), ("cert", &pair.certificate), ("key", &pair.key)];
    let [cacert, cert, cert_key] = files.map(|(name, text)| {
        let path = folder.join(name);
        std::fs::write(&path, text).expect("room");
        Some(path)
    });
    SecurityArgs { cacert, cert, cert_key, ..SecurityArgs::default() }
}
