//! A connection for the calls of one method, with the cheap HTTP/2 client of `runner::light`.
//!
//! One task owns the socket. It sends all requests that are ready in one write. If the connection breaks, the calls in progress fail, and
//! the next call connects again.

use std::collections::HashMap;
use std::io::ErrorKind;
use std::time::Duration;

use anyhow::{Context, bail};
use prost::Message;
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};
use tonic::Status;

use crate::client::Address;
use crate::runner::light::http2::{self, Connection, Ended};

/// Calls that may wait for the task. Further callers wait for room.
const QUEUE: usize = 1_024;
/// How long a connection may take, and how long after a failure the next one is tried. gRPC's clients wait as long.
const CONNECT: Duration = Duration::from_secs(1);
/// Room for the responses that have arrived.
const INPUT_BYTES: usize = 4 * http2::FRAME_BYTES_MAX;

/// Why a call has no answer.
#[derive(Debug)]
pub enum Unanswered {
    /// The endpoint does not accept connections: use another one.
    NotSent,
    /// It was sent.
    Failed(Status),
}

/// The connection. Its task ends when this is dropped.
pub struct Line(mpsc::Sender<Call>);

impl Line {
    /// Connects at the first call. Must be called inside a runtime.
    pub fn new(address: &Address, path: &'static str) -> anyhow::Result<Self> {
        let host =
            address.open_host().with_context(|| format!("{address}: this client needs plain HTTP without users"))?;
        let (sender, calls) = mpsc::channel(QUEUE);
        tokio::spawn(connect_on_demand(host.to_owned(), path, calls));
        Ok(Self(sender))
    }

    /// Sends a request, and waits for its answer.
    pub async fn call<A: Message + Default>(&self, message: &impl Message) -> Result<A, Unanswered> {
        let request = http2::request(|out| {
            out.reserve(message.encoded_len());
            message.encode(out).expect("a vector has room");
        });
        let (answer, answered) = oneshot::channel();
        self.0.send(Call { request, answer }).await.map_err(|_| Unanswered::NotSent)?;
        let ended =
            answered.await.map_err(|_| Unanswered::Failed(Status::internal("the connection's task has ended")))??;
        let bytes = ended.message().map_err(Unanswered::Failed)?;
        A::decode(bytes).map_err(|error| Unanswered::Failed(Status::internal(error.to_string())))
    }
}

/// Where the outcome of a call goes. The caller may have given up, so errors of `send` are ignored.
type Answer = oneshot::Sender<Result<Ended, Unanswered>>;

struct Call {
    request: Vec<u8>,
    answer: Answer,
}

async fn connect_on_demand(host: String, path: &'static str, mut calls: mpsc::Receiver<Call>) {
    let mut not_before = Instant::now();
    while let Some(first) = calls.recv().await {
        if Instant::now() < not_before {
            let _ = first.answer.send(Err(Unanswered::NotSent));
            continue;
        }
        let Ok(Ok(socket)) = timeout(CONNECT, TcpStream::connect(&host)).await else {
            not_before = Instant::now() + CONNECT;
            let _ = first.answer.send(Err(Unanswered::NotSent));
            continue;
        };
        let http = Connection::new(path, &host);
        let mut open = Open { http, answers: HashMap::new(), next: 0, input: vec![0; INPUT_BYTES], arrived: 0 };
        open.call(first);
        if let Err(error) = open.serve(&socket, &mut calls).await {
            for answer in open.answers.into_values() {
                let _ = answer.send(Err(Unanswered::Failed(Status::unavailable(format!("{error:#}")))));
            }
        }
    }
}

/// The state of a socket.
struct Open {
    http: Connection,
    /// Calls in progress, by their number.
    answers: HashMap<usize, Answer>,
    next: usize,
    input: Vec<u8>,
    /// How many bytes of `input` have arrived but not been read.
    arrived: usize,
}

impl Open {
    /// Carries calls until there are no callers, or the connection breaks.
    async fn serve(&mut self, socket: &TcpStream, calls: &mut mpsc::Receiver<Call>) -> anyhow::Result<()> {
        socket.set_nodelay(true)?;
        let mut ended = Vec::new();
        loop {
            self.send(socket)?;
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
                ready = socket.readable() => {
                    ready?;
                    self.receive(socket, &mut ended)?;
                }
                ready = socket.writable(), if !self.http.out.is_empty() => ready?,
            }
        }
    }

    fn call(&mut self, call: Call) {
        self.next += 1;
        self.answers.insert(self.next, call.answer);
        self.http.call(self.next, call.request);
    }

    /// Sends as much as the socket takes.
    fn send(&mut self, socket: &TcpStream) -> anyhow::Result<()> {
        while !self.http.out.is_empty() {
            match socket.try_write(&self.http.out) {
                Ok(bytes) => drop(self.http.out.drain(..bytes)),
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Reads what has arrived, and answers the calls that have ended.
    fn receive(&mut self, socket: &TcpStream, ended: &mut Vec<Ended>) -> anyhow::Result<()> {
        match socket.try_read(&mut self.input[self.arrived..]) {
            Ok(0) => bail!("the server closed the connection"),
            Ok(bytes) => self.arrived += bytes,
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
            Err(error) => return Err(error.into()),
        }
        let read = self.http.receive(&self.input[..self.arrived], ended)?;
        self.input.copy_within(read..self.arrived, 0);
        self.arrived -= read;
        for call in ended.drain(..) {
            if let Some(answer) = self.answers.remove(&call.caller) {
                let _ = answer.send(Ok(call));
            }
        }
        Ok(())
    }
}
