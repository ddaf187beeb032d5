//! What a process knows of the credential that peer ports require while authentication is enabled (docs/decisions/tls-and-credential.md).
//!
//! The process presents the credential in a header of every call to another one. It learns what is required from its own copy of
//! placement's state, from responses to heartbeats, from its data directory, and by asking members after a refusal. All of these sources may
//! be late, so the newest [`PeerAccess`] wins.
//!
//! Every connection needs the credential, so the program installs one [`CredentialTracker`] for the whole process. Simulated processes have
//! none, and present nothing.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;
use std::sync::OnceLock;

use braid_proto::pb::PeerAccess;
use tokio::sync::{Notify, watch};
use tonic::codegen::http::{HeaderMap, HeaderValue};

/// The header in which a call presents the credential.
pub const CREDENTIAL_HEADER: &str = "braid-credential";
/// The header of a response that refuses a call for its credential.
pub const REFUSED_HEADER: &str = "braid-credential-refused";
/// A credential has this many hexadecimal digits.
pub const CREDENTIAL_DIGITS: usize = 64;
/// What to do without the credential.
pub const ADVICE: &str =
    "save the output of `braid admin --user root credential` in a file, and pass that as --peer-credential-file";

static OF_PROCESS: OnceLock<CredentialTracker> = OnceLock::new();

/// How a caller at a peer port has shown that it belongs to the cluster. An extension of its requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallerProof {
    Certificate,
    Credential,
    /// The port requires nothing.
    NotRequired,
    Missing,
}

pub struct CredentialTracker {
    /// From `--peer-credential-file`; empty: there is none.
    configured: String,
    known: watch::Sender<PeerAccess>,
    doubted: Notify,
}

impl CredentialTracker {
    pub fn new(configured: Option<String>) -> Self {
        Self { configured: configured.unwrap_or_default(), known: watch::Sender::default(), doubted: Notify::new() }
    }

    /// Makes this the tracker of the process.
    ///
    /// # Panics
    /// The process has one already.
    pub fn install(self) -> &'static Self {
        assert!(OF_PROCESS.set(self).is_ok(), "a process has one credential tracker");
        OF_PROCESS.get().expect("it was just set")
    }

    pub fn of_process() -> Option<&'static Self> {
        OF_PROCESS.get()
    }

    pub fn configured(&self) -> &str {
        &self.configured
    }

    /// Whether the process would present the same credential after a restart without a data directory.
    pub fn presents_configured(&self) -> bool {
        let known = self.known.borrow();
        !self.configured.is_empty() && (known.credential.is_empty() || known.credential == self.configured)
    }

    /// Whether the process knows that a credential is required.
    pub fn is_required(&self) -> bool {
        self.known.borrow().is_required
    }

    /// Whether it also has that credential.
    pub fn has_required(&self) -> bool {
        let known = self.known.borrow();
        known.is_required && !known.credential.is_empty()
    }

    pub fn subscribe(&self) -> watch::Receiver<PeerAccess> {
        self.known.subscribe()
    }

    /// Notes what a copy of the state of this process's cluster requires, unless a newer copy is known.
    pub fn observe(&self, mut access: PeerAccess) {
        let order = |access: &PeerAccess| (access.generation, access.users_version, access.is_required);
        self.known.send_if_modified(|known| {
            // An answer without the credential does not take away one that is still valid, or is about to be required.
            if access.credential.is_empty() && (!access.is_required || order(&access) == order(known)) {
                access.credential.clone_from(&known.credential);
            }
            let is_news = order(&access) >= order(known) && access != *known;
            if is_news {
                *known = access;
            }
            is_news
        });
    }

    /// The value of [`CREDENTIAL_HEADER`] in this process's calls.
    pub fn header(&self) -> Option<HeaderValue> {
        let known = self.known.borrow();
        let presented = [&known.credential, &self.configured].into_iter().find(|text| !text.is_empty())?;
        header_value(presented)
    }

    /// Judges a call without a verified certificate.
    pub fn judge(&self, headers: &HeaderMap) -> CallerProof {
        let known = self.known.borrow();
        if !known.is_required {
            return CallerProof::NotRequired;
        }
        let presented = headers.get(CREDENTIAL_HEADER).map_or(&[][..], HeaderValue::as_bytes);
        if is_same_secret(presented, known.credential.as_bytes()) {
            CallerProof::Credential
        } else {
            CallerProof::Missing
        }
    }

    /// Notes that a call between this process and another one was refused. One of the two is out of date.
    pub fn doubt(&self) {
        self.doubted.notify_one();
    }

    /// Resolves after [`Self::doubt`].
    pub async fn doubted(&self) {
        self.doubted.notified().await;
    }
}

/// Adds this process's credential to a call. A relayed call keeps the header of its first sender.
pub fn present(headers: &mut HeaderMap) {
    if let Some(value) = CredentialTracker::of_process().and_then(CredentialTracker::header) {
        headers.entry(CREDENTIAL_HEADER).or_insert(value);
    }
}

