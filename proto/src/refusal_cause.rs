//! The typed cause of a refusal. Retries depend on the cause, and not on the refusal's text.
//!
//! Between processes, the cause is a field of the refusal or error. Within a process, the cause is the source of a [`Status`]. gRPC does not
//! send a status's source, so clients receive only the code and the text.

use std::error::Error;
use std::fmt;
use std::sync::Arc;

use tonic::Status;

use crate::frozen_text::{
    LARGE_DELETE_RUNNING, MEMORY_IN_USE, NO_MEMORY, OUTDATED_AUTH, TOO_MANY_FOLLOWS, WAITING_FOR_MEMORY,
};
use crate::pb::{Busy, EtcdError, Refusal, RefusalCause, Unknown, refusal::Reason};

impl RefusalCause {
    /// The cause of an error that this process has made, or has received from a store.
    pub fn of(status: &Status) -> Self {
        status.source().and_then(|source| source.downcast_ref::<Self>()).copied().unwrap_or(Self::Other)
    }

    /// Returns `status` with this cause.
    pub fn attach_to(self, mut status: Status) -> Status {
        if self != Self::Other {
            status.set_source(Arc::new(self));
        }
        status
    }

    /// Whether a memory budget has refused the request, temporarily or finally.
    pub fn is_memory(self) -> bool {
        matches!(self, Self::MemoryInUse | Self::MemoryLimit)
    }

    /// `Gate::Since0_8`: stores of 0.7.0 send no cause, so their `text` stands for it. Proxies of 0.7.0 compare the same texts, which
    /// therefore stay frozen until the gate is deleted.
    fn or_from_text(self, text: &str) -> Self {
        match text {
            _ if self != Self::Other => self,
            WAITING_FOR_MEMORY => Self::MemoryInUse,
            OUTDATED_AUTH => Self::OutdatedAuth,
            LARGE_DELETE_RUNNING => Self::LargeDelete,
            TOO_MANY_FOLLOWS => Self::WatchLimit,
            _ => match text.strip_prefix(NO_MEMORY) {
                Some(rest) if rest.starts_with(MEMORY_IN_USE) => Self::MemoryInUse,
                Some(_) => Self::MemoryLimit,
                None => Self::Other,
            },
        }
    }
}

impl fmt::Display for RefusalCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str_name())
    }
}

impl Error for RefusalCause {}

impl Refusal {
    /// Asks the caller to try again after a short pause.
    pub fn busy(cause: RefusalCause, what: &str) -> Self {
        Self { reason: Some(Reason::Busy(Busy { what: what.to_owned(), retry_after_ms: 20, cause: cause.into() })) }
    }

    pub fn cause(&self) -> RefusalCause {
        match &self.reason {
            Some(Reason::Busy(busy)) => busy.cause().or_from_text(&busy.what),
            Some(Reason::Unknown(unknown)) => unknown.cause(),
            _ => RefusalCause::Other,
        }
    }
}

impl Unknown {
    /// The outcome of a request whose connection broke. Clients get another error for this than for a leader that was replaced.
    pub fn connection_lost() -> Self {
        Self { why: "connection lost".to_owned(), cause: RefusalCause::ConnectionLost.into() }
    }
}

impl From<EtcdError> for Status {
    fn from(error: EtcdError) -> Status {
        error.cause().or_from_text(&error.message).attach_to(Status::new(error.code.into(), error.message))
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    fn status(cause: RefusalCause, message: &str) -> Status {
        EtcdError { code: Code::Aborted.into(), message: message.to_owned(), cause: cause.into() }.into()
    }

    #[test]
    fn a_cause_does_not_depend_on_the_text_and_does_not_reach_clients() {
        assert_eq!(Refusal::busy(RefusalCause::LargeDelete, "reworded").cause(), RefusalCause::LargeDelete);
        let outdated = status(RefusalCause::OutdatedAuth, "reworded");
        assert_eq!(RefusalCause::of(&outdated.clone()), RefusalCause::OutdatedAuth);
        let (plain, sent) = (Status::aborted("reworded").into_http::<()>(), outdated.into_http::<()>());
        assert_eq!(sent.headers(), plain.headers());
        assert!(status(RefusalCause::Other, "reworded").source().is_none());
    }

    /// `Gate::Since0_8`
    #[test]
    fn the_texts_of_the_previous_release_stand_for_causes() {
        for (text, cause) in [
            ("waiting for memory", RefusalCause::MemoryInUse),
            ("a large delete of these keys advances", RefusalCause::LargeDelete),
            ("the proxy has too many watch subscriptions", RefusalCause::WatchLimit),
            ("another split", RefusalCause::Other),
        ] {
            assert_eq!(Refusal::busy(RefusalCause::Other, text).cause(), cause, "{text}");
        }
        for (text, cause) in [
            (
                "braid: not enough memory for this request: it is in use here or at a store: …",
                RefusalCause::MemoryInUse,
            ),
            ("braid: not enough memory for this request: the server's limit …", RefusalCause::MemoryLimit),
            (
                "braid: users or roles have changed since the request was authorised; send it again",
                RefusalCause::OutdatedAuth,
            ),
        ] {
            assert_eq!(RefusalCause::of(&status(RefusalCause::Other, text)), cause, "{text}");
        }
    }
}
