//! The security of a site in production: mutual TLS on all ports, with one CA for clients and another for peers, and users of both kinds.
//!
//! | Caller | Certificate | User |
//! |---|---|---|
//! | [`Security::admin`] | `ops` | `root`, with a password |
//! | [`Security::app`] | `app` | `app`, without a password: it may read and write all keys |
//! | [`Security::visitor`] | `ops` | None: no user has that name |
//!
//! A test of a procedure starts with `TestCluster::secure()` or `EtcdProcess::secure()`. Each of them is a site with its own CAs.

use std::io;
use std::process::{Command, Output};
use std::sync::Arc;

use braid_loadtest::client::EndpointAddress;
use braid_loadtest::cluster::ProcessRole;

use super::certificates::{CertificateDir, HOST};
use super::{braid, clients, free_url, http_get, texts};
use crate::api::etcdctl::Etcdctl;

/// The flag with which etcdctl and braid's commands log in as root.
pub const ROOT: &str = "--user=root:secret";
/// How long certificates are valid. `health` warns of those that expire within 30 days.
const DAYS: i64 = 365;

/// The CAs of a site. The default has none, so that its processes and callers use plain HTTP.
#[derive(Default)]
pub struct Security {
    authorities: Option<Authorities>,
}

struct Authorities {
    clients: Arc<CertificateDir>,
    peers: Arc<CertificateDir>,
}

impl Security {
    pub fn mutual_tls() -> Self {
        let [clients, peers] = [(); 2].map(|()| Arc::new(CertificateDir::new()));
        for (dir, name) in [(&clients, "ops"), (&clients, "app"), (&peers, "probe")] {
            dir.sign(name, DAYS);
        }
        Self { authorities: Some(Authorities { clients, peers }) }
    }

    /// The CA of the client ports.
    pub fn clients(&self) -> &CertificateDir {
        &self.authorities.as_ref().expect("a site with TLS").clients
    }

    /// A client with the certificate `name` of that CA.
    pub fn client(&self, name: &'static str) -> Credentials {
        self.caller(|authorities| &authorities.clients, name)
    }

    /// A loopback URL with a free port, and with this site's scheme.
    pub fn free_url(&self) -> String {
        free_url().replace("http", if self.authorities.is_some() { "https" } else { "http" })
    }

    /// Issues the certificates of a new process, and returns its flags. etcd takes those of a server.
    pub fn issue(&self, role: ProcessRole, name: &str) -> Vec<String> {
        let Some(Authorities { clients, peers }) = &self.authorities else { return Vec::new() };
        // A store that chooses its own address advertises localhost.
        let hosts = texts(&[HOST, "localhost"]);
        peers.write(name, &peers.authority.certificate(name, &hosts, DAYS).expect("a certificate"));
        let mut flags = [peers.flags("peer-", name), texts(&["--peer-client-cert-auth"])].concat();
        if role.includes(ProcessRole::Proxy) {
            clients.sign(name, DAYS);
            flags.extend([clients.flags("", name), texts(&["--client-cert-auth", "--bcrypt-cost=4"])].concat());
        }
        flags
    }

    /// Creates the users at the client URL `url`, and enables authentication.
    pub fn enable_users(&self, url: &str) {
        let etcdctl = Etcdctl::with(url, &self.visitor());
        for change in [
            &["user", "add", "root:secret"][..],
            &["user", "grant-role", "root", "root"],
            &["role", "add", "app"],
            &["role", "grant-permission", "app", "readwrite", "", "--prefix"],
            &["user", "add", "app", "--no-password"],
            &["user", "grant-role", "app", "app"],
            &["auth", "enable"],
        ] {
            etcdctl.lines(change);
        }
    }

    /// Fails unless the server at `url` has the users of [`Self::enable_users`], and rejects other callers. It changes nothing.
    #[track_caller]
    pub fn must_enforce_users(&self, url: &str) {
        let (admin, app) = (Etcdctl::with(url, &self.admin()), Etcdctl::with(url, &self.app()));
        assert!(admin.lines(&["user", "list"]).contains(&"app".to_owned()));
        app.get("a");
        for (caller, call) in [(&app, ["user", "list"]), (&Etcdctl::with(url, &self.visitor()), ["get", "a"])] {
            let error = caller.error(&call, b"");
            assert!(error.contains("permission denied"), "{call:?}: {error}");
        }
    }

