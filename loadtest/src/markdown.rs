//! Markdown tables.

/// The first two lines of a table. `titles` are separated by `|`. The first `label_columns` are left-aligned, the others right-aligned.
pub(crate) fn table_header(label_columns: usize, titles: &str) -> String {
    let columns = 0..titles.split('|').count();
    let delimiters: String = columns.map(|column| if column < label_columns { "---|" } else { "--:|" }).collect();
    format!("| {titles} |\n|{delimiters}")
}
