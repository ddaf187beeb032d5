//! The busiest clients, users, prefixes, keys and watches.
//!
//! 1. Each request has a [cost](RequestUsage::cost). It is sampled with a probability in proportion to that, and then counts for those that
//!    were not ([`weight`]). So no large list is missed, and most small requests touch no shared state.
//! 2. The first requests of a step are all sampled. The more samples it has, the rarer they become ([`LoadSketches::stride`]).
//! 3. Each list is a Space-Saving sketch: when it is full, the lower half is dropped, and newcomers rank as if they had been the best of
//!    those. So a source with a large share gets in, however late it begins.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use braid_proto::pb::{LoadSource, LoadSources};
use bytes::Bytes;

/// Keys and names are cut to this length.
pub const NAME_BYTES_MAX: usize = 256;
/// Sources in a sketch.
const TRACKED_MAX: usize = 256;
/// Sources in each list of one proxy's step.
const REPORTED_MAX: usize = 16;
/// Sources in each merged list.
const MERGED_MAX: usize = 64;
/// Sources in the list of users, reported or merged. Tenants are users, and a cluster may have many with similar loads.
const USERS_MAX: usize = 128;
/// So many of the [`lists`], the first ones, keep clients apart.
const CLIENT_LISTS: usize = 3;
/// The index of the users among the [`lists`].
const USER_LIST: usize = 3;
/// So many requests of a step are counted exactly.
const EXACT_SAMPLES: u64 = 256;
/// Requests of this cost are always sampled, and one small put in 256.
const STRIDE_MAX: u64 = 25_600;

/// What a request did, or what a watch was sent. See [`LoadSource`].
#[derive(Clone, Copy, Debug, Default)]
pub struct RequestUsage {
    /// Requests, or responses of a watch.
    pub requests: u64,
    /// Keys that were read or deleted, or events.
    pub keys: u64,
    /// The puts of a transaction after its first.
    pub further_puts: u64,
    /// Bytes in both directions.
    pub bytes: u64,
    pub took_us: u64,
    /// How long stores scanned for it. A sort reads many more keys than it returns, and so does a list that times out.
    pub scan_us: u64,
    /// Whether it wrote or tried to.
    pub is_write: bool,
    /// Whether another write was in its way.
    pub is_conflict: bool,
    pub is_watch: bool,
}

impl RequestUsage {
    /// A rough estimate of the work in all servers. It leaves waits out, or the victims of a busy client would look busy themselves.
    pub fn cost(&self) -> u64 {
        match (self.is_watch, self.is_write) {
            (true, _) => 3 * self.requests + self.bytes / 256,
            (false, true) => 100 * self.requests + 25 * self.further_puts + 2 * self.keys + self.bytes / 64,
            (false, false) => 25 * self.requests + (2 * self.keys).max(self.scan_us) + self.bytes / 256,
        }
    }

    fn weighted(&self, weight: u64) -> LoadSource {
        LoadSource {
            cost: self.cost() * weight,
            requests: self.requests * weight,
            writes: u64::from(self.is_write) * weight,
            conflicts: u64::from(self.is_conflict) * weight,
            keys: self.keys * weight,
            bytes: self.bytes * weight,
            took_us: self.took_us * weight,
            ..LoadSource::default()
        }
    }
}

/// What a sample is counted under. Empty names are left out.
#[derive(Clone, Copy, Debug, Default)]
pub struct SampleLabels<'a> {
    /// The client's host. With the user, that is the client.
    pub client: &'a str,
    pub user: &'a str,
    /// The gRPC method.
    pub method: &'a str,
    /// The key, as in etcd's requests.
    pub key: &'a [u8],
    /// The end of the range, as in etcd's requests.
    pub range_end: &'a [u8],
}

/// For how many requests one of this cost counts; `None` if it is not sampled. `serial` differs between requests. It is hashed, because a
/// client that alternates between two requests must not have only one of them sampled.
pub fn weight(cost: u64, stride: u64, serial: u64) -> Option<u64> {
    const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;
    let weight = (stride / cost.max(1)).max(1);
    let hash = (0..3).fold(serial, |hash, _| (hash ^ (hash >> 32)).wrapping_mul(GOLDEN_RATIO));
    hash.checked_mul(weight).map(|_| weight)
}

