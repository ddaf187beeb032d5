//! Idle watches: many are opened at once, and a thread keeps them open while something else is measured.

use std::sync::mpsc;
use std::thread::{self, JoinHandle};

use anyhow::{Context, bail};
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::sync::oneshot;

use super::WatchLoadShape;
use super::stream::{RawWatchStream, WatchedKeys};
use crate::client::EndpointAddress;

/// Opens `shape.watches` watches on `shape.streams` streams on `shape.connections` connections, one stream after the other. Connections use
/// the endpoints in turn. Watch w is on stream w modulo the number of streams.
async fn open(
    endpoints: &[EndpointAddress],
    shape: WatchLoadShape,
    target: impl Fn(usize) -> WatchedKeys,
) -> anyhow::Result<Vec<RawWatchStream>> {
    let mut channels = Vec::new();
    for connection in 0..shape.connections {
        channels.push(endpoints[connection % endpoints.len()].channel().await?);
    }
    let mut streams = Vec::new();
    for number in 0..shape.streams {
        let targets = (number..shape.watches).step_by(shape.streams).map(&target).collect();
        let channel = channels[number % channels.len()].clone();
        streams.push(RawWatchStream::open(channel, targets).await.with_context(|| format!("stream {number}"))?);
    }
    Ok(streams)
}

/// Watches that must not receive any event. They end when this is dropped.
#[derive(Debug)]
pub struct IdleWatches {
    stop: oneshot::Sender<()>,
    thread: JoinHandle<anyhow::Result<()>>,
}

impl IdleWatches {
    /// Opens them. Blocks until all of them are created.
    pub fn start(
        endpoints: &[EndpointAddress],
        shape: WatchLoadShape,
        target: impl Fn(usize) -> WatchedKeys + Send + 'static,
    ) -> anyhow::Result<Self> {
        let endpoints = endpoints.to_vec();
        let (stop, stopped) = oneshot::channel();
        let (ready, is_ready) = mpsc::sync_channel(1);
        let thread = thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(async {
                let mut streams = open(&endpoints, shape, target).await?;
                ready.send(()).context("nobody waits for the watches")?;
                let mut all: FuturesUnordered<_> = streams.iter_mut().map(RawWatchStream::next).collect();
                tokio::select! {
                    // Stopped, or its handle dropped.
                    _ = stopped => Ok(()),
                    Some(told) = all.next() => match told {
                        Ok((watch, _)) => bail!("watch {watch} received an event, but nothing was written"),
                        Err(error) => Err(error),
                    },
                }
            })
        });
        // A thread that fails drops its sender; the join returns the reason.
        match is_ready.recv() {
            Ok(()) => Ok(Self { stop, thread }),
            Err(_) => {
                drop(stop);
                join(thread)?;
                bail!("the run was aborted before all watches were created")
            }
        }
    }

    /// Whether they have ended by themselves: one received an event, or the server ended it.
    pub fn has_ended(&self) -> bool {
        self.thread.is_finished()
    }

    /// Ends them. Fails if one of them received an event, or has ended before.
    pub fn finish(self) -> anyhow::Result<()> {
        // If the receiver is dropped, the thread has failed, and the join returns the reason.
        let _ = self.stop.send(());
        join(self.thread)
    }
}

fn join(thread: JoinHandle<anyhow::Result<()>>) -> anyhow::Result<()> {
    thread.join().unwrap_or_else(|_| bail!("the thread that holds the watches panicked"))
}
