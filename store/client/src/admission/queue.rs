//! The order in which waiting requests begin. Pure.
//!
//! Clients take turns, and so do the connections of each client. Within a connection the oldest request is first. So a client that sends
//! little waits for one request of each other client, however many those have queued.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::ops::Bound::{Excluded, Unbounded};

/// Where a request comes from. Both parts are hashes, so that new clients and connections are spread over a round of turns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flow {
    /// Its host and user.
    client: u64,
    connection: u64,
}

impl Flow {
    /// The requests without a user of one connection from `host`.
    pub fn new(host: &str, connection: u64) -> Self {
        Self { client: hash(host), connection: hash(connection) }
    }

    /// The requests of `user` on the same connection.
    pub fn of_user(self, user: &str) -> Self {
        Self { client: hash((self.client, user)), ..self }
    }
}

/// Identifies a waiting request.
#[derive(Clone, Copy, Debug)]
pub struct Place {
    flow: Flow,
    serial: u64,
}

/// See the module documentation.
pub struct FairQueue<T> {
    /// By client, connection and serial. None of the inner maps is empty.
    clients: Rotation<Rotation<BTreeMap<u64, T>>>,
    len: usize,
    serial: u64,
}

/// Members that take turns in the order of their keys.
struct Rotation<T> {
    members: BTreeMap<u64, T>,
    /// The key of the last turn.
    last: u64,
}

impl<T> FairQueue<T> {
    /// The number of waiting requests.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// About how many requests would begin before a new one of `flow`, if so many `others` of that flow are added first.
    pub fn ahead(&self, flow: Flow, others: usize) -> usize {
        let client = self.clients.members.get(&flow.client);
        let own = client.and_then(|client| client.members.get(&flow.connection)).map_or(0, BTreeMap::len);
        let connections = client.map_or(1, |client| client.members.len());
        (self.len + others).min((own + others + 1) * connections * self.clients.members.len())
    }

    /// Adds a request.
    pub fn push(&mut self, flow: Flow, request: T) -> Place {
        (self.len, self.serial) = (self.len + 1, self.serial + 1);
        let client = self.clients.members.entry(flow.client).or_default();
        client.members.entry(flow.connection).or_default().insert(self.serial, request);
        Place { flow, serial: self.serial }
    }

    /// Takes out the request whose turn it is.
    pub fn pop(&mut self) -> Option<T> {
        let (client, connections) = self.clients.next()?;
        let (connection, requests) = connections.next()?;
        let serial = *requests.keys().next()?;
        self.remove(Place { flow: Flow { client, connection }, serial })
    }

    /// Takes out the request at `place`, if it still waits.
    pub fn remove(&mut self, Place { flow, serial }: Place) -> Option<T> {
        let client = self.clients.members.get_mut(&flow.client)?;
        let requests = client.members.get_mut(&flow.connection)?;
        let request = requests.remove(&serial)?;
        if requests.is_empty() {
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
        Self { clients: Rotation::default(), len: 0, serial: 0 }
    }
}

impl<T> Rotation<T> {
    fn next(&mut self) -> Option<(u64, &mut T)> {
        let later = self.members.range((Excluded(self.last), Unbounded)).next();
        self.last = *later.or_else(|| self.members.first_key_value())?.0;
        Some((self.last, self.members.get_mut(&self.last)?))
    }
}

impl<T> Default for Rotation<T> {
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
        let flows = [Flow::new("a", 1), Flow::new("a", 2), Flow::new("a", 3).of_user("u"), Flow::new("b", 4)];
        for (number, flow) in flows.into_iter().enumerate() {
            (0..100).for_each(|serial| _ = queue.push(flow, (number, serial)));
        }
        assert_eq!([flows[0], Flow::new("a", 5), Flow::new("c", 6)].map(|flow| queue.ahead(flow, 0)), [400, 6, 3]);
        assert_eq!([flows[0], Flow::new("c", 6)].map(|flow| queue.ahead(flow, 9)), [409, 30]);
        let first: Vec<_> = std::iter::from_fn(|| queue.pop()).take(60).collect();
        for (number, count) in [10, 10, 20, 20].into_iter().enumerate() {
            let serials = first.iter().filter(|(of, _)| *of == number).map(|(_, serial)| *serial);
            assert!(serials.eq(0..count), "{number}: {first:?}");
        }
    }

    #[test]
    fn a_request_that_leaves_takes_its_flow_along() {
        let mut queue = FairQueue::default();
        let place = queue.push(Flow::new("a", 1), 7);
        assert_eq!([queue.remove(place), queue.remove(place), queue.pop()], [Some(7), None, None]);
        assert!(queue.is_empty() && queue.clients.members.is_empty());
    }
}