/// A header that debug output does not show.
pub fn header_value(credential: &str) -> Option<HeaderValue> {
    let mut value = HeaderValue::from_str(credential).ok()?;
    value.set_sensitive(true);
    Some(value)
}

/// Compares without stopping at the first difference, so that the time reveals nothing. An empty secret matches nothing.
pub fn is_same_secret(presented: &[u8], secret: &[u8]) -> bool {
    let difference = presented.iter().zip(secret).fold(0, |sum, (a, b)| std::hint::black_box(sum | (a ^ b)));
    !secret.is_empty() && presented.len() == secret.len() && difference == 0
}

/// The credential in the first word of `text`.
pub fn parse(text: &str) -> Option<&str> {
    let is_credential = |word: &&str| word.len() == CREDENTIAL_DIGITS && word.bytes().all(|it| it.is_ascii_hexdigit());
    text.trim_start_matches('\u{feff}').split_whitespace().next().filter(is_credential)
}

/// Reads the file of `--peer-credential-file`.
///
/// # Errors
/// What is wrong with the file, without its contents.
pub fn read(path: &Path) -> Result<String, String> {
    /// Far more than a credential. The file may be a device without an end.
    const BYTES_MAX: u64 = 1 << 10;
    let (file, mut text) = (path.display(), Vec::new());
    File::open(path)
        .and_then(|opened| opened.take(BYTES_MAX).read_to_end(&mut text))
        .map_err(|error| format!("--peer-credential-file: cannot read {file}: {error}"))?;
    parse(&String::from_utf8_lossy(&text)).map(str::to_owned).ok_or_else(|| {
        format!(
            "--peer-credential-file: {file} does not begin with a credential of {CREDENTIAL_DIGITS} hexadecimal digits; write the output \
             of `braid admin --user root credential` to it"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn access(generation: u64, users_version: u64, is_required: bool, credential: &str) -> PeerAccess {
        PeerAccess { generation, users_version, is_required, credential: credential.to_owned() }
    }

    fn judge(tracker: &CredentialTracker, presented: &str) -> CallerProof {
        let mut headers = HeaderMap::new();
        headers.insert(CREDENTIAL_HEADER, presented.parse().unwrap());
        tracker.judge(&headers)
    }

    #[test]
    fn a_late_copy_of_the_state_does_not_open_a_port() {
        let tracker = CredentialTracker::new(None);
        assert_eq!(judge(&tracker, ""), CallerProof::NotRequired);
        tracker.observe(access(1, 5, true, "new"));
        for late in
            [access(1, 4, false, ""), access(1, 5, false, "new"), access(1, 2, true, "old"), access(1, 5, true, "")]
        {
            tracker.observe(late);
            assert_eq!(judge(&tracker, "new"), CallerProof::Credential);
            assert_eq!(["", "ne", "old", "newer"].map(|wrong| judge(&tracker, wrong)), [CallerProof::Missing; 4]);
        }
        tracker.observe(access(2, 1, true, "old"));
        assert_eq!(judge(&tracker, "old"), CallerProof::Credential, "a recovery has continued from an older copy");
        tracker.observe(access(2, 2, false, ""));
        assert_eq!(judge(&tracker, ""), CallerProof::NotRequired);
    }

    #[test]
    fn a_process_that_lacks_the_required_credential_accepts_nobody() {
        let tracker = CredentialTracker::new(None);
        tracker.observe(access(1, 1, true, "old"));
        tracker.observe(access(1, 5, true, ""));
        assert_eq!(["", "old"].map(|wrong| judge(&tracker, wrong)), [CallerProof::Missing; 2]);
        assert!(!tracker.has_required());
        tracker.observe(access(1, 5, true, "new"));
        assert!(tracker.has_required());
    }

    #[test]
    fn a_credential_from_the_cluster_replaces_the_configured_one_and_is_kept_until_it_is_required() {
        let tracker = CredentialTracker::new(Some("flag".to_owned()));
        assert!(tracker.presents_configured() && tracker.header().unwrap() == "flag");
        tracker.observe(access(1, 1, false, "next"));
        tracker.observe(access(1, 2, false, ""));
        assert!(!tracker.presents_configured() && tracker.header().unwrap() == "next");
    }

    #[test]
    fn a_file_begins_with_the_credential() {
        let credential = "0f".repeat(CREDENTIAL_DIGITS / 2);
        for text in [format!("{credential}\r\n"), format!("\u{feff} {credential}\n1 7\n")] {
            assert_eq!(parse(&text), Some(credential.as_str()));
        }
        assert_eq!(["", "secret", &credential[1..], &credential.replace('f', "g")].map(parse), [None; 4]);
        assert!(read(Path::new("/dev/zero")).is_err_and(|why| why.contains("does not begin with a credential")));
    }
}
