//! The IP addresses of simulated computers, and the DNS that knows them by name. A computer may lose its address and get another one, which
//! someone else has had. DNS learns of that only when it is told, and may be slow or dead.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use tokio::time::sleep;

use crate::net::ComputerId;
use crate::{computers, server};

/// How DNS answers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Dns {
    /// At once.
    #[default]
    Works,
    /// After this time, with what it knew when it was asked.
    Slow(Duration),
    /// Not at all.
    Dead,
}

/// When a look-up gives up: the C library asks twice, and waits five seconds each time.
const GIVEN_UP: Duration = Duration::from_secs(10);
/// Numbers that no computer has, so that their addresses are unused at first. They are few, so that addresses are used again.
const SPARE: [ComputerId; 2] = [101, 102];

#[derive(Default)]
struct AddressTable {
    /// Computers that have lost their first address, and the one that they have now.
    moved: BTreeMap<ComputerId, Option<IpAddr>>,
    /// What DNS says about them, if that is not their first address.
    published: BTreeMap<ComputerId, IpAddr>,
    dns: Dns,
    /// When the last look-up that each computer has begun ends.
    look_ups_end: BTreeMap<ComputerId, Duration>,
}

thread_local! {
    static ADDRESSES: RefCell<AddressTable> = RefCell::default();
}

/// Every computer has its first address, and DNS works.
pub fn begin() {
    ADDRESSES.take();
}

fn first(computer: ComputerId) -> IpAddr {
    Ipv4Addr::new(10, 0, 0, computer as u8).into()
}

/// The address of a computer; `None`: it has vanished.
pub fn of(computer: ComputerId) -> Option<IpAddr> {
    ADDRESSES.with_borrow(|addresses| addresses.moved.get(&computer).copied()).unwrap_or(Some(first(computer)))
}

/// The computer that has `ip` now.
pub fn owner(ip: IpAddr) -> Option<ComputerId> {
    (0..SPARE[0]).find(|computer| of(*computer) == Some(ip))
}

/// The addresses that a computer can be given.
pub fn unused() -> Vec<IpAddr> {
    let left: Vec<ComputerId> = ADDRESSES.with_borrow(|addresses| addresses.moved.keys().copied().collect());
    SPARE.into_iter().chain(left).map(first).filter(|ip| owner(*ip).is_none()).collect()
}

/// Gives a computer an unused address, or takes its address away. DNS is not told.
pub fn give(computer: ComputerId, ip: Option<IpAddr>) {
    assert_eq!(ip.and_then(owner), None, "{ip:?} is in use");
    ADDRESSES.with_borrow_mut(|addresses| _ = addresses.moved.insert(computer, ip));
}

/// Tells DNS the address of a computer, if it has one.
pub fn publish(computer: ComputerId) {
    let record = of(computer).map(|ip| (computer, ip));
    ADDRESSES.with_borrow_mut(|addresses| addresses.published.extend(record));
}

/// From now on, look-ups are answered like this.
pub fn set_dns(dns: Dns) {
    ADDRESSES.with_borrow_mut(|addresses| addresses.dns = dns);
}

/// Asks DNS.
pub async fn look_up(host: String) -> io::Result<Vec<IpAddr>> {
    let computer = server::number(&host).ok_or_else(|| io::Error::other("Name or service not known"))?;
    let (dns, ip) = ADDRESSES.with_borrow(|addresses| (addresses.dns, addresses.published.get(&computer).copied()));
    match dns {
        Dns::Works => {}
        Dns::Slow(time) => wait_for_dns(time).await,
        Dns::Dead => {
            wait_for_dns(GIVEN_UP).await;
            return Err(io::Error::other("Temporary failure in name resolution"));
        }
    }
    Ok(vec![ip.unwrap_or(first(computer))])
}

/// Whether a look-up of `computer` still waits for DNS that was slow or dead when it began.
pub fn is_looking_up(computer: ComputerId) -> bool {
    ADDRESSES.with_borrow(|addresses| addresses.look_ups_end.get(&computer) >= Some(&computers::elapsed()))
}

async fn wait_for_dns(time: Duration) {
    let computer = computers::current().expect("only computers look names up");
    ADDRESSES.with_borrow_mut(|addresses| {
        let end = addresses.look_ups_end.entry(computer).or_default();
        *end = (computers::elapsed() + time).max(*end);
    });
    sleep(time).await;
}
