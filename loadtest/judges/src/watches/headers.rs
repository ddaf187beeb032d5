//! Checks that a watch receives no event at or below the header of an earlier response with events (rule F7).
//!
//! The fragments of a response count as one. etcd itself breaks the rule when it cuts a history after [`ETCD_BATCH`] revisions, so a
//! checker that may run against etcd ignores the headers of such responses.

use std::fmt;

/// The number of revisions after which etcd cuts a response, before it applies filters.
pub const ETCD_BATCH: usize = 1_000;

/// The headers of one watch. The default allows no exception.
#[derive(Debug, Clone, Copy, Default)]
pub struct HeaderChecker {
    exception: Exception,
    /// The highest header that counts. Inclusive.
    promised: i64,
    /// The revision of the last event.
    last: i64,
    /// The number of revisions in the current response so far.
    revisions: usize,
}

/// An event came although an earlier header had covered it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HeaderAhead {
    header: i64,
    event: i64,
}

/// Which responses etcd may have cut.
#[derive(Debug, Clone, Copy, Default)]
enum Exception {
    #[default]
    None,
    /// Those with exactly a batch of revisions.
    FullBatch,
    /// Filters hide the size of a batch: those whose header is more than a batch above this start, and above earlier headers.
    Filtered(i64),
}

impl HeaderChecker {
    /// For a watch whose server may be etcd. `filtered_from` is its start revision if it has filters.
    pub fn allowing_etcd(filtered_from: Option<i64>) -> Self {
        Self { exception: filtered_from.map_or(Exception::FullBatch, Exception::Filtered), ..Self::default() }
    }

    /// Checks a response by its header's revision and those of its events.
    pub fn check(
        &mut self,
        header: i64,
        is_fragment: bool,
        events: impl IntoIterator<Item = i64>,
    ) -> Result<(), HeaderAhead> {
        let mut result = Ok(());
        for event in events {
            // Other checkers report events that are repeated or out of order.
            if event <= self.last {
                continue;
            }
            if event <= self.promised {
                result = result.and(Err(HeaderAhead { header: self.promised, event }));
            }
            (self.last, self.revisions) = (event, self.revisions + 1);
        }
        if !is_fragment && self.revisions > 0 {
            let may_be_cut = match self.exception {
                Exception::None => false,
                Exception::FullBatch => self.revisions == ETCD_BATCH,
                Exception::Filtered(start) => header - self.promised.max(start - 1) > ETCD_BATCH as i64,
            };
            self.promised = self.promised.max(if may_be_cut { self.last } else { header });
            self.revisions = 0;
        }
        result
    }
}

impl fmt::Display for HeaderAhead {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "an event of @{} came after a response whose header named @{}", self.event, self.header)
    }
}

impl std::error::Error for HeaderAhead {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_fragments_and_batches_of_etcd_may_have_a_header_that_is_ahead() {
        let (strict, plain, filtered) =
            (HeaderChecker::default(), HeaderChecker::allowing_etcd(None), HeaderChecker::allowing_etcd(Some(1)));
        for (mut headers, header, is_fragment, last, is_legal) in [
            (strict, 5, false, 5, true),
            (strict, 6, false, 5, false),
            (strict, 6, true, 5, true),
            (strict, 2_000, false, 1_000, false),
            (plain, 2_000, false, 1_000, true),
            (plain, 2_000, false, 999, false),
            (plain, 2_000, false, 1_001, false),
            (filtered, 1_001, false, 5, true),
            (filtered, 1_000, false, 5, false),
        ] {
            assert_eq!(headers.check(header, is_fragment, 1..=last), Ok(()));
            assert_eq!(headers.check(2_000, false, [last + 1]).is_ok(), is_legal, "{header} {headers:?}");
        }
    }
}
