//! What a member is told about itself and the others.

use std::path::Path;

use braid_proto::url::Url;

use crate::cluster::known_cluster::KnownCluster;
use crate::cluster::restart;
use crate::data_dir::identity::DataDirIdentity;
use crate::data_dir::members;

/// The settings of a member. Errors name the flags that they come from.
#[derive(Clone, Debug, Default)]
pub struct MemberSettings {
    /// Tells it apart from the others, for ever.
    pub name: String,
    /// Its cluster ports. Must not be empty.
    pub listen_peer_urls: Vec<Url>,
    /// Where the others reach it.
    pub initial_advertise_peer_urls: Vec<Url>,
    /// `NAME=URL,...`.
    pub initial_cluster: Option<String>,
    /// Tells apart clusters with the same members.
    pub initial_cluster_token: String,
    /// Whether this start may create the cluster.
    pub is_new: bool,
    /// Continue without the other members.
    pub force_new_cluster: bool,
    /// Whether members register in another cluster to find each other.
    pub has_discovery_endpoints: bool,
    /// The name of the new cluster there.
    pub discovery_token: Option<String>,
    /// The domain whose SRV records name the members.
    pub discovery_srv: Option<String>,
    /// The name of the cluster in those records.
    pub discovery_srv_name: Option<String>,
    /// The members by its data directory. Set only by [`Self::load_saved`], and then it has `name`.
    pub known_cluster: Option<KnownCluster>,
    /// `--name`, if the directory has another one.
    pub ignored_name: Option<String>,
}

impl MemberSettings {
    /// Adds what the data directory at `path` remembers. A directory that cannot be read adds nothing: opening it says what is wrong.
    pub fn load_saved(&mut self, path: &Path) {
        if let (Ok(Some(identity)), Ok(Some(known_cluster))) = (DataDirIdentity::read(path), members::load(path)) {
            restart::continue_as(self, identity.name(), known_cluster);
        }
    }
}

#[cfg(test)]
impl MemberSettings {
    /// From pairs of a flag and its value, with the program's defaults.
    pub(crate) fn of_flags(flags: &str) -> Self {
        let words: Vec<&str> = flags.split_whitespace().collect();
        let given = |flag: &str| words.chunks(2).rfind(|pair| pair[0] == flag).map(|pair| pair[1].to_owned());
        let or = |flag: &str, default: &str| given(flag).unwrap_or_else(|| default.to_owned());
        let urls = |list: String| list.split_terminator(',').map(|url| url.parse().unwrap()).collect::<Vec<Url>>();
        Self {
            name: or("--name", "default"),
            listen_peer_urls: urls(or("--listen-peer-urls", "http://localhost:2380")),
            initial_advertise_peer_urls: urls(or("--initial-advertise-peer-urls", "")),
            initial_cluster: given("--initial-cluster"),
            initial_cluster_token: or("--initial-cluster-token", "braid-cluster"),
            is_new: or("--initial-cluster-state", "new") == "new",
            has_discovery_endpoints: given("--discovery-endpoints").is_some(),
            discovery_token: given("--discovery-token"),
            discovery_srv: given("--discovery-srv"),
            discovery_srv_name: given("--discovery-srv-name"),
            ..Self::default()
        }
    }
}
