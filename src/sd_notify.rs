//! Tells systemd, or another service manager, when the process is ready (for units with `Type=notify`).
//!
//! The variable `NOTIFY_SOCKET` has the name of the socket. If it is not set, no notification is needed.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use tracing::warn;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotifyState {
    /// The process is waiting for its data, and its start must not time out within the next minute.
    CatchingUp,
    /// The process is serving, and has its data.
    Ready,
    Stopping,
}

fn socket() -> Option<OsString> {
    std::env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty())
}

pub fn is_wanted() -> bool {
    socket().is_some()
}

pub fn report_state(state: NotifyState) {
    let Some(name) = socket() else { return };
    if let Err(error) = send(&name, state) {
        warn!(%error, socket = %name.display(), "cannot notify the service manager");
    }
}

fn send(name: &OsStr, state: NotifyState) -> io::Result<()> {
    let address = match name.as_bytes() {
        // An abstract socket, which has no file.
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(name)?,
    };
    let message: &[u8] = match state {
        NotifyState::CatchingUp => b"EXTEND_TIMEOUT_USEC=60000000",
        NotifyState::Ready => b"READY=1",
        NotifyState::Stopping => b"STOPPING=1",
    };
    UnixDatagram::unbound()?.send_to_addr(message, &address).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn received(socket: &UnixDatagram) -> String {
        let mut heard = [0; 64];
        let length = socket.recv(&mut heard).expect("a message");
        String::from_utf8_lossy(&heard[..length]).into_owned()
    }

    #[test]
    fn names_are_files_or_none() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let file = UnixDatagram::bind(&path).unwrap();
        send(path.as_os_str(), NotifyState::Ready).unwrap();
        assert_eq!(received(&file), "READY=1");

        let name = format!("braid-test-{}", std::process::id());
        let other = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
        send(OsStr::new(&format!("@{name}")), NotifyState::Stopping).unwrap();
        assert_eq!(received(&other), "STOPPING=1");
        assert!(send(OsStr::new("/nonexistent/notify"), NotifyState::Ready).is_err());
    }
}
