//! Pays for the messages of calls that tonic serves: for a request while it arrives, and for a response until the socket has taken it.
//!
//! A request is [charged](ProxyContext::receive) when its length is known. If there is no room, it is rejected. It cannot
//! wait here: what its client has sent would stay in the connection, uncounted, and block the other calls there. A message that stops
//! arriving ends its call, and gives its memory back.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use braid_common::budget::{MemoryBudget, OverheadCharge};
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response};
use hyper::body::{Body, Frame, SizeHint};
use tokio::time::{Sleep, sleep};
use tonic::Status;
use tower::{BoxError, Service};

use crate::context::ProxyContext;
use crate::in_flight::unsent::SharedQueue;
use crate::metrics::message_counter::GrpcPrefixScanner;

/// A restore limits its parts itself, and could not go on after a refusal.
const RESTORE: &str = "/braid.Restoration/";

/// Has `service` handle `request`.
pub fn call<S, B, A>(
    mut service: S,
    request: Request<B>,
    context: &Arc<ProxyContext>,
) -> BoxFuture<'static, Result<Response<tonic::body::Body>, Infallible>>
where
    S: Service<Request<axum::body::Body>, Response = Response<A>, Error = Infallible, Future: Send + 'static>,
    B: Body<Data = Bytes> + Unpin + Send + 'static,
    B::Error: Into<BoxError>,
    A: Body<Data = Bytes> + Unpin + Send + 'static,
    A::Error: Into<BoxError>,
{
    let bytes_max = if request.uri().path().starts_with(RESTORE) { 0 } else { context.config.receive_bytes_max() };
    let (budget, timeout) = (context.budget().clone(), context.config.request_timeout);
    let receiving = |body| {
        let (context, prefixes) = (Arc::clone(context), GrpcPrefixScanner::default());
        axum::body::Body::new(ChargedRequestBody {
            body,
            context,
            bytes_max,
            prefixes,
            paid: None,
            timeout,
            stall: None,
        })
    };
    let response = service.call(request.map(receiving));
    Box::pin(async move {
        let response = response.await?;
        Ok(match response.extensions().get::<SharedQueue>() {
            Some(_) => response.map(tonic::body::Body::new),
            None => response.map(|body| tonic::body::Body::new(ChargedResponseBody { body, budget })),
        })
    })
}

/// The body of a request.
struct ChargedRequestBody<B> {
    body: B,
    context: Arc<ProxyContext>,
    /// No message costs more than one of this size. Longer ones get another error.
    bytes_max: usize,
    prefixes: GrpcPrefixScanner,
    /// For the message that has begun to arrive. One that is rejected is read to its end and dropped, because HTTP/2 closes a connection
    /// after many frames for calls that have ended.
    paid: Option<Result<Option<OverheadCharge>, Status>>,
    /// How long such a message may pause, and the end of the current pause.
    timeout: Duration,
    stall: Option<Pin<Box<Sleep>>>,
}

impl<B> Body for ChargedRequestBody<B>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<BoxError>,
{
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let me = self.get_mut();
        loop {
            let Poll::Ready(frame) = Pin::new(&mut me.body).poll_frame(context) else {
                if me.paid.is_none() {
                    return Poll::Pending;
                }
                ready!(me.stall.get_or_insert_with(|| Box::pin(sleep(me.timeout))).as_mut().poll(context));
                let why = format!(
                    "braid: timed out after {:?} waiting for the rest of the request; it was not executed",
                    me.timeout
                );
                me.paid = None;
                return Poll::Ready(Some(Err(Status::deadline_exceeded(why).into())));
            };
            me.stall = None;
            let frame = frame.map(|frame| frame.map_err(Into::into));
            let data = frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref());
            let begins = data.is_some_and(|data| me.prefixes.count(data) > 0);
            let incomplete = data.and(me.prefixes.incomplete());
            if (begins || incomplete.is_none())
                && let Some(Err(refused)) = me.paid.take()
            {
                return Poll::Ready(Some(Err(refused.into())));
            }
            if let Some(length) = incomplete.filter(|_| begins) {
                me.paid = Some(me.context.receive(length.min(me.bytes_max)));
            }
            if !matches!(me.paid, Some(Err(_))) {
                return Poll::Ready(frame);
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

/// The body of a response.
struct ChargedResponseBody<A> {
    body: A,
    budget: MemoryBudget,
}

impl<A: Body<Data = Bytes> + Unpin> Body for ChargedResponseBody<A> {
    type Data = Bytes;
    type Error = A::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, A::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        Poll::Ready(frame.map(|frame| frame.map(|frame| frame.map_data(|data| self.budget.count(data)))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
