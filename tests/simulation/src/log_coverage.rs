//! Records which situations simulations have reached, by the log statements in the servers' code that have run.
//!
//! A statement that no seed reaches marks code that the simulation does not test, whatever seeds find elsewhere.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::{Interest, Subscriber};
use tracing::{Event, Metadata};

/// Directories whose code the servers of a simulation run.
const SIMULATED: [&str; 3] = ["placement", "proxy", "store"];
/// How a log statement begins.
const MACROS: [&str; 4] = ["error!(", "warn!(", "info!(", "debug!("];
/// A statement's message is within this many lines.
const TEXT_WITHIN: usize = 12;

/// File and line.
type SourceLocation = (String, u32);

/// The message and the count of each statement that has run. Clones share them.
#[derive(Clone, Default)]
pub struct LogCoverage(Arc<Mutex<BTreeMap<SourceLocation, (String, u64)>>>);

impl LogCoverage {
    /// Records what all threads of this process log from now on. No other subscriber gets it.
    ///
    /// # Panics
    /// There is a global subscriber already.
    pub fn listen() -> Self {
        let seen = Self::default();
        tracing::subscriber::set_global_default(CoverageListener(seen.clone())).expect("nobody listens yet");
        seen
    }

    /// Whether some statement has logged `text`.
    pub fn has(&self, text: &str) -> bool {
        self.0.lock().values().any(|(said, _)| said == text)
    }

    /// How many statements have run.
    pub fn places(&self) -> usize {
        self.0.lock().len()
    }

    /// How often each message was logged.
    pub fn texts(&self) -> BTreeMap<String, u64> {
        let mut texts = BTreeMap::new();
        self.0.lock().values().for_each(|(text, count)| *texts.entry(text.clone()).or_default() += count);
        texts
    }

    /// The statements that have never run, with their messages.
    ///
    /// # Errors
    /// The code is not where this program was built.
    pub fn missing(&self) -> std::io::Result<Vec<(SourceLocation, String)>> {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize()?;
        let mut places = Vec::new();
        for dir in SIMULATED {
            for file in sources(&root.join(dir))? {
                let name = file.strip_prefix(&root).unwrap_or(&file).display().to_string();
                places.extend(
                    log_statements_in(&fs::read_to_string(&file)?).map(|(line, text)| ((name.clone(), line), text)),
                );
            }
        }
        let said = self.0.lock();
        places.retain(|(place, _)| !said.contains_key(place));
        Ok(places)
    }
}

/// Files of the servers' code below a directory.
fn sources(dir: &Path) -> std::io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let is_test = path.file_stem().is_some_and(|name| name == "tests");
        if path.is_dir() && !is_test {
            found.extend(sources(&path)?);
        } else if !is_test && path.extension().is_some_and(|extension| extension == "rs") {
            found.push(path);
        }
    }
    found.sort();
    Ok(found)
}

/// The log statements of a file: line and message.
fn log_statements_in(code: &str) -> impl Iterator<Item = (u32, String)> {
    let lines: Vec<&str> = code.lines().take_while(|line| !line.starts_with("mod tests {")).collect();
    let text = |from: &[&str]| {
        // Fields may be strings too; the message is the last literal.
        let end = from.iter().position(|line| line.trim_end().ends_with(");")).map_or(from.len(), |end| end + 1);
        let call = from[..end].join(" ");
        call.rsplit('"').nth(1).unwrap_or_default().to_owned()
    };
    let says = |line: &str| MACROS.iter().any(|name| line.contains(&format!("tracing::{name}")));
    let found = (0..lines.len()).filter(|line| says(lines[*line]));
    let found = found.map(|line| (line as u32 + 1, text(&lines[line..(line + TEXT_WITHIN).min(lines.len())])));
    found.collect::<Vec<_>>().into_iter()
}

struct CoverageListener(LogCoverage);

impl CoverageListener {
    fn wants(metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && metadata.target().starts_with("braid")
    }
}

impl Subscriber for CoverageListener {
    fn register_callsite(&self, metadata: &'static Metadata<'static>) -> Interest {
        if Self::wants(metadata) { Interest::always() } else { Interest::never() }
    }

    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        Self::wants(metadata)
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn event(&self, event: &Event<'_>) {
        let (Some(file), Some(line)) = (event.metadata().file(), event.metadata().line()) else { return };
        let mut said = self.0.0.lock();
        let (_, count) = said.entry((file.to_owned(), line)).or_insert_with(|| {
            let mut text = MessageVisitor::default();
            event.record(&mut text);
            (text.0, 0)
        });
        *count += 1;
    }

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

#[derive(Default)]
struct MessageVisitor(String);

impl Visit for MessageVisitor {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        if field.name() == "message" {
            self.0 = format!("{value:?}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_of_the_log_are_found_in_the_code() {
        let code = "fn a() {\n    tracing::info!(store = \"x\", \"it begins\");\n    tracing::warn!(\n        %error,\n        \"it fails\"\n    );\n}\n\nmod tests {\n    tracing::info!(\"no\");\n";
        let found: Vec<(u32, String)> = log_statements_in(code).collect();
        assert_eq!(found, [(2, "it begins".to_owned()), (3, "it fails".to_owned())]);
    }
}