/// The load of one proxy in one step.
#[derive(Debug, Default)]
pub struct LoadSketches {
    samples: u64,
    total: LoadSource,
    watch_total: Option<LoadSource>,
    clients: Sketch,
    users: Sketch,
    prefixes: Sketch,
    client_prefixes: Sketch,
    keys: Sketch,
    watches: Sketch,
    unread: Sketch,
}

impl LoadSketches {
    /// The mean cost between two samples from now on.
    pub fn stride(&self) -> u64 {
        (4 * self.samples.saturating_sub(EXACT_SAMPLES)).min(STRIDE_MAX)
    }

    /// Counts a sample `weight` times.
    pub fn add(&mut self, names: &SampleLabels<'_>, usage: &RequestUsage, weight: u64) {
        let mut load = usage.weighted(weight);
        if usage.is_watch {
            self.watches.add(names.key, names.range_end, names, &load);
            add_figures(self.watch_total.get_or_insert_default(), &load);
            // In all other lists, these are requests that clients made, and keys that they read.
            (load.requests, load.keys) = (0, 0);
        } else if usage.is_write && names.range_end.is_empty() {
            self.keys.add(names.key, b"", names, &load);
        }
        self.clients.add_for_client(names.client.as_bytes(), names, &load);
        self.client_prefixes.add_for_client(prefix(names.key), names, &load);
        self.users.add(names.user.as_bytes(), b"", names, &load);
        self.prefixes.add(prefix(names.key), b"", names, &load);
        add_figures(&mut self.total, &load);
        self.samples += 1;
    }

    /// Counts a sample that was [added](Self::add) for one more of the keys that it writes.
    pub fn add_key(&mut self, names: &SampleLabels<'_>, usage: &RequestUsage, weight: u64) {
        self.keys.add(names.key, b"", names, &usage.weighted(weight));
    }

    /// Counts a watch stream that its client has not read for `seconds`, in which `bytes` waited. See [`LoadSources::unread`].
    pub fn add_unread(&mut self, names: &SampleLabels<'_>, seconds: u64, bytes: u64) {
        let load = LoadSource { requests: seconds, cost: seconds * bytes, ..LoadSource::default() };
        self.unread.add_for_client(names.client.as_bytes(), names, &load);
    }

    /// The busiest sources.
    pub fn into_sources(mut self) -> LoadSources {
        // Of many keys that are written once, some are sampled, and would seem to be written often.
        self.keys.entries.retain(|_, entry| entry.samples > 2 || entry.samples == entry.source.requests);
        let mut sources = LoadSources {
            total: (self.samples > 0 || !self.unread.entries.is_empty()).then_some(self.total),
            watch_total: self.watch_total,
            clients: self.clients.into_list(),
            users: self.users.into_list(),
            prefixes: self.prefixes.into_list(),
            client_prefixes: self.client_prefixes.into_list(),
            keys: self.keys.into_list(),
            watches: self.watches.into_list(),
            unread: self.unread.into_list(),
        };
        truncate(&mut sources, REPORTED_MAX);
        sources
    }
}

/// Adds the load of another proxy or step. The lists stay bounded.
pub fn merge(sum: &mut LoadSources, more: &LoadSources) {
    let LoadSources { total, watch_total, clients, unread, client_prefixes, users, prefixes, keys, watches } = more;
    total.iter().for_each(|total| add_figures(sum.total.get_or_insert_default(), total));
    watch_total.iter().for_each(|total| add_figures(sum.watch_total.get_or_insert_default(), total));
    let others = [clients, unread, client_prefixes, users, prefixes, keys, watches];
    for (at, (list, other)) in lists(sum).into_iter().zip(others).enumerate() {
        other.iter().take(USERS_MAX).for_each(|source| merge_source(list, source, at < CLIENT_LISTS));
    }
    truncate(sum, MERGED_MAX);
}

/// The part of `total` that is in none of the `listed` sources.
pub fn others(total: &LoadSource, listed: &[LoadSource]) -> LoadSource {
    let rest = |figure: fn(&LoadSource) -> u64| listed.iter().map(figure).fold(figure(total), u64::saturating_sub);
    LoadSource {
        cost: rest(|source| source.cost),
        requests: rest(|source| source.requests),
        writes: rest(|source| source.writes),
        conflicts: rest(|source| source.conflicts),
        keys: rest(|source| source.keys),
        bytes: rest(|source| source.bytes),
        ..LoadSource::default()
    }
}

