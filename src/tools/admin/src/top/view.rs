//! What the user is looking at: which screen, and how far it is scrolled. Together with the known state, this determines what is drawn.

use std::time::Instant;

use bytes::Bytes;

use super::keys::KeyPress;
use super::last_state::LastState;
use super::layout::{LineStyle, ScreenLine, ScreenSection, lines, rows, rows_within};
use super::poll::TopQuery;
use super::{REGIONS_ONCE, health_screen, regions_screen};
use crate::table::plain;

/// Maximum lines for the message about old figures.
const AGE_LINES_MAX: usize = 2;

const HELP: [&str; 10] = [
    "1, 2, Tab             switch screens",
    "j, k, Down, Up        scroll by a row",
    "Space, b, PgDn, PgUp  scroll by a screen",
    "g, Home               back to the top",
    "?                     show or hide this help",
    "q, Esc                quit",
    "",
    "`braid admin health` and `why` show the same for scripts, with more detail.",
    "`braid admin region show ID` shows everything about one region.",
    "Figures are updated every two seconds. Set NO_COLOR=1 to switch colours off.",
];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Screen {
    #[default]
    Health,
    Regions,
}

/// The visible part.
#[derive(Default)]
pub struct Viewport {
    screen: Screen,
    helps: bool,
    /// Rows scrolled off the first screen, and off the part of the second screen above its regions.
    skipped: [usize; 2],
    /// The start keys of the regions that were scrolled past, the last of which is now at the top. Empty if the first region is at the top.
    /// There may be ten thousand regions, so only those around the visible ones are known.
    passed: Vec<Bytes>,
}

impl Viewport {
    /// The figures to request: those on the screen and, so that scrolling is fast, the regions of one screen before it and three after it.
    pub fn query(&self, (_, height): (usize, usize)) -> TopQuery {
        if self.screen == Screen::Health {
            return TopQuery::Overview;
        }
        let above = self.passed.len().checked_sub(height + 1);
        let from = above.map_or_else(Bytes::new, |at| self.passed[at].clone());
        TopQuery::Regions { from, limit: u32::try_from(5 * height).unwrap_or(u32::MAX) }
    }

    /// Handles `key`. Returns true to quit.
    pub fn on_key(&mut self, key: KeyPress, known: &LastState, size: (usize, usize)) -> bool {
        match key {
            KeyPress::Interrupt | KeyPress::Letter('q') => return true,
            KeyPress::Escape if !self.helps => return true,
            _ if self.helps => self.helps = false,
            KeyPress::Letter('?') => self.helps = true,
            KeyPress::Letter('1') => self.screen = Screen::Health,
            KeyPress::Letter('2') => self.screen = Screen::Regions,
            KeyPress::Tab => {
                self.screen = if self.screen == Screen::Health { Screen::Regions } else { Screen::Health };
            }
            KeyPress::Letter('j') | KeyPress::Down => self.down(known, size, 1),
            KeyPress::Letter('k') | KeyPress::Up => _ = self.up(known, size, 1),
            KeyPress::Letter(' ') | KeyPress::PageDown => self.down(known, size, self.page(known, size)),
            KeyPress::Letter('b') | KeyPress::PageUp => self.page_up(known, size),
            KeyPress::Letter('g') | KeyPress::Home => {
                self.skipped[self.screen as usize] = 0;
                if self.screen == Screen::Regions {
                    self.passed.clear();
                }
            }
            KeyPress::Letter(_) | KeyPress::Escape => {}
        }
        false
    }

    /// The content of the screen at `now`.
    pub fn render(&self, known: &LastState, now: Instant, (width, height): (usize, usize)) -> Vec<ScreenLine> {
        let mut picture = vec![self.bar(width)];
        if self.helps {
            picture.extend(HELP.map(|text| ScreenLine::new(LineStyle::Plain, text)));
            return picture;
        }
        picture.extend(self.age(known, now, width));
        let room = height.saturating_sub(picture.len());
        let mut body = self.body(known, width);
        if body.len() > room {
            body.truncate(room.saturating_sub(1));
            body.push(ScreenLine::new(LineStyle::Title, "... more below: j, Down or Space"));
        }
        picture.extend(body);
        picture
    }

    fn bar(&self, width: usize) -> ScreenLine {
        let [health, places] = match self.screen {
            Screen::Health => ["[1 Health]", " 2 Regions "],
            Screen::Regions => [" 1 Health ", "[2 Regions]"],
        };
        ScreenLine::new(
            LineStyle::Bar,
            &format!("{:<width$}", format!("braid top  {health} {places}   ? help, q quit")),
        )
    }

