//! braid's own config files.

use toml::{Table, Value};

use super::{Fault, Setting};

pub fn read(text: &str) -> Result<Vec<Setting>, Fault> {
    let table = text.parse::<Table>().map_err(|error| {
        let start = error.span().map_or(0, |span| span.start.min(text.len()));
        let before = text.get(..start).unwrap_or(text).matches('\n').count();
        let bare = text.lines().nth(before).and_then(bare_text);
        let what = bare.unwrap_or_else(|| error.message().replace('\n', " "));
        Fault { line: before + 1, what }
    })?;
    let setting = |(key, value): (String, Value)| Setting { flag: key.clone(), key, texts: texts(&value) };
    Ok(table.into_iter().map(setting).collect())
}

/// The error for a string without quotes. TOML's own message would be about numbers.
fn bare_text(line: &str) -> Option<String> {
    let (key, value) = line.split_once('=')?;
    let (key, value) = (key.trim(), value.trim());
    let is_bare = value.starts_with(|c: char| c.is_alphabetic() || "/.~".contains(c)) && !value.contains('"');
    is_bare.then(|| format!("a string needs quotes: {key} = \"{value}\""))
}

/// A value as strings for flags, one for each element of a list.
fn texts(value: &Value) -> Option<Vec<String>> {
    match value {
        Value::Array(list) => list.iter().map(scalar).collect(),
        other => scalar(other).map(|text| vec![text]),
    }
}

fn scalar(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Integer(number) => Some(number.to_string()),
        Value::Boolean(flag) => Some(flag.to_string()),
        _ => None,
    }
}
