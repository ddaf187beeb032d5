//! Logins: over TLS with a client certificate, with JWT, and what stays on the screen when one ends.

use std::path::Path;
use std::process::Command;

use super::browser::Browser;
use crate::harness::certificates::CertificateDir;
use crate::harness::clients::output;
use crate::harness::{TestCluster, cases, free_url, must_run, texts, wait_for};

const SECRET: &str = "the secret value";

/// A server that demands a client certificate, and issues JWTs.
struct Site {
    cluster: TestCluster,
    certificates: CertificateDir,
    url: String,
}

impl Site {
    fn start() -> Self {
        let (mut cluster, certificates) = (TestCluster::empty(), CertificateDir::new());
        for name in ["server", "root", "ann"] {
            certificates.sign(name, 30);
        }
        let (url, key) = (free_url().replace("http:", "https:"), cluster.path("jwt-secret"));
        std::fs::write(&key, "0123456789abcdef0123456789abcdef").expect("a temporary directory can be written");
        let mut args = texts(&["server", "--name", "n1", "--data-dir", &cluster.path("n1"), "--client-cert-auth"]);
        let peer = free_url();
        args.extend(texts(&["--listen-peer-urls", &peer, "--initial-cluster", &format!("n1={peer}")]));
        args.extend(texts(&["--listen-client-urls", &url, "--quota-backend-bytes", "1GiB"]));
        args.push(format!("--auth-token=jwt,sign-method=HS256,priv-key={key},ttl=10m"));
        cluster.spawn("n1", [args, certificates.flags("", "server")].concat());
        let mut site = Self { cluster, certificates, url };
        wait_for("the server", || {
            must_run(site.cluster.process("n1"));
            site.try_etcdctl(&["put", "/app/password", SECRET], b"").ok()
        });
        for args in [
            &["user", "add", "root:r"][..],
            &["user", "grant-role", "root", "root"],
            &["user", "add", "ann:a"],
            &["role", "add", "app"],
            &["role", "grant-permission", "--prefix", "app", "readwrite", "/app/"],
            &["user", "grant-role", "ann", "app"],
            &["auth", "enable"],
        ] {
            site.etcdctl(args, b"");
        }
        site
    }

    /// Runs etcdctl with root's certificate.
    fn try_etcdctl(&self, args: &[&str], input: &[u8]) -> Result<String, String> {
        let mut etcdctl = Command::new("etcdctl");
        let done =
            output(etcdctl.args(["--endpoints", &self.url]).args(self.certificates.client("root")).args(args), input);
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        if done.status.success() { Ok(text(&done.stdout)) } else { Err(text(&done.stderr)) }
    }

    fn etcdctl(&self, args: &[&str], input: &[u8]) -> String {
        self.try_etcdctl(args, input).unwrap_or_else(|error| panic!("etcdctl {args:?}: {error}"))
    }

    /// Makes ann's token invalid.
    fn change_password(&self, password: &str) {
        self.etcdctl(&["user", "passwd", "ann", "--interactive=false"], password.as_bytes());
    }

    /// A browser that trusts the CA and has ann's certificate, imported as the manual says.
    fn browser(&self) -> Browser {
        let home = self.cluster.path("home");
        std::fs::create_dir_all(format!("{home}/.pki/nssdb")).expect("a temporary directory can be written");
        let (database, bundle) = (format!("sql:{home}/.pki/nssdb"), format!("{home}/ann.p12"));
        let [ca, certificate, key] = ["ca", "ann", "ann-key"].map(|name| self.certificates.path(name));
        for line in [
            &[
                "openssl",
                "pkcs12",
                "-export",
                "-in",
                &certificate,
                "-inkey",
                &key,
                "-out",
                &bundle,
                "-passout",
                "pass:",
            ][..],
            &["certutil", "-d", &database, "-N", "--empty-password"],
            &["certutil", "-d", &database, "-A", "-n", "ca", "-t", "C,,", "-i", &ca],
            &["pk12util", "-d", &database, "-i", &bundle, "-W", ""],
        ] {
            let done = output(Command::new(line[0]).args(&line[1..]), b"");
            assert!(done.status.success(), "{line:?}: {}", String::from_utf8_lossy(&done.stderr));
        }
        Browser::start(Path::new(&home))
    }
}

#[test]
fn logins_work_over_tls_with_a_client_certificate_and_jwt() {
    let site = Site::start();
    let browser = site.browser();
    browser.open(&format!("{}/console/#/keys/=%2Fapp%2Fpassword", site.url));
    cases!(
        logging_out_clears_the_screen(&browser),
        a_user_with_one_prefix_is_led_to_it(&browser),
        an_ended_login_hides_the_draft_until_its_user_is_back(&browser, &site),
        root_sees_the_cluster(&browser),
    );
}

fn logging_out_clears_the_screen(browser: &Browser) {
    browser.shows("//form[@class='login']");
    browser.check_layout("login");
    browser.log_in("ann", "a");
    browser.reads(SECRET);
    let token = browser.run("return sessionStorage.getItem('token')");
    assert!(token.as_str().is_some_and(|token| token.starts_with("eyJ")), "{token} is no JWT");
    browser.button("Log out");
    browser.shows("//form[@class='login']");
    browser.must_lack(SECRET);
    assert_eq!(browser.run("return sessionStorage.length"), 0);
    browser.log_in("ann", "a");
    browser.reads(SECRET);
}

fn a_user_with_one_prefix_is_led_to_it(browser: &Browser) {
    browser.tab("Prefixes");
    browser.click("//td/a[.='/app/*']");
    browser.shows("//tr[td='Keys directly here'][td='29 B']");
    browser.tab("Keys");
    browser.types("//input[@name='prefix']", "/app");
    browser.button("Show");
    browser.shows("//main[.//input[@value='/app']][contains(., 'You may not read all of these keys')]");
    browser.must_lack("administrators");
    browser.click("//td/a[.='/app/*']");
    browser.click("//td/a[.='password']");
}

fn an_ended_login_hides_the_draft_until_its_user_is_back(browser: &Browser, site: &Site) {
    let edit_until_the_login_ends = |draft: &str, password: &str| {
        browser.button("Edit");
        browser.types("//dialog//textarea", draft);
        site.change_password(password);
        browser.shows("//body[not(dialog)]//form[@class='login']");
        browser.reads("Your draft returns if you log in as ann again");
        browser.must_lack(SECRET);
    };
    edit_until_the_login_ends("typed for long", "b");
    browser.log_in("ann", "b");
    browser.button("Write");
    browser.shows("//main//pre[.='typed for long']");

    // The write is the first request to meet the ended login, and is repeated after the next one.
    browser.button("Edit");
    browser.types("//dialog//textarea", "repeated");
    browser.run("sessionStorage.setItem('token', 'ended'); document.querySelector('dialog form').requestSubmit();");
    browser.log_in("ann", "b");
    browser.shows("//main//pre[.='repeated']");

    edit_until_the_login_ends("not for root", "c");
    browser.log_in("root", "r");
    browser.shows("//body[not(dialog)]//main//pre[.='repeated']");
}

fn root_sees_the_cluster(browser: &Browser) {
    browser.tab("Stores");
    browser.shows("//tr[starts-with(td, 'n1')]//span[.='up']");
}
