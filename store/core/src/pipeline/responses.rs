//! Responses to requests of a region.

use braid_proto::error::EtcdStatus;
use braid_proto::frozen_text::{LARGE_DELETE_RUNNING, WAITING_FOR_MEMORY};
use braid_proto::id::Term;
use braid_proto::pb::{self, Refusal, RefusalCause, refusal, region_response};

use super::effects::Effect;

/// A response that is sent only after this peer has been confirmed as the leader of `term`.
pub fn reply_if_leader<R, W>(to: R, term: Term, response: region_response::Result) -> Effect<R, W> {
    Effect::ConfirmLeader { to, term, answer: response.into() }
}

pub fn reply<R, W>(to: R, result: region_response::Result) -> Effect<R, W> {
    Effect::Reply { to, answer: result.into() }
}

pub fn reject<R, W>(to: R, refusal: Refusal) -> Effect<R, W> {
    reply(to, region_response::Result::Refusal(refusal))
}

pub fn error<R, W>(to: R, error: EtcdStatus) -> Effect<R, W> {
    reply(to, region_response::Result::Error(error.into()))
}

/// Refusal: the request has to use the protocol for transactions over several regions.
pub fn too_large() -> Refusal {
    Refusal { reason: Some(refusal::Reason::TooLarge(pb::TooLarge {})) }
}

/// Refusal: try again after a short pause.
pub fn busy(what: &str) -> Refusal {
    Refusal::busy(RefusalCause::Other, what)
}

/// Refusal: try again, with a new timeout.
pub fn delete_in_progress() -> Refusal {
    Refusal::busy(RefusalCause::LargeDelete, LARGE_DELETE_RUNNING)
}

/// Refusal: try again when other requests have released their memory.
pub fn memory_in_use() -> Refusal {
    Refusal::busy(RefusalCause::MemoryInUse, WAITING_FOR_MEMORY)
}

/// Refusal: nothing was proposed before the deadline.
pub fn timed_out(what: &str) -> Refusal {
    Refusal { reason: Some(refusal::Reason::TimedOut(pb::TimedOut { what: what.to_owned() })) }
}

/// Refusal: the request may have happened.
pub fn unknown(why: &str) -> Refusal {
    Refusal { reason: Some(refusal::Reason::Unknown(pb::Unknown { why: why.to_owned(), ..Default::default() })) }
}

pub fn not_found() -> Refusal {
    Refusal { reason: Some(refusal::Reason::RegionNotFound(pb::RegionNotFound {})) }
}
