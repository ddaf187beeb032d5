//! Watches from the past: clients that reconnect after a while and must receive everything that they have missed.
//!
//! Before the run, each worker puts its own key N times. An operation opens a watch that starts at the first of these puts, and ends when
//! all of them have arrived, each once and in order.

use braid_judges::watches::HeaderAhead;
use braid_proto::etcd::etcdserverpb::PutRequest;
use bytes::Bytes;
use tonic::Status;

use super::client::wrong;
use super::{OpKind, WorkerClient, WorkloadDriver, WorkloadError};
use crate::keys::KeyPicker;
use crate::watch::ledger::DeliveredEvents;
use crate::watch::stream::{RawWatchStream, WatchedKeys};

/// The form of its name; the capital letter is a number.
pub const FORM: &str = "watch-past-N";

/// Parses the number of events in a name. None: the name has another form.
pub fn parse(text: &str) -> Option<Result<u64, String>> {
    let events = text.strip_prefix("watch-past-")?;
    let number = events.parse().ok().filter(|&events| events > 0);
    Some(number.ok_or_else(|| format!("{text:?}: {events:?} must be a number, at least 1")))
}

/// Opens watches that start this many events ago.
pub struct WatchPast {
    picker: KeyPicker,
    events: u64,
    key: Bytes,
    /// Revision of the first event.
    first: i64,
}

impl WatchPast {
    /// One worker's watches.
    pub fn new(picker: KeyPicker, events: u64) -> Self {
        Self { picker, events, key: Bytes::new(), first: 0 }
    }
}

impl WorkloadDriver for WatchPast {
    async fn prepare(&mut self, client: &mut WorkerClient) -> Result<(), WorkloadError> {
        self.key = self.picker.beside(client.number, 0, 1);
        for number in 0..self.events {
            let put = PutRequest { key: self.key.clone(), value: self.picker.value(), ..PutRequest::default() };
            let reply = client.kv.put(put).await?;
            if number == 0 {
                self.first = reply.get_ref().header.as_ref().map_or(0, |header| header.revision);
            }
        }
        Ok(())
    }

    async fn operation(&mut self, client: &mut WorkerClient) -> Result<OpKind, WorkloadError> {
        let target = WatchedKeys { start_revision: self.first, ..WatchedKeys::key(self.key.clone()) };
        let mut stream = RawWatchStream::open(client.channel.clone(), vec![target]).await.map_err(broke)?;
        let mut seen = DeliveredEvents::default();
        while seen.tally.events < self.events {
            let (_, message) = stream.next().await.map_err(broke)?;
            for event in message.events() {
                seen.event(event.map_err(Status::from)?.revision).map_err(wrong)?;
            }
        }
        match seen.tally.events == self.events {
            true => Ok(OpKind::CatchUp),
            false => Err(wrong(format_args!("REPETITION: {} events of {}", seen.tally.events, self.events))),
        }
    }
}

fn broke(error: anyhow::Error) -> WorkloadError {
    if error.is::<HeaderAhead>() {
        return wrong(error);
    }
    WorkloadError::Failed(Status::unavailable(format!("{error:#}")))
}
