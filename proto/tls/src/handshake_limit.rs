//! Limits the handshakes in progress: for each address, so that none can keep the others out, and in total. A caller that finds no free
//! place waits for one.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// How many addresses are remembered before unused ones are forgotten: those that have no place and are not waiting for one.
const ADDRESSES_MIN: usize = 1_024;

/// The places of one port.
#[derive(Debug)]
pub struct HandshakeLimit {
    all: Arc<Semaphore>,
    of_address_max: usize,
    addresses: Mutex<AddressPermits>,
}

#[derive(Debug)]
struct AddressPermits {
    places: HashMap<IpAddr, Arc<Semaphore>>,
    /// At this number of addresses, unused ones are removed. It is twice the number that was left the last time, so that this is rare.
    forget_at: usize,
}

/// A place, which is taken until this is dropped.
#[derive(Debug)]
pub struct HandshakePermit {
    _of_address: Option<OwnedSemaphorePermit>,
    _of_all: OwnedSemaphorePermit,
}

impl HandshakeLimit {
    /// Creates `all` places, of which one address can have at most `of_address_max`.
    pub fn new(all: usize, of_address_max: usize) -> Self {
        let addresses = AddressPermits { places: HashMap::new(), forget_at: ADDRESSES_MIN };
        Self { all: Arc::new(Semaphore::new(all)), of_address_max, addresses: Mutex::new(addresses) }
    }

    /// Waits for a place for a caller at `from`; `None`: on this machine.
    pub async fn take(&self, from: Option<IpAddr>) -> HandshakePermit {
        let of_address = match from {
            Some(address) => Some(permit(self.of_address(network(address))).await),
            None => None,
        };
        HandshakePermit { _of_address: of_address, _of_all: permit(Arc::clone(&self.all)).await }
    }

    fn of_address(&self, address: IpAddr) -> Arc<Semaphore> {
        let mut addresses = self.addresses.lock().unwrap_or_else(PoisonError::into_inner);
        if addresses.places.len() >= addresses.forget_at {
            // Places that are taken or waited for also hold a reference to their address.
            addresses.places.retain(|_, places| Arc::strong_count(places) > 1);
            addresses.forget_at = ADDRESSES_MIN.max(2 * addresses.places.len());
        }
        let fresh = || Arc::new(Semaphore::new(self.of_address_max));
        Arc::clone(addresses.places.entry(address).or_insert_with(fresh))
    }
}

async fn permit(places: Arc<Semaphore>) -> OwnedSemaphorePermit {
    places.acquire_owned().await.expect("the semaphore is never closed")
}

/// The addresses that one client may have: with IPv6 a whole network (/64).
fn network(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => address,
        IpAddr::V6(address) => IpAddr::V6(Ipv6Addr::from_bits(address.to_bits() & !u128::from(u64::MAX))),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn an_address_keeps_only_itself_waiting() {
        let limit = Arc::new(HandshakeLimit::new(3, 2));
        let [greedy, again, other] =
            ["2001:db8::1", "2001:db8::2", "10.0.0.2"].map(|address| Some(address.parse().expect("an address")));
        let first = limit.take(greedy).await;
        let second = limit.take(again).await;
        let third = tokio::spawn({
            let limit = Arc::clone(&limit);
            async move { limit.take(greedy).await }
        });
        tokio::task::yield_now().await;
        let theirs = timeout(Duration::from_secs(10), limit.take(other)).await.expect("a place is free");
        assert!(!third.is_finished(), "its address has two places");
        drop((first, theirs));
        let third = timeout(Duration::from_secs(10), third).await.expect("a place is free").expect("no panic");
        drop((second, third));
        assert_eq!(limit.all.available_permits(), 3);
    }

    #[tokio::test]
    async fn addresses_without_a_place_are_forgotten() {
        let limit = HandshakeLimit::new(usize::MAX >> 3, 1);
        let held = limit.take(Some([9, 9, 9, 9].into())).await;
        for address in 0..10 * ADDRESSES_MIN as u32 {
            drop(limit.take(Some(address.to_be_bytes().into())).await);
        }
        let known = &limit.addresses.lock().unwrap().places;
        assert!(known.len() <= ADDRESSES_MIN && known.contains_key(&[9, 9, 9, 9].into()));
        drop(held);
    }
}
