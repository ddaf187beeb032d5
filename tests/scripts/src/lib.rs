//! Tests as text: a script tells a protocol as a conversation, with each answer below what has caused it.
//!
//! ```text
//! # Comments say what to notice.
//! client 1 -> r1: put a x
//! ---
//! r1 -> sequencer: a number
//! ```
//!
//! 1. An empty line ends a block. The lines above `---` are steps, and the text below it is what they cause.
//! 2. [`check`] carries out the steps of all scripts in a directory, and compares what happens with what the scripts say.
//! 3. With `BRAID_TEST_UPDATE=1` it writes what happens into the scripts instead. Read the difference before you commit it.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::{env, fs};

pub mod ports;
pub mod reference;
pub mod rng;

/// If this variable is set, scripts and generated pages are updated.
const UPDATE: &str = "BRAID_TEST_UPDATE";
/// Stands below `---` if the steps cause nothing.
const NOTHING: &str = "nothing happens";

/// Checks all scripts in `dir`, which is relative to the package. `start` returns the world in which a script begins, and `step` carries
/// out one of its lines and returns what that causes.
///
/// # Panics
/// Something else happens than a script says. The message contains the whole text of all such scripts, as they would have to be.
pub fn check<W>(dir: &str, start: impl Fn() -> W, step: impl Fn(&mut W, &str) -> Vec<String>) {
    let updates = is_updating();
    let mut wrong = Vec::new();
    for path in scripts(Path::new(dir)) {
        let name = path.display();
        let expected = fs::read_to_string(&path).unwrap_or_else(|error| panic!("cannot read {name}: {error}"));
        let mut played = String::new();
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            let mut world = start();
            play(&expected, &mut played, |line| step(&mut world, line));
        }));
        if outcome.is_err() {
            wrong.push(format!("======== {name} panics after this:\n{played}"));
        } else if played != expected && updates {
            fs::write(&path, &played).unwrap_or_else(|error| panic!("cannot write {name}: {error}"));
        } else if played != expected {
            wrong.push(format!("======== {name} would be:\n{played}"));
        }
    }
    assert!(
        wrong.is_empty(),
        "{} scripts say something else than what happens. If it is right, {UPDATE}=1 writes it into them.\n{}",
        wrong.len(),
        wrong.join("\n")
    );
}

fn is_updating() -> bool {
    env::var_os(UPDATE).is_some_and(|value| !value.is_empty())
}

fn scripts(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).unwrap_or_else(|error| panic!("cannot read {}: {error}", dir.display()));
    let mut scripts: Vec<PathBuf> = entries.map(|entry| entry.expect("an entry of the folder").path()).collect();
    scripts.sort();
    assert!(!scripts.is_empty(), "there are no scripts in {}", dir.display());
    scripts
}

/// Carries out the steps of `script`, and writes it to `played` with what they cause.
fn play(script: &str, played: &mut String, mut step: impl FnMut(&str) -> Vec<String>) {
    for block in script.trim_end().split("\n\n") {
        if !played.is_empty() {
            played.push('\n');
        }
        let mut caused = Vec::new();
        for line in block.lines().take_while(|line| *line != "---") {
            played.push_str(line);
            played.push('\n');
            if !line.is_empty() && !line.starts_with('#') {
                caused.push(step(line));
            }
        }
        if !caused.is_empty() {
            let caused = caused.concat();
            let text = if caused.is_empty() { NOTHING.to_owned() } else { caused.join("\n") };
            played.push_str(&format!("---\n{text}\n"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_happens_replaces_what_the_script_says() {
        let script = "# A sum.\n\n# Twice.\nadd 1\nadd 2\n---\n7\n\nadd nothing";
        let (mut sum, mut played) = (0_u32, String::new());
        play(script, &mut played, |line| {
            let number: Option<u32> = line.strip_prefix("add ").and_then(|number| number.parse().ok());
            sum += number.unwrap_or_default();
            number.map(|_| sum.to_string()).into_iter().collect()
        });
        let expected = "# A sum.\n\n# Twice.\nadd 1\nadd 2\n---\n1\n3\n\nadd nothing\n---\nnothing happens\n";
        assert_eq!(played, expected);
    }
}
