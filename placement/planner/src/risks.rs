//! What an administrator's order would do, and its risks. Commands and the console only print the result. Placement adds whether the data
//! fits afterwards, by its model of the room.
//!
//! The input is the lists that the admin service shows, not the planner's own map.

use std::collections::BTreeMap;

use braid_control::pb::dry_run_request::Order;
use braid_control::pb::{DryRunResponse, MemberState, RegionState, Risk, Setting, StoreState};
use braid_proto::id::StoreId;
use braid_proto::pb::store_stats::Full;
use braid_proto::pb::{Peer, Region, RegionReport};

use crate::failure_domains::Labels;

mod drain;
#[cfg(test)]
mod fixture;
mod region_plan;
mod removal;
pub mod stop;

/// The severity of a risk that needs a confirmation.
pub const ERROR: &str = "error";
/// The severity of a risk with which a script may continue.
pub const WARNING: &str = "warning";
/// How many regions or processes a text names.
const NAMED_MAX: usize = 5;

/// What a risk is about. Programs rely on the names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RiskKind {
    Quorum,
    UnknownRegions,
    TooFewStores,
    Space,
    FailureDomain,
    FewerReplicas,
    DataLoss,
    Irreversible,
}

impl RiskKind {
    fn name(self) -> &'static str {
        match self {
            Self::Quorum => "quorum",
            Self::UnknownRegions => "unknown_regions",
            Self::TooFewStores => "too_few_stores",
            Self::Space => "space",
            Self::FailureDomain => "failure_domain",
            Self::FewerReplicas => "fewer_replicas",
            Self::DataLoss => "data_loss",
            Self::Irreversible => "irreversible",
        }
    }

    /// A risk of this kind that needs a confirmation.
    pub fn error(self, text: String) -> Risk {
        Risk { severity: ERROR.to_owned(), kind: self.name().to_owned(), text, ..Risk::default() }
    }

    /// A risk of this kind with which a script may continue.
    pub fn warning(self, text: String) -> Risk {
        Risk { severity: WARNING.to_owned(), ..self.error(text) }
    }
}

/// The state of the cluster against which an order is judged.
#[derive(Debug)]
pub struct ClusterLists {
    members: Vec<MemberState>,
    stores: BTreeMap<StoreId, StoreState>,
    regions: Vec<RegionState>,
    /// The replication factor.
    replicas: usize,
    location_labels: Vec<String>,
}

impl ClusterLists {
    /// `members` is needed only to judge a stop or the removal of a store.
    ///
    /// # Errors
    /// A setting is missing or cannot be parsed.
    pub fn new(
        members: Vec<MemberState>,
        stores: Vec<StoreState>,
        regions: Vec<RegionState>,
        settings: &[Setting],
    ) -> Result<Self, String> {
        let by_id = |state: StoreState| Some((StoreId(state.store.as_ref()?.id), state));
        let location_labels: String = setting(settings, "location-labels")?;
        Ok(Self {
            members,
            stores: stores.into_iter().filter_map(by_id).collect(),
            regions,
            replicas: setting(settings, "replicas")?,
            location_labels: location_labels.split_terminator(',').map(str::to_owned).collect(),
        })
    }

    /// The effect and the risks of `order`. Whether placement accepts the order at all is checked where it is carried out.
    pub fn judge(&self, order: &Order) -> DryRunResponse {
        let judged = match order {
            Order::Stop(stop) => stop::risks(self, stop).map(|risks| (String::new(), risks)),
            Order::Drain(drain) => {
                Ok(drain::judge(self, &Vec::from_iter(drain.store_ids.iter().copied().map(StoreId))))
            }
            Order::StoreRemove(remove) => Ok(removal::of_store(self, StoreId(remove.store_id))),
            Order::RegionPlan(request) => region_plan::judge(self, request),
            Order::SetReplicas(set) => Ok(removal::of_replicas(self, set.replicas as usize)),
            Order::AddStores(_) => Ok(Default::default()),
        };
        match judged {
            Ok((effect, risks)) => DryRunResponse { effect, risks, ..DryRunResponse::default() },
            Err(failed) => DryRunResponse { failed, ..DryRunResponse::default() },
        }
    }

    /// `name (s3)`.
    fn title(&self, id: StoreId) -> String {
        id.with_name(self.stores.get(&id).map_or("", |store| &store.name))
    }

    fn reports(&self) -> impl Iterator<Item = (&Region, &RegionReport)> {
        let reports = self.regions.iter().filter_map(|state| state.report.as_ref());
        reports.filter_map(|report| Some((report.region.as_ref()?, report)))
    }

    /// The stores that are neither removed nor being drained.
    fn in_use(&self) -> impl Iterator<Item = (StoreId, &StoreState)> {
        let stores = self.stores.iter().map(|(id, store)| (*id, store));
        stores.filter(|(_, store)| !is_removed(store) && store.drain.is_none())
    }

    /// Whether a peer's store is up, and its leader has no complaint about it.
    fn is_healthy(&self, report: &RegionReport, peer: &Peer) -> bool {
        self.stores.get(&StoreId(peer.store_id)).is_some_and(is_up)
            && !report.down_peers.contains(&peer.id)
            && !report.catching_up.contains(&peer.id)
    }

    fn location(&self, id: StoreId) -> Labels {
        self.stores.get(&id).map(|state| state.location.clone().into_iter().collect()).unwrap_or_default()
    }
}

fn setting<T: std::str::FromStr>(settings: &[Setting], name: &str) -> Result<T, String> {
    let value = settings.iter().find(|setting| setting.name == name).and_then(|setting| setting.value.parse().ok());
    value.ok_or_else(|| format!("placement reports no valid setting {name}"))
}

fn is_in_process_of(store: &StoreState, member: &MemberState) -> bool {
    store.store.as_ref().is_some_and(|store| store.peer_addr == member.peer_addr)
}

fn is_up(store: &StoreState) -> bool {
    store.state == "up"
}

fn is_removed(store: &StoreState) -> bool {
    store.state == "removed"
}

fn is_full(store: &StoreState) -> bool {
    store.stats.as_ref().is_some_and(|stats| stats.full() != Full::NotFull)
}

fn voters(region: &Region) -> impl Iterator<Item = &Peer> {
    region.peers.iter().filter(|peer| !peer.learner)
}

/// The first few `items`, and the number of the others.
fn listed(items: impl ExactSizeIterator<Item = String>, separator: &str) -> String {
    let more = items.len().saturating_sub(NAMED_MAX);
    let mut named: Vec<String> = items.take(NAMED_MAX).collect();
    named.extend((more > 0).then(|| format!("{more} more")));
    named.join(separator)
}
