//! Plain tables: each column is as wide as its longest cell, columns are two spaces apart, and there are no lines.
//!
//! On a terminal, tables are fitted to its width (`fit`). Otherwise each row is one line, for tools such as `grep`, and a very long cell
//! shifts only the rest of its own row.

use std::os::fd::AsFd;
use std::{fmt, io};

mod fit;
mod sanitize;

pub use braid_command::terminal::{display_width, size_of, wrap};
pub use braid_proto::byte_size::rounded as size;
pub use sanitize::{is_interpreted, plain};

use fit::{Column, GAP, fit};

/// The room of a table that is not on a terminal.
const UNLIMITED: usize = usize::MAX;
/// There, longer cells do not widen their column.
const ALIGNED_MAX: usize = 64;

/// Rows under a header.
pub struct TextTable {
    head: Vec<&'static str>,
    rows: Vec<Vec<String>>,
}

impl TextTable {
    pub fn new(head: &[&'static str]) -> Self {
        Self { head: head.to_vec(), rows: Vec::new() }
    }

    /// A table that describes one thing. Add rows with [`TextTable::add_field`].
    pub fn details() -> Self {
        Self::new(&["WHAT", "NOW"])
    }

    /// Adds a row to a [`TextTable::details`].
    pub fn add_field(&mut self, what: &str, now: impl fmt::Display) {
        self.row(vec![what.to_owned(), now.to_string()]);
    }

    /// Adds a row for each of `lines`, or one row with `none`.
    pub fn add_field_lines(&mut self, what: &str, lines: impl IntoIterator<Item = String>, none: &str) {
        let mut lines = lines.into_iter();
        self.add_field(what, lines.next().as_deref().unwrap_or(none));
        lines.for_each(|line| self.add_field("", line));
    }

    /// Adds a row with one cell for each column. Control characters in users' text are escaped.
    pub fn row(&mut self, cells: Vec<String>) {
        assert_eq!(cells.len(), self.head.len(), "a row has one cell for each column");
        self.rows.push(cells.iter().map(|cell| plain(cell)).collect());
    }

    fn widths(&self, room: usize) -> Vec<usize> {
        let counts = move |width: &usize| room != UNLIMITED || *width <= ALIGNED_MAX;
        let cells = |column: usize| self.rows.iter().map(move |row| display_width(&row[column])).filter(counts);
        self.head.iter().enumerate().map(|(column, name)| cells(column).fold(name.len(), usize::max)).collect()
    }

    /// The lines of the header and of each row, at most `room` characters wide where possible.
    pub fn render_rows(&self, room: usize) -> (Vec<String>, Vec<Vec<String>>) {
        let columns = fit(&self.head, &self.widths(room), room);
        (row(&self.head, &columns, room), self.rows.iter().map(|cells| row(cells, &columns, room)).collect())
    }

    /// The table in lines of at most `room` characters, where possible.
    fn render(&self, room: usize) -> String {
        let columns = fit(&self.head, &self.widths(room), room);
        let (mut lines, rows) = self.render_rows(room);
        lines.extend(rows.into_iter().flatten());
        let missing: Vec<&str> =
            (0..self.head.len()).filter(|at| columns.iter().all(|c| c.at != *at)).map(|at| self.head[at]).collect();
        if !missing.is_empty() {
            let why = format!("({} not shown for lack of space; see --output json)", missing.join(", "));
            lines.extend(wrap(&why, room));
        }
        lines.iter().map(|line| format!("{line}\n")).collect()
    }
}

impl fmt::Display for TextTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.render(columns(io::stdout()).unwrap_or(UNLIMITED)))
    }
}

/// The width for lines on `output`, if there is one. Tests must not depend on the terminal that they run in.
pub fn columns(output: impl io::IsTerminal + AsFd) -> Option<usize> {
    braid_command::terminal::columns(output).filter(|_| !cfg!(test))
}

