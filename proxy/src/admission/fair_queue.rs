//! The order in which waiting requests begin. Pure.
//!
//! The next slot goes to the client that holds the fewest slots. Within a client, the same rule chooses a connection, and within a connection
//! a scanned range. The requests of one such *flow* begin in the order of their deadlines. Flows that hold equally many slots take turns. So
//! all clients get the same share of a lane's time, whatever their requests cost.
//!
//! Only slots that were taken through the queue are counted. While a lane is full, that is nearly all slots.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher as _};

use tokio::time::Instant;

/// Identifies a flow: the requests of one user on one connection, and for scans, of one range. All parts are hashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlowKey {
    /// The client's host and user.
    client: u64,
    connection: u64,
    range: u64,
}

impl FlowKey {
    /// The flow of the requests without a user on one connection from `host`.
    pub fn new(host: &str, connection: u64) -> Self {
        Self { client: hash(host), connection: hash(connection), range: 0 }
    }

    /// The flow of the requests of `user` on this flow's connection.
    pub fn of_user(self, user: &str) -> Self {
        Self { client: hash((self.client, user)), ..self }
    }

    /// The same flow in a lane of one user, where all hosts count as one client.
    pub fn of_any_host(self) -> Self {
        Self { client: 0, ..self }
    }

    /// The flow of this flow's scans that end at `range_end`. The pages of one list share that key, and cost about the same.
    pub fn of_range(self, range_end: &[u8]) -> Self {
        Self { range: hash(range_end), ..self }
    }
}

/// Identifies a waiting request.
#[derive(Clone, Copy, Debug)]
pub struct QueuePosition {
    pub flow: FlowKey,
    order: QueueOrder,
}

/// A deadline and a serial number.
type QueueOrder = (Instant, u64);

/// Waiting requests, in the order that shares slots equally among their flows.
pub struct FairQueue<T> {
    /// The requests by client, connection and range.
    clients: Group<Group<Group<Requests<T>>>>,
    len: usize,
    serial: u64,
}

type Requests<T> = BTreeMap<QueueOrder, T>;

/// Members that share slots equally. A member exists while it holds a slot or has a request queued.
struct Group<T> {
    members: BTreeMap<u64, Member<T>>,
    /// The slots, turn and key of each member that has requests queued. The first entry is next.
    waiting: BTreeSet<(usize, u64, u64)>,
    last_turn: u64,
}

#[derive(Default)]
struct Member<T> {
    held: usize,
    queued: usize,
    turn: u64,
    parts: T,
}

/// What happens to one request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    Queue,
    Leave,
    Begin,
    Release,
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
        let client = self.clients.get(flow.client);
        let connection = client.and_then(|client| client.get(flow.connection));
        let own = connection.and_then(|ranges| ranges.get(flow.range)).map_or(0, BTreeMap::len);
        let siblings = client.map_or(1, Group::shares) * connection.map_or(1, Group::shares);
        self.len.min((own + 1) * siblings * self.clients.shares())
    }

    pub fn push(&mut self, flow: FlowKey, deadline: Instant, request: T) -> QueuePosition {
        (self.len, self.serial) = (self.len + 1, self.serial + 1);
        let order = (deadline, self.serial);
        self.update(flow, Step::Queue, |requests| requests.insert(order, request));
        QueuePosition { flow, order }
    }

    /// Takes out the request whose turn it is, if its client `may_begin` with the slots that it holds. Its flow then holds one more, until
    /// [`Self::release`].
    pub fn pop_if(&mut self, may_begin: impl FnOnce(usize) -> bool) -> Option<T> {
        let (client, of_client) = self.clients.first()?;
        let (connection, of_connection) = of_client.parts.first()?;
        let (range, _) = of_connection.parts.first()?;
        if !may_begin(of_client.held) {
            return None;
        }
        self.len -= 1;
        self.update(FlowKey { client, connection, range }, Step::Begin, BTreeMap::pop_first).map(|(_, request)| request)
    }

    /// Ends the slot of a request that was popped.
    pub fn release(&mut self, flow: FlowKey) {
        self.update(flow, Step::Release, |_| ());
    }

    /// Takes out the request at this position, if it still waits.
    pub fn remove(&mut self, QueuePosition { flow, order }: QueuePosition) -> Option<T> {
        if !self.clients.get(flow.client)?.get(flow.connection)?.get(flow.range)?.contains_key(&order) {
            return None;
        }
        self.len -= 1;
        self.update(flow, Step::Leave, |requests| requests.remove(&order))
    }

    fn update<R>(&mut self, flow: FlowKey, step: Step, change: impl FnOnce(&mut Requests<T>) -> R) -> R {
        self.clients.update(flow.client, step, |connections| {
            connections.update(flow.connection, step, |ranges| ranges.update(flow.range, step, change))
        })
    }
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self { clients: Group::default(), len: 0, serial: 0 }
    }
}

