//! The log, on stderr unless `--log-outputs` says otherwise: stdout is for the output of commands.
//!
//! ```text
//! tracing ─► one line each ─► LogLineQueue (bounded, never blocks) ─► its thread ─► RepeatSuppressor ─► stderr, files
//! ```
//!
//! stderr may be a file on a full disk, a pipe that is no longer read, or one whose reader hangs. None of that is a reason to stop serving,
//! so logging never fails, and never blocks except for a moment after an error ([`queue`]).

use std::backtrace::{Backtrace, BacktraceStatus};
use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;

use braid_admin::stderr::with_causes;
use braid_control::audit;
use thiserror::Error;
use tracing::{Level, Metadata, error};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::args::types::{LogFormat, LogOutput};
use queue::{LogLineQueue, LogSink};
use recent::RecentLog;

pub mod audit_file;
mod queue;
pub mod recent;
mod repeats;

/// All log lines of the process pass through it.
static OUTLET: LogLineQueue = LogLineQueue::new();

#[derive(Debug, Error)]
pub enum LogSetupError {
    #[error("--log-level {0:?} is neither debug, info, warn or error nor a list of tracing directives ({1})")]
    Level(String, String),
    #[error("--log-outputs: cannot write to {path}: {source}", path = path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("cannot start the logging thread: {0}")]
    Thread(#[from] io::Error),
}

/// Starts logging for the whole process, also to `recent`. Call it once.
pub fn start(level: &str, format: LogFormat, outputs: &[LogOutput], recent: RecentLog) -> Result<(), LogSetupError> {
    let filter = filter(level)?;
    let is_new = |(at, output): &(usize, &LogOutput)| !outputs[..*at].contains(output);
    let outs = outputs.iter().enumerate().filter(is_new).map(|(_, output)| open(output));
    OUTLET.start(outs.collect::<Result<_, _>>()?)?;
    let lines = tracing_subscriber::fmt().with_env_filter(filter).with_writer(MakeLogWriter);
    match format {
        LogFormat::Text => lines.with_ansi(false).finish().with(recent.clone()).init(),
        LogFormat::Json => lines.json().flatten_event(true).finish().with(recent.clone()).init(),
    }
    std::panic::set_hook(Box::new(move |panic| {
        log_panic(panic, format);
        // Its message can show data in any form.
        if let Some(place) = panic.location() {
            recent.add("panic", Level::ERROR, &format!("braid: panicked at {place}"));
        }
    }));
    Ok(())
}

fn open(output: &LogOutput) -> Result<LogSink<Box<dyn Write + Send>>, LogSetupError> {
    Ok(match output {
        LogOutput::Stderr => LogSink::new(Box::new(io::stderr()), "stderr"),
        LogOutput::Stdout => LogSink::new(Box::new(io::stdout()), "stdout"),
        LogOutput::File(path) => {
            let file = File::options().create(true).append(true).open(path);
            let file = file.map_err(|source| LogSetupError::File { path: path.clone(), source })?;
            LogSink::new(Box::new(file), path.display().to_string())
        }
    })
}

/// Waits until everything logged so far has reached stderr, before the process ends.
pub fn finish() {
    audit_file::finish();
    OUTLET.drain();
}

/// Logs why the process ends, as the last line and in the log's format.
pub fn fatal(why: &anyhow::Error, format: LogFormat) {
    let why = with_causes(why);
    match format {
        LogFormat::Text => OUTLET.put(None, format!("braid: {why}\n").into_bytes()),
        LogFormat::Json => always(format, || error!(target: "braid", "{why}")),
    }
    finish();
}

/// Logs a panic like everything else. The standard library would write plain text between lines of JSON, and if stderr is stuck, the
/// process could not end.
fn log_panic(panic: &std::panic::PanicHookInfo<'_>, format: LogFormat) {
    let thread = std::thread::current();
    let backtrace = Backtrace::capture();
    let backtrace = match backtrace.status() {
        BacktraceStatus::Captured => format!("\n{backtrace}"),
        _ => String::new(),
    };
    always(format, || error!(target: "braid", thread = thread.name(), "{panic}{backtrace}"));
}

/// Logs errors regardless of the log level, and even before logging has started.
fn always(format: LogFormat, log: impl FnOnce()) {
    let lines = tracing_subscriber::fmt().with_max_level(Level::ERROR).with_writer(MakeLogWriter);
    match format {
        LogFormat::Text => tracing::subscriber::with_default(lines.with_ansi(false).finish(), log),
        LogFormat::Json => tracing::subscriber::with_default(lines.json().flatten_event(true).finish(), log),
    }
}

/// A bare level applies to braid's own lines. Libraries log from `warn` on. Audit records are logged at every level.
///
/// After every unclean end, the library of the raft log warns that the last file ends in the middle of a record ("Corruption"). That is
/// normal after a process was killed, and `braid-host` reports what it means.
fn filter(level: &str) -> Result<EnvFilter, LogSetupError> {
    let directives = match level.to_ascii_lowercase().as_str() {
        "debug" => "debug,h2=info,hyper=info,hyper_util=info,tower=info,tonic=info",
        "info" => "info,h2=warn,hyper=warn,hyper_util=warn,raft_engine=error,tower=warn,tonic=warn",
        "warn" | "warning" => "warn,raft_engine=error",
        // etcd's two highest levels; here they are errors.
        "error" | "panic" | "fatal" => "error",
        "trace" => "trace",
        "off" => "off",
        word if !word.contains(['=', ',']) => {
            return Err(LogSetupError::Level(level.to_owned(), "not a log level".to_owned()));
        }
        _ => level,
    };
    let filter =
        EnvFilter::try_new(directives).map_err(|error| LogSetupError::Level(level.to_owned(), error.to_string()))?;
    Ok(filter.add_directive(format!("{}=info", audit::LOG_TARGET).parse().expect("a valid directive")))
}

#[derive(Clone, Copy)]
struct MakeLogWriter;

/// Receives one whole line.
struct LogLineWriter {
    /// The place in the code that it comes from; `None` if its repetitions are kept.
    place: Option<&'static str>,
    level: Level,
}

impl MakeWriter<'_> for MakeLogWriter {
    type Writer = LogLineWriter;

