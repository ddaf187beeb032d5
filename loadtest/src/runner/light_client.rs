//! A cheap gRPC client, without TLS and authentication.
//!
//! The client shares the machine with the servers that it measures, so its CPU time is missing there. Most of tonic's goes to tasks, header
//! maps and streams, which a load generator does not need.
//!
//! `http2` is the protocol, and [`LightConnection`] adds a socket. The open loop polls its lines itself; clients of the closed loop share a
//! [`LightChannel`].

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;

use anyhow::{Context, bail};

use crate::client::EndpointAddress;

mod channel;
mod hpack;
pub(crate) mod http2;

pub use channel::{LightCallError, LightChannel};
use http2::{EndedCall, Http2Connection};

pub const RANGE: &str = "/etcdserverpb.KV/Range";
pub const PUT: &str = "/etcdserverpb.KV/Put";
pub const TXN: &str = "/etcdserverpb.KV/Txn";

/// Room for the responses that have arrived on a connection.
const INPUT_BYTES: usize = 4 * http2::FRAME_BYTES_MAX;

/// A non-blocking socket.
pub(crate) trait NonBlockingSocket {
    fn try_read(&mut self, bytes: &mut [u8]) -> io::Result<usize>;
    fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize>;
}

impl NonBlockingSocket for TcpStream {
    fn try_read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.read(bytes)
    }

    fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write(bytes)
    }
}

impl NonBlockingSocket for tokio::net::TcpStream {
    fn try_read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        Self::try_read(self, bytes)
    }

    fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Self::try_write(self, bytes)
    }
}

/// One connection with its socket.
pub(crate) struct LightConnection<S = TcpStream> {
    /// The endpoint, for errors.
    name: String,
    socket: S,
    pub(crate) http: Http2Connection,
    input: Vec<u8>,
    /// How many bytes of `input` have arrived but not been read.
    arrived: usize,
}

impl LightConnection {
    pub(crate) fn open(address: &EndpointAddress, path: &str) -> anyhow::Result<Self> {
        let host = host(address)?;
        let socket = TcpStream::connect(host).with_context(|| format!("cannot connect to {address}"))?;
        socket.set_nodelay(true)?;
        socket.set_nonblocking(true)?;
        Ok(Self::new(socket, host, path))
    }
}

impl<S: NonBlockingSocket> LightConnection<S> {
    fn new(socket: S, host: &str, path: &str) -> Self {
        let (http, input) = (Http2Connection::new(path, host), vec![0; INPUT_BYTES]);
        Self { name: format!("http://{host}"), socket, http, input, arrived: 0 }
    }

    /// Sends as much as the socket takes.
    pub(crate) fn send(&mut self) -> anyhow::Result<()> {
        while !self.http.out.is_empty() {
            match self.socket.try_write(&self.http.out) {
                Ok(bytes) => {
                    self.http.out.drain(..bytes);
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error).with_context(|| format!("cannot send to {}", self.name)),
            }
        }
        Ok(())
    }

    /// Reads what has arrived, and adds the calls that have ended to `ended`. Returns whether more has arrived than there was room for.
    pub(crate) fn receive(&mut self, ended: &mut Vec<EndedCall>) -> anyhow::Result<bool> {
        match self.socket.try_read(&mut self.input[self.arrived..]) {
            Ok(0) => bail!("{} closed the connection", self.name),
            Ok(bytes) => self.arrived += bytes,
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => return Ok(false),
            Err(error) => return Err(error).with_context(|| format!("cannot read from {}", self.name)),
        }
        let is_full = self.arrived == self.input.len();
        let read = self.http.receive(&self.input[..self.arrived], ended).with_context(|| self.name.clone())?;
        self.input.copy_within(read..self.arrived, 0);
        self.arrived -= read;
        Ok(is_full)
    }
}

fn host(address: &EndpointAddress) -> anyhow::Result<&str> {
    address.open_host().with_context(|| format!("{address}: this client needs plain HTTP without users"))
}

#[cfg(test)]
mod tests {
    use std::net::{Shutdown, TcpListener};

    use super::*;

    fn listen() -> (TcpListener, EndpointAddress) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string().parse().unwrap();
        (listener, address)
    }

    #[tokio::test]
    async fn a_call_fails_if_the_server_closes_the_connection() {
        let (listener, address) = listen();
        let _server = tokio::task::spawn_blocking(move || {
            listener.accept().inspect(|(socket, _)| socket.shutdown(Shutdown::Write).unwrap())
        });
        let error = LightChannel::new(&address, PUT).unwrap().call::<()>(&()).await.unwrap_err();
        assert!(matches!(&error, LightCallError::Failed(status) if status.message().contains("closed")), "{error:?}");
    }

    #[test]
    fn bytes_that_have_been_sent_are_not_kept() {
        const BYTES: usize = 64 << 20;
        // The server does not read, so the socket takes only what fits into its buffers.
        let (_listener, address) = listen();
        let mut line = LightConnection::open(&address, PUT).unwrap();
        line.http.out = vec![0; BYTES];
        line.send().unwrap();
        assert!((1..BYTES).contains(&line.http.out.len()));
    }
}