    fn age(&self, known: &LastState, now: Instant, width: usize) -> Vec<ScreenLine> {
        let at = match self.screen {
            Screen::Health => known.overview.as_ref().map(|overview| overview.at),
            Screen::Regions => known.places.as_ref().map(|places| places.at),
        };
        let age = known.age(at, now).map(|age| ScreenLine::wrapped(LineStyle::Warning, &age, width));
        age.into_iter().flatten().take(AGE_LINES_MAX).collect()
    }

    fn body(&self, known: &LastState, width: usize) -> Vec<ScreenLine> {
        let sections = self.sections(known, width);
        lines(&sections, self.skipped(&sections))
    }

    fn sections(&self, known: &LastState, width: usize) -> Vec<ScreenSection> {
        match self.screen {
            Screen::Health => health_screen::sections(known, width),
            Screen::Regions => regions_screen::sections(known, self.top(), width),
        }
    }

    /// An internal key in the first region that is shown.
    fn top(&self) -> &Bytes {
        static FIRST: Bytes = Bytes::new();
        self.passed.last().unwrap_or(&FIRST)
    }

    /// The number of rows scrolled off, limited to the current number of rows.
    fn skipped(&self, sections: &[ScreenSection]) -> usize {
        let (skipped, most) = (self.skipped[self.screen as usize], self.skipped_max(sections));
        if self.screen == Screen::Regions && !self.passed.is_empty() { most } else { skipped.min(most) }
    }

    fn skipped_max(&self, sections: &[ScreenSection]) -> usize {
        match (self.screen, sections) {
            (Screen::Health, all) => rows(all).saturating_sub(1),
            (Screen::Regions, [above @ .., _]) => rows(above),
            (Screen::Regions, []) => 0,
        }
    }

    /// Scrolls down by `count` rows, unless the end is already visible.
    fn down(&mut self, known: &LastState, (width, height): (usize, usize), count: usize) {
        let sections = self.sections(known, width);
        let begin = self.skipped(&sections);
        // The first line is the bar.
        let goes = |skip: &usize| lines(&sections, *skip).len() >= height;
        let skip = begin + (begin..begin + count).take_while(goes).count();
        let above = skip.min(self.skipped_max(&sections));
        self.skipped[self.screen as usize] = above;
        if self.screen == Screen::Regions {
            let next =
                regions_screen::from(known, self.top()).skip(1).filter_map(regions_screen::region).take(skip - above);
            let next: Vec<Bytes> = next.map(|region| region.start.clone()).collect();
            self.passed.extend(next);
        }
    }

    /// The number of rows that are certainly on the screen in full, but at least one. A row may have several lines.
    fn page(&self, known: &LastState, (width, height): (usize, usize)) -> usize {
        let sections = self.sections(known, width);
        // The other two lines are the bar and "more below".
        rows_within(&sections, self.skipped(&sections), height.saturating_sub(AGE_LINES_MAX + 2)).max(1)
    }

    /// Scrolls up by a screen, without passing a row that is not shown.
    fn page_up(&mut self, known: &LastState, size: (usize, usize)) {
        let mut moved = self.up(known, size, size.1.saturating_sub(AGE_LINES_MAX + 2).max(1));
        // That is too far if there are titles, or rows with several lines.
        while moved > self.page(known, size) {
            self.down(known, size, 1);
            moved -= 1;
        }
    }

    /// Scrolls up by at most `count` rows. Returns by how many.
    fn up(&mut self, known: &LastState, (width, _): (usize, usize), count: usize) -> usize {
        let skipped = self.skipped(&self.sections(known, width));
        let regions = if self.screen == Screen::Regions { count.min(self.passed.len()) } else { 0 };
        self.passed.truncate(self.passed.len() - regions);
        self.skipped[self.screen as usize] = skipped.saturating_sub(count - regions);
        count.min(regions + skipped)
    }
}

/// Both screens as plain text, for use without a terminal.
pub fn both(known: &LastState, now: Instant, room: usize) -> String {
    let mut sections = health_screen::sections(known, room);
    sections.extend(regions_screen::sections(known, &Bytes::new(), room));
    let mut text: String = lines(&sections, 0).into_iter().map(|line| line.text + "\n").collect();
    let regions = known.places.as_ref().map_or(0, |places| places.what.regions.len());
    if regions >= REGIONS_ONCE as usize {
        text.push_str("`braid admin region list` shows all regions.\n");
    }
    if let Some(age) = known.age(known.places.as_ref().map(|places| places.at), now) {
        text.push_str(&format!("\n{}\n", plain(&age)));
    }
    text
}

#[cfg(test)]
mod tests;
