//! Reports revisions that no write may have (rule R3).

/// Counts up to this many `revisions` as holes. They are also logged, because those of a process that is stopping are never scraped.
pub fn count(cause: &'static str, revisions: u64) {
    if revisions > 0 {
        metrics::counter!("braid_revision_holes_total", "cause" => cause).increment(revisions);
        tracing::info!(up_to = revisions, cause, "revisions may stay unused");
    }
}
