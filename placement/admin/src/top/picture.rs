//! The content of a screen: lines, grouped into rows, under titles.

use crate::table::{Table, plain, wrap};

/// The kind of a line, which determines its colour.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Tone {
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
pub struct Line {
    pub tone: Tone,
    pub text: String,
}

impl Line {
    /// Control characters from users are escaped.
    pub fn new(tone: Tone, text: &str) -> Self {
        Self { tone, text: plain(text) }
    }

    /// Wraps `text` into lines of at most `room` characters.
    pub fn wrapped(tone: Tone, text: &str, room: usize) -> Vec<Self> {
        wrap(&plain(text), room).into_iter().map(|text| Self { tone, text }).collect()
    }
}

/// Rows under a title. Scrolling moves by whole rows.
pub struct Section {
    /// Stays as long as a row does.
    pub head: Vec<Line>,
    pub rows: Vec<Vec<Line>>,
}

impl Section {
    pub fn new(tone: Tone, title: &str) -> Self {
        Self { head: vec![Line::new(tone, title)], rows: Vec::new() }
    }

    pub fn with(mut self, tone: Tone, text: &str, room: usize) -> Self {
        self.rows.push(Line::wrapped(tone, text, room));
        self
    }

    /// Adds the rows of `table`, each with its tone from `tones`; or a row with `none` if the table is empty.
    pub fn with_table(mut self, table: &Table, tones: impl IntoIterator<Item = Tone>, none: &str, room: usize) -> Self {
        let (head, rows) = table.drawn(room);
        if rows.is_empty() {
            return self.with(Tone::Plain, none, room);
        }
        let lines = |tone, texts: Vec<String>| texts.into_iter().map(move |text| Line { tone, text });
        self.head.extend(lines(Tone::Plain, head));
        self.rows.extend(rows.into_iter().zip(tones).map(|(texts, tone)| lines(tone, texts).collect()));
        self
    }
}

/// The lines of `sections` without the first `skip` rows. Sections are separated by an empty line.
pub fn lines(sections: &[Section], mut skip: usize) -> Vec<Line> {
    let mut lines = Vec::new();
    for section in sections {
        let gone = skip.min(section.rows.len());
        skip -= gone;
        if gone == section.rows.len() {
            continue;
        }
        if !lines.is_empty() {
            lines.push(Line::default());
        }
        lines.extend(section.head.iter().cloned());
        lines.extend(section.rows[gone..].iter().flatten().cloned());
    }
    lines
}

/// How many rows after the first `skip` fit completely into `room` lines, with their titles.
pub fn rows_within(sections: &[Section], mut skip: usize, room: usize) -> usize {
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

pub fn rows(sections: &[Section]) -> usize {
    sections.iter().map(|section| section.rows.len()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_title_stays_as_long_as_a_row_does() {
        let section = |title: &str, rows: &[&str]| {
            rows.iter().fold(Section::new(Tone::Title, title), |section, row| section.with(Tone::Plain, row, 9))
        };
        let all = [section("A", &["a long one", "b"]), section("B", &["c\x1b"])];
        let text = |skip| lines(&all, skip).into_iter().map(|line| line.text).collect::<Vec<_>>();
        assert_eq!(text(0), ["A", "a long", "one", "b", "", "B", "c\\x1b"]);
        assert_eq!(text(1), ["A", "b", "", "B", "c\\x1b"]);
        assert_eq!(text(2), ["B", "c\\x1b"]);
        assert_eq!((text(3).len(), rows(&all)), (0, 3));
    }
}
