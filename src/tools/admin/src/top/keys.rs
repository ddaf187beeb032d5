//! Reads key presses from a terminal in raw mode.
//!
//! A separate thread reads them, because async code cannot wait for a terminal that is shared with other processes. It ends with the
//! process.

use std::io::{self, IsTerminal as _};
use std::thread;
use std::time::Duration;

use crossterm::event::{self, Event, KeyCode, KeyEvent, KeyModifiers};
use tokio::sync::mpsc;

/// How often to check that the terminal still exists. crossterm does not report its end.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A key that has a function here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyPress {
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

/// Starts reading. The channel closes when the terminal is gone.
pub fn read() -> io::Result<mpsc::Receiver<KeyPress>> {
    let (sender, keys) = mpsc::channel(1);
    thread::Builder::new().name("keys".to_owned()).spawn(move || -> io::Result<()> {
        while io::stdin().is_terminal() {
            if event::poll(CHECK_INTERVAL)?
                && let Event::Key(pressed) = event::read()?
                && let Some(key) = key_of(pressed)
                && sender.blocking_send(key).is_err()
            {
                break;
            }
        }
        Ok(())
    })?;
    Ok(keys)
}

fn key_of(pressed: KeyEvent) -> Option<KeyPress> {
    Some(match (pressed.code, pressed.modifiers) {
        (KeyCode::Char('c'), KeyModifiers::CONTROL) => KeyPress::Interrupt,
        (KeyCode::Char(letter), KeyModifiers::NONE | KeyModifiers::SHIFT) => KeyPress::Letter(letter),
        (KeyCode::Tab, KeyModifiers::NONE) => KeyPress::Tab,
        (KeyCode::Esc, _) => KeyPress::Escape,
        (KeyCode::Up, _) => KeyPress::Up,
        (KeyCode::Down, _) => KeyPress::Down,
        (KeyCode::PageUp, _) => KeyPress::PageUp,
        (KeyCode::PageDown, _) => KeyPress::PageDown,
        (KeyCode::Home, _) => KeyPress::Home,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_and_alt_change_what_a_letter_means() {
        let key = |letter, modifiers| key_of(KeyEvent::new(KeyCode::Char(letter), modifiers));
        assert_eq!(key('q', KeyModifiers::NONE), Some(KeyPress::Letter('q')));
        assert_eq!(key('q', KeyModifiers::ALT), None);
        assert_eq!(key('q', KeyModifiers::CONTROL), None);
        assert_eq!(key('c', KeyModifiers::CONTROL), Some(KeyPress::Interrupt));
    }
}
