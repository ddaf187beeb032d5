//! TLS for commands, with etcdctl's flags and their meanings.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use braid_control::command_version::COMMAND_AGENT;
use braid_proto::url::{EndpointArg, Url};
use braid_tls::{Dialler, TlsCredentials, TlsFile, TlsSettings};
use braid_world::world::{self, ByteStream, DialOptions};
use clap::builder::BoolishValueParser;
use clap::{ArgAction, Args};
use hyper_util::rt::TokioIo;
use tonic::transport::{Channel, Endpoint, Uri};

/// Names of the certificate flags, for error messages.
#[derive(Clone, Copy, Debug)]
pub struct CertificateFlags {
    /// Authorities.
    pub cacert: &'static str,
    /// The client's certificate.
    pub cert: &'static str,
    pub key: &'static str,
}

impl Default for CertificateFlags {
    fn default() -> Self {
        Self { cacert: "--cacert", cert: "--cert", key: "--key" }
    }
}

/// Certificates, with etcdctl's flags.
#[derive(Args, Clone, Debug, Default)]
pub struct SecurityArgs {
    /// CA bundle for verifying the endpoints; defaults to the system's CAs
    #[arg(long, value_name = "FILE", global = true)]
    pub cacert: Option<PathBuf>,

    /// Certificate to present to endpoints
    #[arg(long, value_name = "FILE", global = true)]
    pub cert: Option<PathBuf>,

    /// Key for --cert; if the command has subcommands, it must precede them, because some have their own --key
    #[arg(long = "key", value_name = "FILE")]
    pub cert_key: Option<PathBuf>,

    /// Do not verify the endpoints' certificates; for tests only
    #[arg(long, global = true, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub insecure_skip_tls_verify: bool,

    /// If false, use TLS for endpoints without a scheme; specifying a certificate has the same effect
    #[arg(long, global = true, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "true", action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub insecure_transport: bool,

    /// The names of these flags. Some commands have others.
    #[arg(skip)]
    pub flags: CertificateFlags,
}

impl SecurityArgs {
    /// Whether endpoints without a scheme use TLS.
    pub fn wants_tls(&self) -> bool {
        !self.insecure_transport
            || self.insecure_skip_tls_verify
            || [&self.cacert, &self.cert, &self.cert_key].into_iter().any(Option::is_some)
    }
}

/// Connects to endpoints with and without TLS.
#[derive(Clone)]
pub struct EndpointDialler {
    plain: Dialler,
    /// `None` if no endpoint speaks TLS.
    tls: Option<(Arc<TlsCredentials>, Dialler)>,
}

impl EndpointDialler {
    /// Returns the endpoints' URLs, and how to dial them.
    pub fn of(endpoints: &[EndpointArg], security: &SecurityArgs) -> Result<(Vec<Url>, Self)> {
        let urls: Vec<Url> = endpoints.iter().map(|target| target.url(security.wants_tls())).collect();
        let tls = match urls.iter().any(Url::has_tls) {
            true => {
                let credentials = Arc::new(TlsCredentials::load(settings(security)?)?);
                Some((Arc::clone(&credentials), Dialler::new(Some(credentials))))
            }
            false => None,
        };
        Ok((urls, Self { plain: Dialler::new(None), tls }))
    }

    pub fn to(&self, url: &Url) -> Dialler {
        let dialler = self.tls.as_ref().filter(|_| url.has_tls()).map_or(&self.plain, |(_, dialler)| dialler);
        url.socket().map_or_else(|| dialler.clone(), |path| dialler.through(path))
    }

    /// A channel to `url` that connects on first use. Its calls name the version of this command.
    pub fn channel(&self, url: &Url, configure: impl Fn(Endpoint) -> Endpoint) -> Result<Channel> {
        // tonic needs a host name, even for a connection through a Unix socket.
        let address = if url.socket().is_some() { "http://localhost".to_owned() } else { url.to_string() };
        let endpoint = Endpoint::from_shared(address).with_context(|| format!("{url} is not a valid endpoint"))?;
        let endpoint = configure(endpoint.user_agent(COMMAND_AGENT)?);
        Ok(match world::is_simulated() {
            true => endpoint.connect_with_connector_lazy(tower::service_fn(dial_in_simulation)),
            false => self.to(url).connect_lazily(&endpoint),
        })
    }

    /// Reads the certificates again, because they may have been renewed. New connections use them.
    pub(crate) fn reload_changed(&self) {
        self.tls.iter().for_each(|(credentials, _)| credentials.reload_changed());
    }

    /// When the first certificate expires, in seconds since 1970.
    #[cfg(test)]
    pub(crate) fn first_expiry(&self) -> Option<i64> {
        let (credentials, _) = self.tls.as_ref()?;
        credentials.loaded().into_iter().map(|loaded| loaded.first_to_end().end).min()
    }

    pub(crate) fn plain() -> Self {
        Self { plain: Dialler::new(None), tls: None }
    }
}

/// A simulation has no sockets, and no TLS.
async fn dial_in_simulation(uri: Uri) -> io::Result<TokioIo<Box<dyn ByteStream>>> {
    let host = uri.authority().map(ToString::to_string).unwrap_or_default();
    let addresses = world::look_up(&host).await?;
    world::dial(DialOptions { host, addresses, limit: None, undelivered: None }).await.map(TokioIo::new)
}

fn settings(args: &SecurityArgs) -> Result<TlsSettings> {
    let file = |flag, path: &Option<_>| path.clone().map(|path| TlsFile { flag, path });
    let CertificateFlags { cacert, cert, key } = args.flags;
    let dials_as = match (file(cert, &args.cert), file(key, &args.cert_key)) {
        (Some(certificate), Some(key)) => Some((certificate, key)),
        (None, None) => None,
        (Some(_), None) => bail!("{cert} needs {key}"),
        (None, Some(_)) => bail!("{key} needs {cert}"),
    };
    Ok(TlsSettings {
        dials_as,
        authorities: file(cacert, &args.cacert),
        trusts_anybody: args.insecure_skip_tls_verify,
        ..TlsSettings::default()
    })
}
