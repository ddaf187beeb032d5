//! Whether a server has its data, as far as its process knows from placement's leader.
//!
//! Placement may have no leader, or one that has not received all reports yet. So only definite answers change what a process assumes. Once
//! a process has its data, it stays ready, even if regions add new replicas to its store later.

use std::time::Duration;

use braid_proto::pb::Readiness;
use braid_proto::pb::readiness::Known;

/// For how long an answer of placement's leader counts as current.
const FRESH: Duration = Duration::from_secs(5);

/// What a process knows. Times count from its start.
#[derive(Clone, Debug, PartialEq)]
pub enum ReadinessState {
    /// There has been no definite answer yet, for this reason.
    Unknown(String),
    /// Data is missing: which, and when placement's leader said so.
    MissingData(String, Duration),
    /// Placement's leader does not tell a store whose process has a proxy, because it tells that proxy.
    NotReported,
    /// Everything is there.
    Ready,
}

impl Default for ReadinessState {
    fn default() -> Self {
        Self::Unknown("the placement leader has not responded yet".to_owned())
    }
}

impl ReadinessState {
    /// The state after placement's leader has answered `word`.
    #[must_use]
    pub fn after(&self, word: Option<&Readiness>, now: Duration) -> Self {
        let Some(word) = word else {
            return if *self == Self::Ready { Self::Ready } else { Self::NotReported };
        };
        match (self, word.known()) {
            (Self::Ready, _) => Self::Ready,
            (_, Known::Ready) if now >= Duration::from_millis(word.from_ms.into()) => Self::Ready,
            (_, Known::Ready) => {
                Self::Unknown("the placement driver may not know yet what this server has missed".to_owned())
            }
            (_, Known::Lacks) => Self::MissingData(word.why.clone(), now),
            (Self::Unknown(_), Known::Unknown) => Self::Unknown(word.why.clone()),
            (known, Known::Unknown) => known.clone(),
        }
    }

    /// Whether the server has its data, as far as is known.
    ///
    /// # Errors
    /// The error says what is missing, or that it is not known.
    pub fn check_ready(&self, now: Duration) -> Result<(), String> {
        match self {
            Self::Ready | Self::NotReported => Ok(()),
            Self::Unknown(why) => Err(format!("it is not known whether this server has its data: {why}")),
            Self::MissingData(what, at) if now.saturating_sub(*at) <= FRESH => Err(what.clone()),
            Self::MissingData(what, at) => {
                Err(format!("{what}; last updated {} s ago", now.saturating_sub(*at).as_secs()))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn word(known: Known, from_ms: u32) -> Readiness {
        Readiness { known: known.into(), why: "r7 is missing".to_owned(), from_ms }
    }

    /// The result after these answers, one per second.
    fn after(words: &[Option<Readiness>]) -> Result<(), String> {
        let mut standing = ReadinessState::default();
        for (second, word) in (1..).zip(words) {
            standing = standing.after(word.as_ref(), Duration::from_secs(second));
        }
        standing.check_ready(Duration::from_secs(words.len() as u64))
    }

    #[test]
    fn only_a_word_that_is_sure_counts() {
        let (unknown, lacks) = (Some(word(Known::Unknown, 0)), Some(word(Known::Lacks, 0)));
        let ready = |from_ms| Some(word(Known::Ready, from_ms));
        let not_known = |result: Result<(), String>| result.is_err_and(|why| why.starts_with("it is not known"));
        assert!(not_known(after(&[])) && not_known(after(std::slice::from_ref(&unknown))));
        assert_eq!(after(&[lacks.clone(), unknown.clone()]), Err("r7 is missing".to_owned()));
        assert!(not_known(after(&[ready(1_500)])), "the process has not run for 1.5 s");
        assert_eq!(after(&[ready(1_500), ready(1_500)]), Ok(()));
        assert_eq!(after(&[ready(0), unknown, lacks.clone()]), Ok(()), "it stays ready");
        assert_eq!(after(&[None]), Ok(()), "the proxy of the same process is told instead");
        assert!(after(&[None, lacks]).is_err());
    }

    #[test]
    fn an_old_word_says_how_old_it_is() {
        let standing = ReadinessState::default().after(Some(&word(Known::Lacks, 0)), Duration::from_secs(1));
        let result = standing.check_ready(Duration::from_secs(8));
        assert_eq!(result, Err("r7 is missing; last updated 7 s ago".to_owned()));
    }
}
