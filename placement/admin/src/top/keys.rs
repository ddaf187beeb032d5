//! Reads key presses from a terminal in raw mode.
//!
//! A separate thread reads them, because async code cannot wait for a terminal that is shared with other processes. It ends with the
//! process.

use std::io::{self, Read as _};
use std::thread;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::timeout;

/// Maximum pause within an escape sequence. The Escape key alone sends only the start of one.
const PAUSE: Duration = Duration::from_millis(50);
/// More bytes than the longest escape sequence of a key.
const SEQUENCE_MAX: usize = 32;
const ESCAPE: u8 = 0x1b;

/// A key that has a function here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Key {
    Letter(char),
    Tab,
    Escape,
    /// Ctrl-C, which does not send a signal in raw mode.
    Interrupt,
    Up,
    Down,
    PageUp,
    PageDown,
    Home,
}

/// Receives key presses.
pub struct Keys {
    sent: mpsc::Receiver<Vec<u8>>,
    /// The start of an incomplete sequence.
    rest: Vec<u8>,
}

impl Keys {
    /// Starts reading.
    pub fn read() -> io::Result<Self> {
        let (sends, sent) = mpsc::channel(1);
        thread::Builder::new().name("keys".to_owned()).spawn(move || {
            let mut bytes = [0; 256];
            loop {
                match io::stdin().read(&mut bytes) {
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                    Ok(count) if count > 0 && sends.blocking_send(bytes[..count].to_vec()).is_ok() => {}
                    // The terminal or the receiver is gone.
                    _ => return,
                }
            }
        })?;
        Ok(Self { sent, rest: Vec::new() })
    }

    /// The next keys; `None` if the terminal is gone. Cancel-safe.
    pub async fn next(&mut self) -> Option<Vec<Key>> {
        loop {
            let keys = take(&mut self.rest);
            if !keys.is_empty() {
                return Some(keys);
            }
            if self.rest.is_empty() {
                self.rest = self.sent.recv().await?;
                continue;
            }
            match timeout(PAUSE, self.sent.recv()).await {
                Ok(more) => self.rest.extend(more?),
                Err(_) if std::mem::take(&mut self.rest) == [ESCAPE] => return Some(vec![Key::Escape]),
                Err(_) => {}
            }
        }
    }
}

/// Removes all complete keys from `bytes`.
fn take(bytes: &mut Vec<u8>) -> Vec<Key> {
    let (mut keys, mut at) = (Vec::new(), 0);
    while let Some((key, length)) = first(&bytes[at..]) {
        keys.extend(key);
        at += length;
    }
    bytes.drain(..at);
    keys
}

/// The first key, if it has a function, and its length in bytes. `None` if more bytes may follow.
fn first(bytes: &[u8]) -> Option<(Option<Key>, usize)> {
    let one = |key| Some((Some(key), 1));
    match *bytes {
        [] | [ESCAPE] => None,
        [ESCAPE, b'[' | b'O', ref sequence @ ..] => match sequence.iter().position(|byte| (b'@'..=b'~').contains(byte))
        {
            Some(end) => Some((named(&sequence[..end], sequence[end]), end + 3)),
            None if sequence.len() < SEQUENCE_MAX => None,
            None => Some((None, bytes.len())),
        },
        [ESCAPE, ESCAPE, ..] => one(Key::Escape),
        // With Alt.
        [ESCAPE, _, ..] => Some((None, 2)),
        [b'\t', ..] => one(Key::Tab),
        [0x03, ..] => one(Key::Interrupt),
        [letter @ b' '..=b'~', ..] => one(Key::Letter(letter.into())),
        _ => Some((None, 1)),
    }
}

fn named(numbers: &[u8], last: u8) -> Option<Key> {
    Some(match (numbers, last) {
        (_, b'A') => Key::Up,
        (_, b'B') => Key::Down,
        (_, b'H') | (b"1" | b"7", b'~') => Key::Home,
        (b"5", b'~') => Key::PageUp,
        (b"6", b'~') => Key::PageDown,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequences_are_keys_and_what_is_not_whole_waits() {
        let read = |text: &str| {
            let mut bytes = text.as_bytes().to_vec();
            let keys = take(&mut bytes);
            (keys, String::from_utf8(bytes).unwrap())
        };
        let whole = |text: &str| {
            let (keys, rest) = read(text);
            assert_eq!(rest, "", "{text:?}");
            keys
        };
        assert_eq!(whole("q\t\x03"), [Key::Letter('q'), Key::Tab, Key::Interrupt]);
        assert_eq!(whole("\x1b[A\x1bOB\x1b[1;5B"), [Key::Up, Key::Down, Key::Down]);
        assert_eq!(whole("\x1b[5~\x1b[6~\x1b[H\x1b[1~"), [Key::PageUp, Key::PageDown, Key::Home, Key::Home]);
        assert_eq!(whole("\x1b[15~\x1bqü\r"), [], "keys that mean nothing here");
        assert_eq!(read("j\x1b"), (vec![Key::Letter('j')], "\x1b".to_owned()));
        assert_eq!(read("\x1b[1;"), (vec![], "\x1b[1;".to_owned()));
        assert_eq!(whole(&format!("\x1b[{}", "1".repeat(99))), [], "no key is so long");
    }

    #[tokio::test]
    async fn escape_alone_is_a_key_once_nothing_follows() {
        let (sends, sent) = mpsc::channel(4);
        let mut keys = Keys { sent, rest: Vec::new() };
        for part in ["\x1b", "[A"] {
            sends.send(part.as_bytes().to_vec()).await.unwrap();
        }
        assert_eq!(keys.next().await, Some(vec![Key::Up]));
        sends.send(b"\x1b".to_vec()).await.unwrap();
        assert_eq!(keys.next().await, Some(vec![Key::Escape]));
        drop(sends);
        assert_eq!(keys.next().await, None);
    }
}