/// Orders each list by cost, and keeps its first `count` sources, or [`USERS_MAX`] users.
fn truncate(sources: &mut LoadSources, count: usize) {
    for (at, list) in lists(sources).into_iter().enumerate() {
        list.sort_by_key(|source| Reverse(source.cost));
        list.truncate(if at == USER_LIST { USERS_MAX } else { count });
        list.shrink_to_fit();
    }
}

/// As much of a key or name as is kept.
pub fn cut(name: &[u8]) -> &[u8] {
    &name[..name.len().min(NAME_BYTES_MAX)]
}

/// The same for the name of a user.
pub fn cut_text(name: &str) -> String {
    String::from_utf8_lossy(cut(name.as_bytes())).into_owned()
}

/// The prefix that `key` counts under. See [`LoadSources::prefixes`].
pub fn prefix(key: &[u8]) -> &[u8] {
    let key = cut(key);
    let later_bytes = || key.iter().enumerate().skip(1);
    let slash = later_bytes().filter(|(_, byte)| **byte == b'/').take(2).last().map(|(at, _)| at + 1);
    let word = || later_bytes().find(|(_, byte)| byte.is_ascii_digit() || !byte.is_ascii_graphic()).map(|(at, _)| at);
    &key[..slash.or_else(word).unwrap_or(key.len())]
}

pub fn lists(sources: &mut LoadSources) -> [&mut Vec<LoadSource>; 7] {
    let LoadSources { total: _, watch_total: _, clients, unread, client_prefixes, users, prefixes, keys, watches } =
        sources;
    [clients, unread, client_prefixes, users, prefixes, keys, watches]
}

#[derive(Debug, Default)]
struct Sketch {
    /// By the hash of their names, so that a lookup copies nothing.
    entries: BTreeMap<u64, SketchEntry>,
    /// The highest rank that was dropped.
    floor: u64,
}

#[derive(Debug, Default)]
struct SketchEntry {
    /// What was counted since it entered the sketch.
    source: LoadSource,
    /// The most that it can have cost in this step.
    rank: u64,
    samples: u64,
    /// See [`vote`].
    client_lead: u64,
    method_lead: u64,
}

impl Sketch {
    fn add(&mut self, name: &[u8], range_end: &[u8], names: &SampleLabels<'_>, load: &LoadSource) {
        self.add_for(["", ""], name, range_end, names, load);
    }

    fn add_for_client(&mut self, name: &[u8], names: &SampleLabels<'_>, load: &LoadSource) {
        self.add_for([names.client, names.user], name, b"", names, load);
    }

    /// Sources with the same name are kept apart if `owner`, a host and a user, differs.
    fn add_for(
        &mut self,
        owner: [&str; 2],
        name: &[u8],
        range_end: &[u8],
        names: &SampleLabels<'_>,
        load: &LoadSource,
    ) {
        if name.is_empty() {
            return;
        }
        if self.entries.len() >= TRACKED_MAX {
            self.drop_lower_half();
        }
        let (name, range_end, rank) = (cut(name), cut(range_end), self.floor);
        let mut hasher = DefaultHasher::new();
        (owner, name, range_end).hash(&mut hasher);
        let entry = self.entries.entry(hasher.finish()).or_insert_with(|| {
            let (name, range_end) = (Bytes::copy_from_slice(name), Bytes::copy_from_slice(range_end));
            SketchEntry {
                source: LoadSource { name, range_end, ..LoadSource::default() },
                rank,
                ..SketchEntry::default()
            }
        });
        add_figures(&mut entry.source, load);
        entry.rank += load.cost;
        entry.samples += 1;
        let (source, user) = (&mut entry.source, cut_text(names.user));
        if vote(source.client == names.client && source.user == user, &mut entry.client_lead, load.cost) {
            (source.client, source.user) = (names.client.to_owned(), user);
        }
        if vote(source.method == names.method, &mut entry.method_lead, load.cost) {
            names.method.clone_into(&mut source.method);
        }
    }