/// One row. Text that is wider than its column continues on the next line, if `room` is limited.
fn row(cells: &[impl AsRef<str>], columns: &[Column], room: usize) -> Vec<String> {
    let lines = |column: &Column| wrap(cells[column.at].as_ref(), if room == UNLIMITED { room } else { column.width });
    let cells: Vec<Vec<String>> = columns.iter().map(lines).collect();
    let height = cells.iter().map(Vec::len).max().unwrap_or(0);
    let line = |at: usize| {
        let parts = cells.iter().zip(columns).map(|(lines, Column { width, .. })| {
            let part = lines.get(at).map_or("", String::as_str);
            // The width in a format string is limited to 65,535, and keys can be longer.
            part.to_owned() + &" ".repeat(width.saturating_sub(display_width(part)))
        });
        parts.collect::<Vec<_>>().join(&" ".repeat(GAP)).trim_end().to_owned()
    };
    (0..height).map(line).collect()
}

/// A span of time for people.
pub fn span(seconds: u64) -> String {
    match seconds {
        0..=119 => format!("{seconds} s"),
        120..=7_199 => format!("{} min", seconds / 60),
        7_200..=172_799 => format!("{} h", seconds / 3_600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// `3 regions`, `1 region`.
pub fn count(number: u64, one: &str) -> String {
    format!("{number} {one}{}", if number == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_line_up() {
        let mut table = TextTable::new(&["ID", "STATE"]);
        table.row(vec!["s1".into(), "up".into()]);
        table.row(vec!["s1000".into(), "down".into()]);
        assert_eq!(table.to_string(), "ID     STATE\ns1     up\ns1000  down\n");
    }

    #[test]
    fn wide_characters_shift_no_column() {
        let mut table = TextTable::new(&["ZONE", "STATE"]);
        table.row(vec!["東京都".into(), "up".into()]);
        assert_eq!(table.to_string(), "ZONE    STATE\n東京都  up\n");
    }

    #[test]
    fn a_narrow_screen_has_every_text_in_full() {
        let mut table = TextTable::new(&["ID", "VERSION", "WHY"]);
        table.row(vec!["s1".into(), "0.1.0".into(), "its disk is full: free some space on it, or add a store".into()]);
        assert_eq!(
            table.render(36),
            "ID  WHY\n\
             s1  its disk is full: free some\n    space on it, or add a store\n\
             (VERSION not shown for lack of\nspace; see --output json)\n"
        );
        assert_eq!(table.render(usize::MAX).lines().count(), 2);
    }

    #[test]
    fn what_users_wrote_stays_in_its_cell() {
        let mut table = TextTable::new(&["NAME", "STATE"]);
        table.row(vec!["a\nb\u{1b}[2J".into(), "up".into()]);
        assert_eq!(table.to_string(), "NAME           STATE\na\\x0ab\\x1b[2J  up\n");
    }

    #[test]
    fn a_very_long_key_has_one_line_and_widens_no_other() {
        let mut table = TextTable::new(&["START", "END"]);
        let key = "k".repeat(70_000);
        table.row(vec![key.clone(), "z".into()]);
        table.row(vec!["a".into(), "b".into()]);
        assert_eq!(table.render(UNLIMITED), format!("START  END\n{key}  z\na      b\n"));
    }

    #[test]
    fn sizes_have_the_unit_that_fits() {
        let shown: Vec<String> = [0, 1023, 1024, 1536, 5 << 30, 3 << 50].map(size).into();
        assert_eq!(shown, ["0 B", "1023 B", "1.0 KiB", "1.5 KiB", "5.0 GiB", "3072.0 TiB"]);
    }

    #[test]
    fn sheets_have_lines_below_each_other() {
        let mut sheet = TextTable::details();
        sheet.add_field("state", "up");
        sheet.add_field_lines("peers", ["p1".to_owned(), "p2".to_owned()], "none");
        sheet.add_field_lines("labels", [], "none");
        assert_eq!(sheet.to_string(), "WHAT    NOW\nstate   up\npeers   p1\n        p2\nlabels  none\n");
    }

    #[test]
    fn spans_have_the_unit_that_fits() {
        assert_eq!([0, 119, 120, 7_200, 200_000].map(span), ["0 s", "119 s", "2 min", "2 h", "2 days"]);
        assert_eq!([count(0, "region"), count(1, "region")], ["0 regions", "1 region"]);
    }
}
