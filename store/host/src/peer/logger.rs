//! Raft's own log.

/// Passes raft's warnings to our log. Everything else, such as every vote of every region, is dropped.
pub(crate) fn raft_logger() -> slog::Logger {
    slog::Logger::root(RaftWarningDrain, slog::o!())
}

struct RaftWarningDrain;

impl slog::Drain for RaftWarningDrain {
    type Ok = ();
    type Err = slog::Never;

    fn log(&self, record: &slog::Record<'_>, _: &slog::OwnedKVList) -> Result<(), slog::Never> {
        if record.level().is_at_least(slog::Level::Warning) {
            tracing::warn!(target: "raft", "{}", record.msg());
        }
        Ok(())
    }
}
