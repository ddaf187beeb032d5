//! The address of a store whose flags name none: the one from which this machine reaches placement, with the first free port.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use anyhow::{Result, bail};
use braid_world::world;

use crate::args::types::Url;
use crate::listen::{BoundPorts, ListenError};
use crate::security::Security;

/// The usual port for other processes of the cluster.
pub const PORT: u16 = 2380;
/// The distance between the ports that are tried. The ports right after the usual one often serve metrics.
const PORT_STEP: u16 = 10;
const PORT_MAX: u16 = 2990;

/// This machine's address on the route to the first of `members` that has one, as the host of a URL.
pub async fn host_towards(members: &[String]) -> Result<String> {
    for member in members {
        let mut addresses: Vec<SocketAddr> = world::look_up(member).await.unwrap_or_default();
        // The same choice at every start.
        addresses.sort_unstable();
        if let Some(own) = addresses.into_iter().find_map(|address| source_for(address).ok()) {
            return Ok(host_of(own));
        }
    }
    bail!(
        "cannot choose an address for this store, because there is no route to {}; correct \
         --placement-endpoints, or specify --listen-peer-urls",
        members.join(", ")
    )
}

/// Listens at the host of `url`: on the `saved` port, or else on the first free one. Puts the port into `url`, and returns it.
pub async fn bind_free(url: &mut Url, saved: Option<u16>, security: &Security) -> Result<(BoundPorts, u16)> {
    let mut port = saved.unwrap_or(PORT);
    loop {
        url.addr = format!("{}:{port}", url.host());
        match BoundPorts::bind("--listen-peer-urls", std::slice::from_ref(url), security.peer_port()).await {
            Err(ListenError::InUse { .. }) if saved.is_none() && port < PORT_MAX => port += PORT_STEP,
            bound => return Ok((bound?, port)),
        }
    }
}

/// Connecting a UDP socket only looks up the route. Nothing is sent.
fn source_for(target: SocketAddr) -> io::Result<IpAddr> {
    let any: IpAddr = if target.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(target)?;
    Ok(socket.local_addr()?.ip())
}

fn host_of(address: IpAddr) -> String {
    match address {
        _ if address.is_loopback() => "localhost".to_owned(),
        IpAddr::V4(address) => address.to_string(),
        IpAddr::V6(address) => format!("[{address}]"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_first_member_with_a_route_decides() {
        let members = ["no port".to_owned(), "127.0.0.1:1".to_owned()];
        assert_eq!(host_towards(&members).await.expect("a route"), "localhost");
        let rejected = host_towards(&members[..1]).await.expect_err("no route").to_string();
        assert!(rejected.contains("--listen-peer-urls"), "{rejected}");
    }

    #[test]
    fn hosts_are_written_as_in_urls() {
        let hosts = ["10.0.0.4", "fd00::4", "::1"].map(|text| host_of(text.parse().expect("an address")));
        assert_eq!(hosts, ["10.0.0.4", "[fd00::4]", "localhost"]);
    }
}
