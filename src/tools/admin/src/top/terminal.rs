//! Takes over the terminal: switches to the alternate screen, without echo, cursor and automatic line breaks. The terminal is restored
//! when the program ends, panics or is suspended. [`super::event_loop`] handles the signals that ask for that.

use std::io::{self, IsTerminal as _, Write as _};
use std::panic;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, Result, ensure};
use crossterm::cursor::{Hide, MoveTo, Show};
use crossterm::style::{Attribute, Color, Print, SetAttribute, SetForegroundColor};
use crossterm::terminal::{
    Clear, ClearType, DisableLineWrap, EnableLineWrap, EnterAlternateScreen, LeaveAlternateScreen, disable_raw_mode,
    enable_raw_mode,
};
use crossterm::{execute, queue};
use rustix::process::{Signal, getpid, kill_process};

use super::layout::{LineStyle, ScreenLine};
use crate::table::size_of;

/// Whether the terminal is taken over.
static OURS: AtomicBool = AtomicBool::new(false);

/// Whether there is an interactive terminal.
pub fn is_interactive() -> bool {
    let is_dumb = std::env::var_os("TERM").is_none_or(|term| term.is_empty() || term == "dumb");
    io::stdin().is_terminal() && io::stdout().is_terminal() && !is_dumb
}

/// The terminal is restored when this is dropped.
pub struct Terminal {
    /// The current content and size.
    shown: Vec<ScreenLine>,
    size: (usize, usize),
    colours: bool,
}

impl Terminal {
    pub fn enter() -> Result<Self> {
        let before = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            // The panic message must appear on the normal screen.
            restore_terminal();
            before(panic);
        }));
        let colours = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
        let mut terminal = Self { shown: Vec::new(), size: (0, 0), colours };
        terminal.reenter()?;
        Ok(terminal)
    }

    /// Sets the terminal up from scratch, and has the next call of [`Self::draw`] send everything. While the process was stopped, a shell
    /// may have changed the terminal's settings and written to it.
    pub fn reenter(&mut self) -> Result<()> {
        restore_terminal();
        self.size = (0, 0);
        let taken = enable_raw_mode().and_then(|()| {
            OURS.store(true, Ordering::SeqCst);
            execute!(io::stdout(), EnterAlternateScreen, DisableLineWrap, Hide)
        });
        taken.context("cannot use the terminal; --once works without one")
    }

    /// Restores the terminal and stops the process. Returns when it continues.
    pub fn suspend(&mut self) -> Result<()> {
        restore_terminal();
        kill_process(getpid(), Signal::STOP).context("cannot suspend the process")?;
        self.reenter()
    }

    /// The number of columns and rows.
    pub fn size(&self) -> (usize, usize) {
        size_of(io::stdout())
    }

    /// Replaces the content with `lines`. Only changes are sent.
    pub fn draw(&mut self, lines: Vec<ScreenLine>, size: (usize, usize)) -> Result<()> {
        ensure!(OURS.load(Ordering::SeqCst), "the display has failed; see the message above");
        let mut sent = Vec::new();
        if self.size != size {
            (self.size, self.shown) = (size, Vec::new());
            queue!(sent, Clear(ClearType::All))?;
        }
        let (none, (columns, rows)) = (ScreenLine::default(), size);
        for (row, y) in (0..rows).zip(0..) {
            let line = lines.get(row).unwrap_or(&none);
            if self.shown.get(row).unwrap_or(&none) == line {
                continue;
            }
            queue!(sent, MoveTo(0, y), Clear(ClearType::UntilNewLine))?;
            self.style(&mut sent, line.tone)?;
            queue!(sent, Print(line.text.chars().take(columns).collect::<String>()), SetAttribute(Attribute::Reset))?;
        }
        self.shown = lines;
        let mut stdout = io::stdout().lock();
        stdout.write_all(&sent).and_then(|()| stdout.flush()).context("cannot write to the terminal")
    }

    fn style(&self, sent: &mut Vec<u8>, tone: LineStyle) -> io::Result<()> {
        let (attribute, colour) = match tone {
            LineStyle::Plain => return Ok(()),
            LineStyle::Bar => (Attribute::Reverse, None),
            LineStyle::Title => (Attribute::Bold, None),
            LineStyle::Good => (Attribute::Bold, Some(Color::Green)),
            LineStyle::Warning => (Attribute::Bold, Some(Color::Yellow)),
            LineStyle::Error => (Attribute::Bold, Some(Color::Red)),
        };
        if let Some(colour) = colour.filter(|_| self.colours) {
            queue!(sent, SetForegroundColor(colour))?;
        }
        queue!(sent, SetAttribute(attribute))
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        restore_terminal();
    }
}

/// Restores the terminal once. If this fails, the terminal is gone.
fn restore_terminal() {
    if OURS.swap(false, Ordering::SeqCst) {
        _ = execute!(io::stdout(), Show, EnableLineWrap, LeaveAlternateScreen);
        _ = disable_raw_mode();
    }
}
