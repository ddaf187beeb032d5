//! The order in which waiting requests begin. Pure.
//!
//! Round robin over clients, over the connections of a client, and over the ranges that a connection scans; then the earliest deadline
//! first. So a client that sends little waits for one request of each other client, however many those have queued.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::ops::Bound::{Excluded, Unbounded};

use tokio::time::Instant;

/// Where a request comes from. All parts are hashes, so that new clients and connections are spread over a round of turns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlowKey {
    /// Its host and user.
    client: u64,
    connection: u64,
    range: u64,
}

impl FlowKey {
    /// The requests without a user of one connection from `host`.
    pub fn new(host: &str, connection: u64) -> Self {
        Self { client: hash(host), connection: hash(connection), range: 0 }
    }

    /// The requests of `user` on the same connection.
    pub fn of_user(self, user: &str) -> Self {
        Self { client: hash((self.client, user)), ..self }
    }

    /// Its scans that end at `range_end`. The pages of one list share that, and cost about the same.
    pub fn of_range(self, range_end: &[u8]) -> Self {
        Self { range: hash(range_end), ..self }
    }
}

/// Identifies a waiting request.
#[derive(Clone, Copy, Debug)]
pub struct QueuePosition {
    flow: FlowKey,
    order: QueueOrder,
}

/// A deadline and a serial number.
type QueueOrder = (Instant, u64);

pub struct FairQueue<T> {
    /// By client, connection and range. None of the inner maps is empty.
    clients: RoundRobin<RoundRobin<RoundRobin<BTreeMap<QueueOrder, T>>>>,
    len: usize,
    serial: u64,
}

/// Members that take turns in the order of their keys.
struct RoundRobin<T> {
    members: BTreeMap<u64, T>,
    /// The key of the last turn.
    last: u64,
}

impl<T> FairQueue<T> {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// About how many requests would begin before a new one of `flow`.
    pub fn ahead(&self, flow: FlowKey) -> usize {
        let client = self.clients.members.get(&flow.client);
        let connection = client.and_then(|client| client.members.get(&flow.connection));
        let own = connection.and_then(|ranges| ranges.members.get(&flow.range)).map_or(0, BTreeMap::len);
        let siblings =
            client.map_or(1, |client| client.members.len()) * connection.map_or(1, |ranges| ranges.members.len());
        self.len.min((own + 1) * siblings * self.clients.members.len())
    }

    pub fn push(&mut self, flow: FlowKey, deadline: Instant, request: T) -> QueuePosition {
        (self.len, self.serial) = (self.len + 1, self.serial + 1);
        let (client, order) = (self.clients.members.entry(flow.client).or_default(), (deadline, self.serial));
        client
            .members
            .entry(flow.connection)
            .or_default()
            .members
            .entry(flow.range)
            .or_default()
            .insert(order, request);
        QueuePosition { flow, order }
    }

    /// Takes out the request whose turn it is.
    pub fn pop(&mut self) -> Option<T> {
        let (client, connections) = self.clients.next()?;
        let (connection, ranges) = connections.next()?;
        let (range, requests) = ranges.next()?;
        let order = *requests.keys().next()?;
        self.remove(QueuePosition { flow: FlowKey { client, connection, range }, order })
    }

    /// Takes out the request at `place`, if it still waits.
    pub fn remove(&mut self, QueuePosition { flow, order }: QueuePosition) -> Option<T> {
        let client = self.clients.members.get_mut(&flow.client)?;
        let connection = client.members.get_mut(&flow.connection)?;
        let requests = connection.members.get_mut(&flow.range)?;
        let request = requests.remove(&order)?;
        if requests.is_empty() {
            connection.members.remove(&flow.range);
        }
        if connection.members.is_empty() {
            client.members.remove(&flow.connection);
        }
        if client.members.is_empty() {
            self.clients.members.remove(&flow.client);
        }
        self.len -= 1;
        Some(request)
    }
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self { clients: RoundRobin::default(), len: 0, serial: 0 }
    }
}

impl<T> RoundRobin<T> {
    fn next(&mut self) -> Option<(u64, &mut T)> {
        let later = self.members.range((Excluded(self.last), Unbounded)).next();
        self.last = *later.or_else(|| self.members.first_key_value())?.0;
        Some((self.last, self.members.get_mut(&self.last)?))
    }
}

impl<T> Default for RoundRobin<T> {
    fn default() -> Self {
        Self { members: BTreeMap::new(), last: 0 }
    }
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_take_turns_and_within_a_client_its_connections() {
        let mut queue = FairQueue::default();
        let flows =
            [FlowKey::new("a", 1), FlowKey::new("a", 2), FlowKey::new("a", 3).of_user("u"), FlowKey::new("b", 4)];
        for (number, flow) in flows.into_iter().enumerate() {
            (0..100).for_each(|serial| _ = queue.push(flow, Instant::now(), (number, serial)));
        }
        assert_eq!([flows[0], FlowKey::new("a", 5), FlowKey::new("c", 6)].map(|flow| queue.ahead(flow)), [400, 6, 3]);
        let first: Vec<_> = std::iter::from_fn(|| queue.pop()).take(60).collect();
        for (number, count) in [10, 10, 20, 20].into_iter().enumerate() {
            let serials = first.iter().filter(|(of, _)| *of == number).map(|(_, serial)| *serial);
            assert!(serials.eq(0..count), "{number}: {first:?}");
        }
    }

    #[test]
    fn on_one_connection_an_earlier_deadline_or_another_range_passes_a_backlog() {
        let (mut queue, flow, now) = (FairQueue::default(), FlowKey::new("a", 1), Instant::now());
        let later = now + std::time::Duration::from_secs(60);
        (0..100).for_each(|_| _ = queue.push(flow.of_range(b"pods"), later, "list"));
        queue.push(flow.of_range(b"pods"), now, "urgent");
        queue.push(flow.of_range(b"locks"), later, "other");
        assert!([queue.pop(), queue.pop()].iter().all(|first| matches!(first, Some("urgent" | "other"))));
    }

    #[test]
    fn a_request_that_leaves_takes_its_flow_along() {
        let mut queue = FairQueue::default();
        let place = queue.push(FlowKey::new("a", 1), Instant::now(), 7);
        assert_eq!([queue.remove(place), queue.remove(place), queue.pop()], [Some(7), None, None]);
        assert!(queue.is_empty() && queue.clients.members.is_empty());
    }
}