    fn drop_lower_half(&mut self) {
        let mut ranks: Vec<(u64, u64)> = self.entries.iter().map(|(hash, entry)| (entry.rank, *hash)).collect();
        let median = *ranks.select_nth_unstable(TRACKED_MAX / 2).1;
        self.entries.retain(|hash, entry| (entry.rank, *hash) > median);
        self.floor = median.0;
    }

    fn into_list(self) -> Vec<LoadSource> {
        self.entries.into_values().map(|entry| entry.source).collect()
    }
}

/// A step of Boyer and Moore's majority vote: a candidate with more than half of all votes ends up as the leader. Returns whether this
/// candidate replaces the leader.
fn vote(is_leader: bool, lead: &mut u64, votes: u64) -> bool {
    let takes_over = !is_leader && votes > *lead;
    *lead = if is_leader { *lead + votes } else { lead.abs_diff(votes) };
    takes_over
}

fn merge_source(list: &mut Vec<LoadSource>, source: &LoadSource, is_client: bool) {
    let is_same = |known: &LoadSource| {
        (&known.name, &known.range_end) == (&source.name, &source.range_end)
            && (!is_client || (&known.client, &known.user) == (&source.client, &source.user))
    };
    match list.iter_mut().find(|known| is_same(known)) {
        Some(known) => {
            if source.cost > known.cost {
                known.client.clone_from(&source.client);
                known.user.clone_from(&source.user);
                known.method.clone_from(&source.method);
            }
            add_figures(known, source);
        }
        None => {
            // Copies, because shared bytes would keep the whole report in memory.
            let [name, range_end] = [&source.name, &source.range_end].map(|name| Bytes::copy_from_slice(cut(name)));
            list.push(LoadSource { name, range_end, ..source.clone() });
        }
    }
}

