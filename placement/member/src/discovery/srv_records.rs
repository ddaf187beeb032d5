//! Members whose hosts are named by SRV records in DNS, as etcd's are: which records, and which of the hosts is this member.
//!
//! The records name no members. They say their names when they are met (`cluster::names`).

use std::net::SocketAddr;

use braid_placement::MEMBERS_MAX;
use braid_proto::url::Url;
use thiserror::Error;

use crate::cluster::MemberNames;

/// A host that a record names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SrvHost {
    /// Where its member is reached.
    pub url: Url,
    /// What that stands for; nothing if nobody knows now.
    pub addresses: Vec<SocketAddr>,
}

/// Why the records do not say who the members are.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum SrvRecordsError {
    #[error(
        "--discovery-srv: DNS has no SRV records {name}; create one for each member, or correct --discovery-srv and --discovery-srv-name"
    )]
    Nothing { name: String },
    #[error(
        "--discovery-srv: DNS has SRV records {other} but none {name}, which addresses such as {own} require; correct the records, or \
         http:// and https:// in --initial-advertise-peer-urls"
    )]
    OtherScheme { name: String, other: String, own: Url },
    #[error("--discovery-srv: DNS has {count} SRV records {name}; placement supports 1 to {max} members", max = MEMBERS_MAX)]
    Count { name: String, count: usize },
    #[error(
        "--discovery-srv: this member is at {own}, which matches no host in {name}: {hosts}; correct --initial-advertise-peer-urls or the \
         records"
    )]
    NotThere { name: String, own: Url, hosts: MemberNames },
    #[error("--discovery-srv: {name} lists this member more than once, as {hosts}; keep only one of these records")]
    Several { name: String, hosts: MemberNames },
}

/// What the records of members are called that speak TLS with each other, or do not.
pub fn name(domain: &str, service: Option<&str>, has_tls: bool) -> String {
    let tls = if has_tls { "-ssl" } else { "" };
    let service = service.map(|service| format!("-{service}")).unwrap_or_default();
    format!("_etcd-server{tls}{service}._tcp.{domain}")
}

/// The URL by which the records `name` have the member that is reached at `own`, which stands for `addresses`.
pub fn own_url(name: &str, own: &Url, addresses: &[SocketAddr], hosts: &[SrvHost]) -> Result<Url, SrvRecordsError> {
    if hosts.len() > MEMBERS_MAX {
        return Err(SrvRecordsError::Count { name: name.to_owned(), count: hosts.len() });
    }
    if let Some(host) = hosts.iter().find(|host| host.url.addr.eq_ignore_ascii_case(&own.addr)) {
        return Ok(host.url.clone());
    }
    let names = |hosts: &[&SrvHost]| {
        let urls: Vec<String> = hosts.iter().map(|host| host.url.to_string()).collect();
        MemberNames::of(urls.iter().map(String::as_str))
    };
    let is_own = |host: &&SrvHost| host.addresses.iter().any(|address| addresses.contains(address));
    match hosts.iter().filter(is_own).collect::<Vec<_>>()[..] {
        [host] => Ok(host.url.clone()),
        [] => {
            let hosts = names(&hosts.iter().collect::<Vec<_>>());
            Err(SrvRecordsError::NotThere { name: name.to_owned(), own: own.clone(), hosts })
        }
        ref several => Err(SrvRecordsError::Several { name: name.to_owned(), hosts: names(several) }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(url: &str, addresses: &[&str]) -> SrvHost {
        let addresses = addresses.iter().map(|address| address.parse().expect("an address")).collect();
        SrvHost { url: url.parse().expect("a URL"), addresses }
    }

    #[test]
    fn records_are_called_as_for_etcd() {
        assert_eq!(name("example.com", None, false), "_etcd-server._tcp.example.com");
        assert_eq!(name("example.com", None, true), "_etcd-server-ssl._tcp.example.com");
        assert_eq!(name("example.com", Some("blue"), true), "_etcd-server-ssl-blue._tcp.example.com");
    }

    #[test]
    fn a_member_knows_itself_by_name_or_by_address() {
        let hosts = [
            host("http://a.example.com:2380", &["10.0.0.1:2380"]),
            host("http://b.example.com:2380", &["10.0.0.2:2380", "[fd00::2]:2380"]),
            host("http://c.example.com:2380", &[]),
        ];
        let find = |own: &str, addresses: &[&str]| {
            let own = host(own, addresses);
            own_url("_x", &own.url, &own.addresses, &hosts).map(|url| url.to_string()).map_err(|why| why.to_string())
        };
        assert_eq!(find("http://C.example.com:2380", &[]), Ok("http://c.example.com:2380".to_owned()));
        assert_eq!(find("http://10.0.0.2:2380", &["10.0.0.2:2380"]), Ok("http://b.example.com:2380".to_owned()));
        let stranger = find("http://10.0.0.1:9", &["10.0.0.1:9"]).expect_err("it is elsewhere");
        assert!(
            stranger.contains("this member is at http://10.0.0.1:9") && stranger.contains("c.example.com"),
            "{stranger}"
        );
        let both = find("http://x:2380", &["10.0.0.1:2380", "10.0.0.2:2380"]).expect_err("it is two");
        assert!(both.contains("as http://a.example.com:2380, http://b.example.com:2380"), "{both}");
        let many = vec![hosts[0].clone(); 8];
        let many = own_url("_x", &hosts[0].url, &[], &many).expect_err("too many").to_string();
        assert!(many.contains("8 SRV records _x"), "{many}");
    }
}