impl<T: Default> Group<T> {
    fn get(&self, key: u64) -> Option<&T> {
        self.members.get(&key).map(|member| &member.parts)
    }

    /// Among how many members the next slots are divided.
    fn shares(&self) -> usize {
        self.waiting.len().max(1)
    }

    fn first(&self) -> Option<(u64, &Member<T>)> {
        let &(.., key) = self.waiting.first()?;
        Some((key, self.members.get(&key)?))
    }

    fn update<R>(&mut self, key: u64, step: Step, change: impl FnOnce(&mut T) -> R) -> R {
        let member = self.members.entry(key).or_default();
        self.waiting.remove(&(member.held, member.turn, key));
        if step == Step::Begin || member.queued == 0 {
            self.last_turn += 1;
            member.turn = self.last_turn;
        }
        match step {
            Step::Queue => member.queued += 1,
            Step::Leave => member.queued -= 1,
            Step::Begin => (member.queued, member.held) = (member.queued - 1, member.held + 1),
            Step::Release => member.held -= 1,
        }
        let result = change(&mut member.parts);
        if member.queued > 0 {
            self.waiting.insert((member.held, member.turn, key));
        } else if member.held == 0 {
            self.members.remove(&key);
        }
        result
    }
}

impl<T> Default for Group<T> {
    fn default() -> Self {
        Self { members: BTreeMap::new(), waiting: BTreeSet::new(), last_turn: 0 }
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
        let first: Vec<_> = std::iter::from_fn(|| queue.pop_if(|_| true)).take(60).collect();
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
        assert_eq!([(); 2].map(|()| queue.pop_if(|_| true)), [Some("urgent"), Some("other")]);
    }

    #[test]
    fn released_slot_returns_to_the_flow_that_holds_fewest() {
        let slow = FlowKey::new("a", 1);
        for quick in [FlowKey::new("b", 2), FlowKey::new("a", 2), slow.of_range(b"locks")] {
            let mut queue = FairQueue::default();
            (0..20).for_each(|_| _ = queue.push(slow, Instant::now(), slow));
            (0..8).for_each(|_| _ = queue.pop_if(|_| true));
            for _ in 0..20 {
                queue.push(quick, Instant::now(), quick);
                assert_eq!(queue.pop_if(|_| true), Some(quick));
                queue.release(quick);
            }
            assert_eq!(queue.pop_if(|held| held < 8), None);
            while queue.pop_if(|_| true).is_some() {}
            (0..20).for_each(|_| queue.release(slow));
            assert!(queue.is_empty() && queue.clients.members.is_empty());
        }
    }

    #[test]
    fn a_request_that_leaves_takes_its_flow_along() {
        let mut queue = FairQueue::default();
        let place = queue.push(FlowKey::new("a", 1), Instant::now(), 7);
        assert_eq!([queue.remove(place), queue.remove(place), queue.pop_if(|_| true)], [Some(7), None, None]);
        assert!(queue.is_empty() && queue.clients.members.is_empty());
    }
}
