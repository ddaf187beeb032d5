//! A connection for the calls of one method, shared by many tasks.
//!
//! One task owns the socket. It sends all requests that are ready in one write. If the connection breaks, the calls in progress fail, and
//! the next call connects again.

use std::collections::HashMap;
use std::time::Duration;

use prost::Message;
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::http2::{self, EndedCall};
use super::{LightConnection, host};
use crate::client::EndpointAddress;

/// Calls that may wait for the task. Further callers wait for room.
const QUEUE: usize = 1_024;
/// How long a connection may take, and how long after a failure the next one is tried. gRPC's clients wait as long.
const CONNECT: Duration = Duration::from_secs(1);

/// Why a call has no answer.
#[derive(Debug)]
pub enum LightCallError {
    /// The endpoint does not accept connections: use another one.
    NotSent,
    /// It was sent.
    Failed(Status),
}

impl From<LightCallError> for Status {
    fn from(unanswered: LightCallError) -> Self {
        match unanswered {
            LightCallError::NotSent => Self::unavailable("cannot connect to the endpoint"),
            LightCallError::Failed(status) => status,
        }
    }
}

/// The connection. Its task ends when the last clone is dropped.
#[derive(Clone)]
pub struct LightChannel(mpsc::Sender<LightCall>);

impl LightChannel {
    /// Connects at the first call. Must be called inside a runtime.
    pub fn new(address: &EndpointAddress, path: &'static str) -> anyhow::Result<Self> {
        let (sender, calls) = mpsc::channel(QUEUE);
        tokio::spawn(connect_on_demand(host(address)?.to_owned(), path, calls));
        Ok(Self(sender))
    }

    /// Sends a request, and waits for its answer.
    pub async fn call<A: Message + Default>(&self, message: &impl Message) -> Result<A, LightCallError> {
        let request = http2::request(|out| {
            out.reserve(message.encoded_len());
            message.encode(out).expect("a vector has room");
        });
        let ended = self.call_encoded(request).await?;
        let bytes = ended.message().map_err(LightCallError::Failed)?;
        A::decode(bytes).map_err(|error| LightCallError::Failed(Status::internal(error.to_string())))
    }

    /// The same for a request from [`http2::request`].
    pub async fn call_encoded(&self, request: Vec<u8>) -> Result<EndedCall, LightCallError> {
        let (answer, answered) = oneshot::channel();
        self.0.send(LightCall { request, answer }).await.map_err(|_| LightCallError::NotSent)?;
        answered.await.map_err(|_| LightCallError::Failed(Status::internal("the connection's task has ended")))?
    }
}

/// Where the outcome of a call goes. The caller may have given up, so errors of `send` are ignored.
type OutcomeSender = oneshot::Sender<Result<EndedCall, LightCallError>>;

struct LightCall {
    request: Vec<u8>,
    answer: OutcomeSender,
}

async fn connect_on_demand(host: String, path: &'static str, mut calls: mpsc::Receiver<LightCall>) {
    let mut not_before = Instant::now();
    while let Some(first) = calls.recv().await {
        if Instant::now() < not_before {
            let _ = first.answer.send(Err(LightCallError::NotSent));
            continue;
        }
        let Ok(Ok(socket)) = timeout(CONNECT, TcpStream::connect(&host)).await else {
            not_before = Instant::now() + CONNECT;
            let _ = first.answer.send(Err(LightCallError::NotSent));
            continue;
        };
        let mut open = OpenSocket { line: LightConnection::new(socket, &host, path), answers: HashMap::new(), next: 0 };
        open.call(first);
        if let Err(error) = open.serve(&mut calls).await {
            for answer in open.answers.into_values() {
                let _ = answer.send(Err(LightCallError::Failed(Status::unavailable(format!("{error:#}")))));
            }
        }
    }
}

/// The state of a socket.
struct OpenSocket {
    line: LightConnection<TcpStream>,
    /// Calls in progress, by their number.
    answers: HashMap<usize, OutcomeSender>,
    next: usize,
}

impl OpenSocket {
    /// Carries calls until there are no callers, or the connection breaks.
    async fn serve(&mut self, calls: &mut mpsc::Receiver<LightCall>) -> anyhow::Result<()> {
        self.line.socket.set_nodelay(true)?;
        let mut ended = Vec::new();
        loop {
            self.line.send()?;
            tokio::select! {
                call = calls.recv() => {
                    let Some(call) = call else { return Ok(()) };
                    self.call(call);
                    // Other callers that are due run first, so that their requests share the write.
                    tokio::task::yield_now().await;
                    while let Ok(call) = calls.try_recv() {
                        self.call(call);
                    }
                }
                ready = self.line.socket.readable() => {
                    ready?;
                    self.line.receive(&mut ended)?;
                    for call in ended.drain(..) {
                        if let Some(answer) = self.answers.remove(&call.caller) {
                            let _ = answer.send(Ok(call));
                        }
                    }
                }
                ready = self.line.socket.writable(), if !self.line.http.out.is_empty() => ready?,
            }
        }
    }

    fn call(&mut self, call: LightCall) {
        self.next += 1;
        self.answers.insert(self.next, call.answer);
        self.line.http.call(self.next, call.request);
    }
}
