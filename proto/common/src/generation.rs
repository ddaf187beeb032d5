//! Tells the placements of one cluster apart. Each recovery of placement's group begins a generation, and only the newest one counts (rule
//! G3).
//!
//! Calls to a store state their sender's generation, and the store rejects them unless it has the same. A call teaches the store nothing: a
//! copy of a directory that was recovered for a test could otherwise end the cluster. But the caller learns from the refusal, unless
//! that store was permanently removed.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

use braid_world::sabotage;
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Request, Response};
use tonic::transport::Error;
use tower::Service;

use crate::pool::PeerChannel;
use braid_proto::service::BoxFuture;

/// The header of calls and refusals.
const HEADER: &str = "braid-generation";
/// The header of calls to placement. Unlike at a store, an older caller is served, because it learns from the response.
pub const MINIMUM_HEADER: &str = "braid-generation-min";
/// A generation has so many sequencer epochs. Data that 0.2.0 has recovered has skipped as many, so that began a generation too.
const EPOCHS: u64 = 1 << 20;

/// Later ones are greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Generation(pub u64);

impl Generation {
    /// Nothing was heard yet.
    pub const UNKNOWN: Self = Self(0);
    /// Placement's group was never recovered.
    pub const FIRST: Self = Self(1);

    /// That of the sequencer with this epoch.
    pub fn of_epoch(epoch: u64) -> Self {
        Self(epoch / EPOCHS + 1)
    }

    /// Its sequencers have greater epochs than this one, and those of older generations lower ones.
    pub fn first_epoch(self) -> u64 {
        self.0.saturating_sub(1).saturating_mul(EPOCHS)
    }

    /// The one that a call or a refusal states.
    pub fn stated(headers: &HeaderMap) -> Option<Self> {
        headers.get(HEADER)?.to_str().ok()?.parse().ok().map(Self)
    }
}

/// The newest generation that a process has heard of. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct GenerationTracker {
    newest: watch::Sender<Generation>,
    followed: Arc<AtomicU64>,
    removed: Arc<Mutex<Vec<String>>>,
}

impl GenerationTracker {
    pub fn newest(&self) -> Generation {
        *self.newest.borrow()
    }

    /// The newest one that has accepted a report of this process's store, or that its directory remembered at the start. A store that
    /// returns hears of a recovery before it reports, so [`Self::newest`] does not tell where its revisions come from.
    pub fn followed(&self) -> Generation {
        Generation(self.followed.load(Ordering::Relaxed)).max(Generation::FIRST)
    }

    /// See [`Self::followed`].
    pub fn follow(&self, generation: Generation) {
        self.followed.fetch_max(generation.0, Ordering::Relaxed);
        self.observe(generation);
    }

    /// Notes that `generation` exists.
    pub fn observe(&self, generation: Generation) {
        sabotage!(G3, return);
        if generation > self.newest() {
            self.newest.send_modify(|newest| *newest = generation.max(*newest));
        }
    }

    /// Sets the addresses of permanently removed servers, whose recoveries do not count.
    pub fn set_removed(&self, addresses: Vec<String>) {
        *self.removed.lock() = addresses;
    }

    /// Whether `generation`, reported from `address`, is the recovery of a removed server.
    pub fn is_invalid(&self, address: &str, generation: Generation) -> bool {
        generation > self.newest() && self.removed.lock().iter().any(|removed| removed == address)
    }

    /// Whether a placement or a proxy of `generation` is out of date.
    pub fn is_past(&self, generation: Generation) -> bool {
        generation != Generation::UNKNOWN && generation < self.newest()
    }

    /// Resolves with the newest generation, once a recovery has ended `generation`.
    pub fn after(&self, generation: Generation) -> impl Future<Output = Generation> + Send + use<> {
        let (newest, generation) = (self.newest.clone(), generation.max(Generation::FIRST));
        async move { *newest.subscribe().wait_for(|newest| *newest > generation).await.expect("it has a sender") }
    }

    /// Makes calls on `link` state the newest generation.
    pub fn sign(&self, link: PeerChannel) -> GenerationLink {
        self.sign_as(self.newest().max(Generation::FIRST), link)
    }

    /// Makes calls on `link` state `generation`.
    pub fn sign_as(&self, generation: Generation, link: PeerChannel) -> GenerationLink {
        GenerationLink { link, generation, generations: self.clone() }
    }

    /// A member's answer to a call with these headers, if the caller follows a recovery that this process has not heard of.
    pub fn rejection_of_newer<B: Default>(&self, headers: &HeaderMap) -> Option<Response<B>> {
        let minimum = Generation(headers.get(MINIMUM_HEADER)?.to_str().ok()?.parse().ok()?);
        let why = "the caller uses a placement driver that was recovered without this member";
        (minimum > self.newest()).then(|| Status::unavailable(why).into_http())
    }

    /// A store's answer to a call that states the generation `theirs`, if it must not serve it.
    pub fn rejection<B: Default>(&self, theirs: Generation) -> Option<Response<B>> {
        let ours = self.newest();
        if ours == Generation::UNKNOWN || ours == theirs {
            return None;
        }
        let who = if theirs < ours { "the caller" } else { "this store" };
        let why = format!("the placement driver was recovered, and {who} still uses the one from before the recovery");
        let mut response = Status::unavailable(why).into_http();
        response.headers_mut().insert(HEADER, ours.0.into());
        Some(response)
    }
}

/// A link to a store, whose calls state a generation.
#[derive(Clone)]
pub struct GenerationLink {
    link: PeerChannel,
    generation: Generation,
    generations: GenerationTracker,
}

impl Service<Request<Body>> for GenerationLink {
    type Response = Response<Body>;
    type Error = Error;
    type Future = BoxFuture<Result<Response<Body>, Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Error>> {
        self.link.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        request.headers_mut().insert(HEADER, self.generation.0.into());
        let (generations, response) = (self.generations.clone(), self.link.call(request));
        let address = self.link.address().to_owned();
        Box::pin(async move {
            let response = response.await?;
            let stated = Generation::stated(response.headers()).unwrap_or_default();
            if !generations.is_invalid(&address, stated) {
                generations.observe(stated);
            }
            Ok(response)
        })
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn a_store_serves_only_the_newest_generation_that_it_has_heard_of() {
        let generations = GenerationTracker::default();
        let refusal = |theirs| generations.rejection::<Body>(Generation(theirs));
        let told = |theirs| Generation::stated(refusal(theirs)?.headers());
        assert!(refusal(7).is_none(), "it has not heard from placement yet");
        generations.observe(Generation::FIRST);
        assert_eq!(generations.after(Generation::UNKNOWN).now_or_never(), None, "there was no recovery");
        [9, 5].into_iter().for_each(|heard| generations.observe(Generation(heard)));
        assert_eq!([5, 9, 12].map(told), [Some(Generation(9)), None, Some(Generation(9))]);
        assert_eq!(generations.after(Generation(5)).now_or_never(), Some(Generation(9)));
        assert_eq!([0, 5, 9].map(|theirs| generations.is_past(Generation(theirs))), [false, true, false]);
        assert_eq!(Generation::of_epoch(Generation(9).first_epoch() + 1), Generation(9));
    }
}