fn add_figures(sum: &mut LoadSource, more: &LoadSource) {
    sum.cost = sum.cost.saturating_add(more.cost);
    sum.requests = sum.requests.saturating_add(more.requests);
    sum.writes = sum.writes.saturating_add(more.writes);
    sum.conflicts = sum.conflicts.saturating_add(more.conflicts);
    sum.keys = sum.keys.saturating_add(more.keys);
    sum.bytes = sum.bytes.saturating_add(more.bytes);
    sum.took_us = sum.took_us.saturating_add(more.took_us);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_lister_and_a_contended_key_stand_out_among_many() {
        let (mut sketches, mut serial) = (LoadSketches::default(), 0);
        let mut offer = |client: &str, method: &str, key: &str, usage: RequestUsage| {
            serial += 1;
            if let Some(weight) = weight(usage.cost(), sketches.stride(), serial) {
                sketches.add(
                    &SampleLabels { client, method, key: key.as_bytes(), ..SampleLabels::default() },
                    &usage,
                    weight,
                );
            }
        };
        let put = RequestUsage { requests: 1, is_write: true, ..RequestUsage::default() };
        for at in 0..100_000_u32 {
            offer(&format!("writer {}", at % 5_000), "Put", &format!("/app/data/{at}"), put);
            if at >= 80_000 {
                offer(&format!("rival {}", at % 8), "Txn", "/leader", RequestUsage { is_conflict: true, ..put });
            }
            if at >= 99_990 {
                offer(
                    "lister",
                    "Range",
                    "/app/",
                    RequestUsage { requests: 1, keys: 100_000, ..RequestUsage::default() },
                );
            }
        }
        assert!(sketches.samples < 4_000 && sketches.keys.entries.len() <= TRACKED_MAX);
        let load = sketches.into_sources();
        let (client, key) = (&load.clients[0], &load.keys[0]);
        assert_eq!((client.client.as_str(), client.method.as_str(), client.requests), ("lister", "Range", 10));
        assert!(key.name == "/leader" && (16_000..24_000).contains(&key.conflicts), "{key:?}");
        assert!(load.keys[1..].iter().all(|key| key.writes == 1), "{:?}", load.keys);
        assert!((110_000..130_000).contains(&load.total.expect("a total").requests));
    }

    #[test]
    fn merged_lists_add_up_and_stay_bounded() {
        let mut sum = LoadSources::default();
        for step in 0..200 {
            let mut sketches = LoadSketches::default();
            for client in ["steady", format!("passing {step}").as_str()] {
                let names = SampleLabels { client, key: &[b'k'; 1_000], ..SampleLabels::default() };
                sketches.add(&names, &RequestUsage { requests: 1, ..RequestUsage::default() }, 1);
            }
            merge(&mut sum, &sketches.into_sources());
        }
        assert_eq!((sum.clients.len(), sum.clients[0].requests), (MERGED_MAX, 200));
        assert_eq!((sum.prefixes[0].name.len(), sum.prefixes[0].requests), (NAME_BYTES_MAX, 400));
    }

    #[test]
    fn a_hundred_equal_users_are_all_listed_and_the_rest_of_other_lists_is_known() {
        let mut sum = LoadSources::default();
        for _ in 0..3 {
            let mut sketches = LoadSketches::default();
            for user in (0..100).map(|number| format!("t{number}")) {
                let names = SampleLabels { client: "host", user: &user, key: user.as_bytes(), ..Default::default() };
                for is_watch in [false, true] {
                    sketches.add(&names, &RequestUsage { requests: 1, is_watch, ..RequestUsage::default() }, 1);
                }
            }
            merge(&mut sum, &sketches.into_sources());
        }
        assert_eq!(Vec::from_iter(sum.users.iter().map(|user| user.requests)), [3; 100]);
        let (total, watch_total) = (sum.total.expect("a total"), sum.watch_total.expect("a total"));
        assert_eq!(others(&total, &sum.users), LoadSource::default());
        let unlisted = 3 * (100 - REPORTED_MAX as u64);
        assert_eq!([others(&total, &sum.clients).requests, others(&watch_total, &sum.watches).requests], [unlisted; 2]);
    }

    #[test]
    fn users_at_one_host_are_two_clients_but_share_a_prefix() {
        let mut sum = LoadSources::default();
        for _ in 0..2 {
            let mut sketches = LoadSketches::default();
            for (user, weight) in [("bob", 1), ("ann", 3)] {
                let names = SampleLabels { client: "host", user, key: b"/a/b", ..SampleLabels::default() };
                sketches.add(&names, &RequestUsage { requests: 1, ..RequestUsage::default() }, weight);
                sketches.add_unread(&names, 5, 100 * weight);
            }
            merge(&mut sum, &sketches.into_sources());
        }
        let figures = |list: &[LoadSource]| -> Vec<String> {
            list.iter().map(|source| format!("{} {}", source.user, source.requests)).collect()
        };
        assert_eq!(figures(&sum.clients), ["ann 6", "bob 2"]);
        assert_eq!(figures(&sum.unread), ["ann 10", "bob 10"]);
        assert_eq!(figures(&sum.prefixes), ["ann 8"]);
    }

    #[test]
    fn each_client_of_a_prefix_has_its_own_figures() {
        let mut sum = LoadSources::default();
        for _ in 0..2 {
            let mut sketches = LoadSketches::default();
            for (client, user, is_conflict, weight) in
                [("a", "ann", false, 3), ("b", "ann", true, 2), ("b", "", false, 1)]
            {
                let names = SampleLabels { client, user, key: b"/svc/web", ..SampleLabels::default() };
                sketches.add(&names, &RequestUsage { requests: 1, is_conflict, ..RequestUsage::default() }, weight);
            }
            merge(&mut sum, &sketches.into_sources());
        }
        let figures: Vec<_> = sum
            .client_prefixes
            .iter()
            .map(|it| (it.client.as_str(), it.user.as_str(), it.requests, it.conflicts))
            .collect();
        assert_eq!(figures, [("a", "ann", 6, 0), ("b", "ann", 4, 4), ("b", "", 2, 0)]);
        assert!(sum.client_prefixes.iter().all(|source| source.name == "/svc/"));
    }

    #[test]
    fn keys_are_grouped_by_two_levels_or_their_first_word() {
        let keys = ["/registry/pods/default/web", "/a/b", "a/b/c/d", "user17", "17", "\0", ""];
        let expected = ["/registry/pods/", "/a/", "a/b/", "user", "1", "\0", ""];
        assert_eq!(keys.map(|key| prefix(key.as_bytes())), expected.map(str::as_bytes));
    }
}
