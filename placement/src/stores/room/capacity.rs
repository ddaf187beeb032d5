//! The most data whose copies fit on some stores, if the copies of each region are spread over failure domains as evenly as possible.
//!
//! 1. One copy fits if the stores have enough space together.
//! 2. For several copies, the stores are divided into parts by the widest label in which they differ, or else one by one.
//! 3. Every part holds a least number of copies of all data, which is 0 if there are enough parts. That is one limit for each part.
//! 4. The remaining copies go to different parts. A large part can take one of all data, and no more. So the smallest parts have to take
//!    the rest between them, which is the last limit.
//!
//! The result is exact if no part needs two copies of a region. Otherwise it may be a little too low.

use std::collections::BTreeMap;

use braid_planner::failure_domains::{HOST, Labels};
use braid_proto::id::StoreId;

/// How many parts the name of a limit lists.
const NAMED_MAX: usize = 3;

pub struct SizedStore<'a> {
    pub id: StoreId,
    pub name: &'a str,
    pub labels: &'a Labels,
    /// The bytes of replicas that it can hold.
    pub bytes: f64,
}

/// All stores, or those of a zone, a rack or a machine, or a single one.
pub struct Domain<'a> {
    /// Such as `rack 1 in zone a`; empty: anywhere.
    place: String,
    stores: Vec<&'a SizedStore<'a>>,
}

pub struct Capacity {
    /// The size of one copy.
    pub bytes: f64,
    /// What is full at that size, for people.
    pub limited_by: String,
    /// The stores that are full at that size.
    pub stores: Vec<StoreId>,
}

/// A part that can take one more copy than it has to.
struct OpenPart {
    /// The part's capacity with that further copy.
    with_further: Capacity,
    /// The part's capacity without it; infinite if the part then holds nothing.
    bytes_without: f64,
}

impl<'a> Domain<'a> {
    pub fn all(stores: &'a [SizedStore<'a>]) -> Self {
        Self { place: String::new(), stores: stores.iter().collect() }
    }

    fn name(&self) -> String {
        match &self.stores[..] {
            [store] => self.locate(format!("store {}", store.id.with_name(store.name))),
            _ if self.place.is_empty() => "all stores".to_owned(),
            _ => self.place.clone(),
        }
    }

    /// The full name of something in this domain.
    fn locate(&self, name: String) -> String {
        if self.place.is_empty() { name } else { format!("{name} in {}", self.place) }
    }

    /// The parts over which `copies` are spread, and the labels that divide those further. A store without the label may be in any part,
    /// so it gets no replicas while there are enough parts. If there are too few, that label does not count.
    fn split<'l>(&self, labels: &'l [&'l str], copies: usize) -> (Vec<Self>, &'l [&'l str]) {
        for (at, label) in labels.iter().copied().enumerate() {
            let mut groups: BTreeMap<&String, Vec<&'a SizedStore<'a>>> = BTreeMap::new();
            for store in self.stores.iter().copied() {
                if let Some(value) = store.labels.get(label) {
                    groups.entry(value).or_default().push(store);
                }
            }
            let are_all_labelled = groups.values().map(Vec::len).sum::<usize>() == self.stores.len();
            if groups.len() >= copies || (groups.len() > 1 && are_all_labelled) {
                let parts = groups.into_iter().map(|(value, stores)| {
                    let place = match (label == HOST, stores.len()) {
                        (true, 1) => self.place.clone(),
                        (true, _) => self.locate(format!("machine {value}")),
                        (false, _) => self.locate(format!("{label} {value}")),
                    };
                    Self { place, stores }
                });
                return (parts.collect(), &labels[at + 1..]);
            }
        }
        (self.stores.iter().map(|store| Self { place: self.place.clone(), stores: vec![*store] }).collect(), &[])
    }
}

/// The capacity of `domain` for `copies` of each region. The domain must have at least that many stores.
pub fn of<'l>(domain: &Domain<'_>, labels: &'l [&'l str], copies: usize) -> Capacity {
    if copies <= 1 {
        return Capacity {
            bytes: domain.stores.iter().map(|store| store.bytes).sum(),
            limited_by: domain.name(),
            stores: domain.stores.iter().map(|store| store.id).collect(),
        };
    }
    let (parts, labels) = domain.split(labels, copies);
    let held_with = |most: usize| parts.iter().map(|part| part.stores.len().min(most)).sum::<usize>();
    let most = (1..copies).find(|most| held_with(*most) >= copies).unwrap_or(copies);
    let (mut limits, mut open) = (Vec::new(), Vec::new());
    for part in &parts {
        let least = part.stores.len().min(most - 1);
        let with_least = (least > 0).then(|| of(part, labels, least));
        if part.stores.len() >= most {
            let bytes_without = with_least.as_ref().map_or(f64::INFINITY, |capacity| capacity.bytes);
            open.push(OpenPart { with_further: of(part, labels, most), bytes_without });
        }
        limits.extend(with_least);
    }
    let shared = of_further_copies(domain, open, copies - held_with(most - 1));
    let lowest = shared.into_iter().chain(limits).min_by(|one, other| one.bytes.total_cmp(&other.bytes));
    lowest.expect("either every part holds a copy, or the parts together hold all as further copies")
}

/// The most data of which the `open` parts of `domain` can take `further` copies, at most one each. `None`: that is no limit.
///
/// A part that holds a further copy of `x` of the `data` is full at `x / with_further + (data - x) / without = 1`. That gives
/// `x = with_further * weight - data * (weight - 1)`, where `weight = 1 / (1 - with_further / without)`.
fn of_further_copies(domain: &Domain<'_>, mut open: Vec<OpenPart>, further: usize) -> Option<Capacity> {
    // The copies that are left for the smallest parts, if each of the others takes a whole one.
    let (mut bytes, mut copies) = (0.0, further as f64 - open.len() as f64);
    open.retain(|part| part.with_further.bytes < part.bytes_without);
    open.sort_by(|one, other| one.with_further.bytes.total_cmp(&other.with_further.bytes));
    let mut lowest: Option<(f64, usize)> = None;
    for (at, part) in open.iter().enumerate() {
        let weight = 1.0 / (1.0 - part.with_further.bytes / part.bytes_without);
        bytes += part.with_further.bytes * weight;
        copies += weight;
        // Parts that fill at the same time are all named, because enlarging one of them adds no room.
        if copies > 0.0 && lowest.is_none_or(|(lowest, _)| bytes / copies <= lowest) {
            lowest = Some((bytes / copies, at));
        }
    }
    let (bytes, last) = lowest?;
    let full = open[..=last].iter().map(|part| &part.with_further);
    let stores: Vec<StoreId> = full.clone().flat_map(|part| part.stores.iter().copied()).collect();
    let limited_by = match stores.len() == domain.stores.len() {
        true => domain.name(),
        false => list(full.map(|part| part.limited_by.as_str()).collect()),
    };
    Some(Capacity { bytes, limited_by, stores })
}

/// `a, b, c and 2 more`. The names are sorted, so that the text stays the same while sizes change.
fn list(mut names: Vec<&str>) -> String {
    names.sort_unstable();
    match names.split_at_checked(NAMED_MAX) {
        Some((named, more)) if !more.is_empty() => format!("{} and {} more", named.join(", "), more.len()),
        _ => names.join(", "),
    }
}
