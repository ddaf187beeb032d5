//! Prints the result of a command, for people or for programs.

use anyhow::{Context as _, Result};
pub use braid_command::terminal::write;
use serde::Serialize;

use super::table::is_interpreted;
use crate::args::types::OutputFormat;

/// The result of a command, printable for people and for programs.
pub trait CommandOutput: Serialize {
    /// What people see. Every line ends with a newline.
    fn text(&self) -> String;
}

pub fn print<A: CommandOutput>(output: OutputFormat, answer: &A) -> Result<()> {
    let text = match output {
        OutputFormat::Table => answer.text(),
        OutputFormat::Json => json(answer)?,
    };
    write(&text)
}

/// `answer` as JSON. That also ends up on terminals, so it escapes more than JSON requires.
pub fn json(answer: &impl Serialize) -> Result<String> {
    let json = serde_json::to_string_pretty(answer).context("writing the answer as JSON")?;
    let mut text = String::with_capacity(json.len() + 1);
    for letter in json.chars() {
        match letter != '\n' && is_interpreted(letter) {
            true => text.push_str(&format!("\\u{:04x}", u32::from(letter))),
            false => text.push(letter),
        }
    }
    Ok(text + "\n")
}