    fn make_writer(&self) -> LogLineWriter {
        LogLineWriter { place: Some(""), level: Level::INFO }
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> LogLineWriter {
        LogLineWriter { place: (event.target() != audit::LOG_TARGET).then_some(event.name()), level: *event.level() }
    }
}

impl io::Write for LogLineWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        // At levels below `info`, nothing is suppressed.
        let place = self.place.filter(|_| self.level <= Level::INFO);
        OUTLET.put(place, line.to_vec());
        if self.level == Level::ERROR {
            OUTLET.drain();
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn levels_and_directives_are_read_and_nonsense_is_not() {
        for good in ["debug", "info", "warn", "error", "off", "info,braid_host=debug", "braid_store=trace"] {
            assert!(filter(good).is_ok(), "{good}");
        }
        for bad in ["loud", "", "info,braid=loud"] {
            assert!(filter(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn the_prefix_of_a_server_message_is_removed() {
        assert_eq!(with_causes(&anyhow::anyhow!("braid: no leader")), "no leader");
    }

    #[test]
    fn a_cause_is_written_once() {
        let source = || io::Error::other("the disk is gone");
        let file = LogSetupError::File { path: "/x".into(), source: source() };
        assert_eq!(with_causes(&file.into()), "--log-outputs: cannot write to /x: the disk is gone");
        let wrapped = anyhow::Error::from(LogSetupError::Thread(source())).context("braid cannot start");
        assert_eq!(with_causes(&wrapped), "braid cannot start: cannot start the logging thread: the disk is gone");
    }

    #[test]
    fn levels_are_read_in_any_letter_case_and_by_etcds_names() {
        for (text, means) in [("INFO", "info"), ("Debug", "debug"), ("WARNING", "warn"), ("fatal", "error")] {
            let [read, expect] = [text, means].map(|level| filter(level).expect("a level").to_string());
            assert_eq!(read, expect, "{text}");
        }
        assert!(filter("braid_store=DEBUG").is_ok());
    }
}
