//! The content of a screen: lines, grouped into rows, under titles.

use crate::table::{TextTable, plain, wrap};

/// The kind of a line, which determines its colour.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LineStyle {
    #[default]
    Plain,
    Title,
    /// The bar at the top.
    Bar,
    Good,
    Warning,
    Error,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScreenLine {
    pub tone: LineStyle,
    pub text: String,
}

impl ScreenLine {
    /// Control characters from users are escaped.
    pub fn new(tone: LineStyle, text: &str) -> Self {
        Self { tone, text: plain(text) }
    }

    /// Wraps `text` into lines of at most `room` characters.
    pub fn wrapped(tone: LineStyle, text: &str, room: usize) -> Vec<Self> {
        wrap(&plain(text), room).into_iter().map(|text| Self { tone, text }).collect()
    }
}

/// Rows under a title. Scrolling moves by whole rows.
pub struct ScreenSection {
    /// Stays as long as a row does.
    pub head: Vec<ScreenLine>,
    pub rows: Vec<Vec<ScreenLine>>,
}

impl ScreenSection {
    pub fn new(tone: LineStyle, title: &str) -> Self {
        Self { head: vec![ScreenLine::new(tone, title)], rows: Vec::new() }
    }

    pub fn with(mut self, tone: LineStyle, text: &str, room: usize) -> Self {
        self.rows.push(ScreenLine::wrapped(tone, text, room));
        self
    }

    /// Adds the rows of `table`, each with its tone from `tones`; or a row with `none` if the table is empty.
    pub fn with_table(
        mut self,
        table: &TextTable,
        tones: impl IntoIterator<Item = LineStyle>,
        none: &str,
        room: usize,
    ) -> Self {
        let (head, rows) = table.render_rows(room);
        if rows.is_empty() {
            return self.with(LineStyle::Plain, none, room);
        }
        let lines = |tone, texts: Vec<String>| texts.into_iter().map(move |text| ScreenLine { tone, text });
        self.head.extend(lines(LineStyle::Plain, head));
        self.rows.extend(rows.into_iter().zip(tones).map(|(texts, tone)| lines(tone, texts).collect()));
        self
    }
}

/// The lines of `sections` without the first `skip` rows. Sections are separated by an empty line.
pub fn lines(sections: &[ScreenSection], mut skip: usize) -> Vec<ScreenLine> {
    let mut lines = Vec::new();
    for section in sections {
        let gone = skip.min(section.rows.len());
        skip -= gone;
        if gone == section.rows.len() {
            continue;
        }
        if !lines.is_empty() {
            lines.push(ScreenLine::default());
        }
        lines.extend(section.head.iter().cloned());
        lines.extend(section.rows[gone..].iter().flatten().cloned());
    }
    lines
}

/// How many rows after the first `skip` fit completely into `room` lines, with their titles.
pub fn rows_within(sections: &[ScreenSection], mut skip: usize, room: usize) -> usize {
    let (mut used, mut count) = (0, 0);
    for section in sections {
        let gone = skip.min(section.rows.len());
        skip -= gone;
        for (at, row) in section.rows[gone..].iter().enumerate() {
            let above = if at == 0 { usize::from(used > 0) + section.head.len() } else { 0 };
            used += above + row.len();
            if used > room {
                return count;
            }
            count += 1;
        }
    }
    count
}

pub fn rows(sections: &[ScreenSection]) -> usize {
    sections.iter().map(|section| section.rows.len()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_title_stays_as_long_as_a_row_does() {
        let section = |title: &str, rows: &[&str]| {
            rows.iter().fold(ScreenSection::new(LineStyle::Title, title), |section, row| {
                section.with(LineStyle::Plain, row, 9)
            })
        };
        let all = [section("A", &["a long one", "b"]), section("B", &["c\x1b"])];
        let text = |skip| lines(&all, skip).into_iter().map(|line| line.text).collect::<Vec<_>>();
        assert_eq!(text(0), ["A", "a long", "one", "b", "", "B", "c\\x1b"]);
        assert_eq!(text(1), ["A", "b", "", "B", "c\\x1b"]);
        assert_eq!(text(2), ["B", "c\\x1b"]);
        assert_eq!((text(3).len(), rows(&all)), (0, 3));
    }
}