    /// An administrator. Servers ignore the login until authentication is enabled.
    pub fn admin(&self) -> Credentials {
        Credentials { is_root: self.authorities.is_some(), ..self.visitor() }
    }

    /// An application, which its certificate identifies.
    pub fn app(&self) -> Credentials {
        self.caller(|authorities| &authorities.clients, "app")
    }

    /// An administrator who does not log in.
    pub fn visitor(&self) -> Credentials {
        self.caller(|authorities| &authorities.clients, "ops")
    }

    /// A caller of peer ports.
    pub fn peer(&self) -> Credentials {
        self.caller(|authorities| &authorities.peers, "probe")
    }

    fn caller(&self, issuer: fn(&Authorities) -> &Arc<CertificateDir>, name: &'static str) -> Credentials {
        let certificate = self.authorities.as_ref().map(|authorities| (Arc::clone(issuer(authorities)), name));
        Credentials { certificate, is_root: false }
    }
}

/// What a caller presents. The default is nothing.
#[derive(Clone, Default)]
pub struct Credentials {
    /// The directory of its certificate, and the name there.
    certificate: Option<(Arc<CertificateDir>, &'static str)>,
    /// Whether it logs in as root.
    is_root: bool,
}

impl Credentials {
    /// The flags of its certificate, with `prefix` before their names, as in `--from-cacert`.
    pub fn tls_flags(&self, prefix: &str) -> Vec<String> {
        let flags = self.certificate.iter().flat_map(|(dir, name)| dir.client(name));
        flags.map(|flag| flag.replacen("--", &format!("--{prefix}"), 1)).collect()
    }

    /// The flag of its login, if it has one.
    pub fn login(&self) -> Option<&'static str> {
        self.is_root.then_some(ROOT)
    }

    /// All its flags, for etcdctl.
    pub fn flags(&self) -> Vec<String> {
        self.tls_flags("").into_iter().chain(self.login().map(str::to_owned)).collect()
    }

    /// Its flags as variables, for braid's commands and for the etcdctl of a shell.
    pub fn env(&self) -> Vec<(String, String)> {
        let variables = |flag: &String| {
            let (name, value) = flag.trim_start_matches('-').split_once('=').expect("a flag with a value");
            ["BRAID", "ETCDCTL"].map(|program| (format!("{program}_{}", name.to_uppercase()), value.to_owned()))
        };
        self.flags().iter().flat_map(variables).collect()
    }

    /// The endpoint `url` for gRPC clients, which present only the certificate.
    pub fn address(&self, url: &str) -> EndpointAddress {
        match &self.certificate {
            Some((dir, name)) => EndpointAddress::secure(url.to_owned(), dir.tls(name)),
            None => url.parse().expect("a URL of ours"),
        }
    }

    /// How `braid admin ARGS` at `url` ends for this caller.
    pub fn run_admin(&self, url: &str, args: &[&str]) -> Output {
        clients::output(braid().envs(self.env()).args(["admin", "--endpoints", url]).args(args), b"")
    }

    /// The status and the body of a GET.
    pub fn http_get(&self, url: &str, path: &str) -> io::Result<(u16, String)> {
        let Some((dir, name)) = &self.certificate else { return http_get(url, path) };
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--show-error", "--noproxy", "*", "--max-time", "10", "--write-out", "\n%{http_code}"]);
        curl.args(["--cacert", &dir.path("ca"), "--cert", &dir.path(name), "--key", &dir.path(&format!("{name}-key"))]);
        let output = clients::output(curl.arg(format!("{url}{path}")), b"");
        if !output.status.success() {
            return Err(io::Error::other(String::from_utf8_lossy(&output.stderr).into_owned()));
        }
        let response = String::from_utf8_lossy(&output.stdout);
        let (body, status) = response.rsplit_once('\n').expect("curl adds a line");
        Ok((status.parse().expect("a status"), body.to_owned()))
    }
}
