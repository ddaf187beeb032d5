//! Fits a table to the width of the screen.
//!
//! 1. The least important columns ([`SPARE`]) are dropped until the others have enough room; text needs at least [`TEXT_MIN`].
//! 2. If the table is still too wide, the widest columns are narrowed, and their cells wrap.

/// Columns that are dropped on a narrow screen, the least important first. Commands about a single thing, and JSON, have all of them.
const SPARE: [&str; 9] = ["VERSION", "TERM", "EPOCH", "WEIGHT", "LABELS", "OPS/S", "KEYS", "HEARD", "SAID"];
/// Columns are dropped until text has at least this many characters.
const TEXT_MIN: usize = 24;
/// Minimum width of a column. Narrower text would have to be read downwards.
const COLUMN_MIN: usize = 6;
/// Spaces between columns.
pub const GAP: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Column {
    /// Its index in the header.
    pub at: usize,
    /// Its width in characters.
    pub width: usize,
}

/// Chooses and sizes the columns of `head`, whose longest cells have `widths`, for `room` characters.
pub fn fit(head: &[&str], widths: &[usize], room: usize) -> Vec<Column> {
    let mut columns: Vec<Column> = widths.iter().enumerate().map(|(at, width)| Column { at, width: *width }).collect();
    for name in SPARE {
        let least: usize = columns.iter().map(|column| column.width.min(TEXT_MIN) + GAP).sum();
        if least <= room.saturating_add(GAP) {
            break;
        }
        columns.retain(|column| head[column.at] != name);
    }
    let widest = widest(&columns, room);
    columns.iter_mut().for_each(|column| column.width = column.width.min(widest));
    columns
}

/// The maximum column width with which all columns fit into `room`. Narrower columns keep their width; the others share the rest.
fn widest(columns: &[Column], room: usize) -> usize {
    let mut widths: Vec<usize> = columns.iter().map(|column| column.width).collect();
    widths.sort_unstable();
    let mut left = room.saturating_sub(GAP * columns.len().saturating_sub(1));
    for (narrower, width) in widths.iter().enumerate() {
        let share = left / (widths.len() - narrower);
        if *width > share {
            return share.max(COLUMN_MIN);
        }
        left -= width;
    }
    usize::MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    fn widths(head: &[&str], widths: &[usize], room: usize) -> Vec<(usize, usize)> {
        fit(head, widths, room).into_iter().map(|column| (column.at, column.width)).collect()
    }

    #[test]
    fn what_fits_stays_as_it_is() {
        assert_eq!(widths(&["ID", "VERSION"], &[4, 10], 16), [(0, 4), (1, 10)]);
        assert_eq!(widths(&["ID", "TEXT"], &[4, 200], usize::MAX), [(0, 4), (1, 200)]);
    }

    #[test]
    fn what_is_missed_least_is_left_out_before_texts_are_squeezed() {
        assert_eq!(widths(&["ID", "VERSION", "TERM"], &[4, 10, 10], 16), [(0, 4), (2, 10)]);
        assert_eq!(widths(&["ID", "VERSION", "TEXT"], &[4, 10, 200], 42), [(0, 4), (1, 10), (2, 24)]);
        assert_eq!(widths(&["ID", "VERSION", "TEXT"], &[4, 10, 200], 41), [(0, 4), (2, 35)]);
    }

    #[test]
    fn the_widest_columns_share_what_is_left() {
        assert_eq!(widths(&["A", "B", "C"], &[5, 200, 300], 49), [(0, 5), (1, 20), (2, 20)]);
        assert_eq!(widths(&["A", "B", "C"], &[5, 18, 300], 49), [(0, 5), (1, 18), (2, 22)]);
        assert_eq!(widths(&["A", "B"], &[50, 50], 4), [(0, 6), (1, 6)], "nobody reads letters below each other");
    }
}
