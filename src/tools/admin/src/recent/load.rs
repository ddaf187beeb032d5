//! `braid admin load`: the busiest clients, users, prefixes, keys and watches.

use braid_insight::load::others;
use braid_proto::pb::{LoadResponse, LoadSource};
use serde::Serialize;

use super::coverage::CoverageView;
use super::{client_name, keys, percent, rate, some_key};
use crate::output::CommandOutput;
use crate::table::{TextTable, size};

/// Estimated sums over a period. Each list begins with the highest cost, and its entries are lower bounds.
#[derive(Serialize)]
pub struct LoadView {
    coverage: CoverageView,
    total: LoadSourceView,
    clients: Vec<LoadSourceView>,
    users: Vec<LoadSourceView>,
    prefixes: Vec<LoadSourceView>,
    keys: Vec<LoadSourceView>,
    watches: Vec<LoadSourceView>,
    others: Others,
}

/// For each list, the load that is in none of its entries. A transaction counts for several keys, so keys have no such sum.
#[derive(Serialize)]
struct Others {
    clients: LoadSourceView,
    users: LoadSourceView,
    prefixes: LoadSourceView,
    watches: LoadSourceView,
}

#[derive(Serialize)]
struct LoadSourceView {
    /// Of a client or a user. Keys have a field of their own, which a bundle leaves out.
    name: Option<String>,
    key: Option<String>,
    range_end: Option<String>,
    hidden: bool,
    cost: u64,
    requests: u64,
    writes: u64,
    conflicts: u64,
    keys: u64,
    bytes: u64,
    /// Of a typical request.
    client: String,
    user: String,
    method: String,
}

impl LoadView {
    /// Converts `answer`, with at most `limit` entries in each list.
    pub fn new(answer: LoadResponse, limit: usize) -> Self {
        let sources = answer.sources.unwrap_or_default();
        let list = |sources: Vec<LoadSource>, view: fn(LoadSource) -> LoadSourceView| -> Vec<LoadSourceView> {
            sources.into_iter().take(limit).map(view).collect()
        };
        let (total, watch_total) = (sources.total.unwrap_or_default(), sources.watch_total.unwrap_or_default());
        let rest = |total, all: &[LoadSource]| LoadSourceView::with_name(others(total, &all[..all.len().min(limit)]));
        Self {
            coverage: CoverageView::new(answer.coverage, answer.redacted),
            others: Others {
                clients: rest(&total, &sources.clients),
                users: rest(&total, &sources.users),
                prefixes: rest(&total, &sources.prefixes),
                watches: rest(&watch_total, &sources.watches),
            },
            total: LoadSourceView::with_name(total),
            clients: list(sources.clients, LoadSourceView::with_name),
            users: list(sources.users, LoadSourceView::with_name),
            prefixes: list(sources.prefixes, LoadSourceView::with_key),
            keys: list(sources.keys, LoadSourceView::with_key),
            watches: list(sources.watches, LoadSourceView::with_key),
        }
    }

    fn table(&self, title: &'static str, sources: &[LoadSourceView], others: Option<&LoadSourceView>) -> TextTable {
        let ms = self.coverage.ms().max(1);
        let mut table = TextTable::new(&[title, "LOAD", "REQUESTS/S", "CONFLICTS/S", "KEYS/S", "BYTES/S", "MOSTLY"]);
        let named = sources.iter().map(|source| {
            let range = || keys(source.key.as_deref(), source.range_end.as_deref(), source.hidden);
            let (name, client) = (source.name.clone().unwrap_or_else(range), client_name(&source.user, &source.client));
            if source.client == name {
                (source, client, source.method.clone())
            } else {
                (source, name, format!("{} from {client}", source.method))
            }
        });
        let others =
            others.filter(|others| others.cost > 0).map(|others| (others, "(others)".to_owned(), String::new()));
        for (source, name, mostly) in named.chain(others) {
            table.row(vec![
                name,
                percent(source.cost, self.total.cost),
                rate(source.requests, ms),
                rate(source.conflicts, ms),
                rate(source.keys, ms),
                size(source.bytes.saturating_mul(1_000) / ms),
                mostly,
            ]);
        }
        table
    }
}

impl LoadSourceView {
    fn with_key(source: LoadSource) -> Self {
        let LoadSource {
            name,
            range_end,
            hidden,
            cost,
            requests,
            writes,
            conflicts,
            keys,
            bytes,
            client,
            user,
            method,
            ..
        } = source;
        let (key, range_end) = (some_key(&name), some_key(&range_end));
        Self {
            name: None,
            key,
            range_end,
            hidden,
            cost,
            requests,
            writes,
            conflicts,
            keys,
            bytes,
            client,
            user,
            method,
        }
    }

    fn with_name(source: LoadSource) -> Self {
        let name = (!source.name.is_empty()).then(|| String::from_utf8_lossy(&source.name).into_owned());
        Self { name, key: None, ..Self::with_key(source) }
    }
}

impl CommandOutput for LoadView {
    fn text(&self) -> String {
        let lists = [
            ("CLIENT", &self.clients, Some(&self.others.clients)),
            ("USER", &self.users, Some(&self.others.users)),
            ("PREFIX", &self.prefixes, Some(&self.others.prefixes)),
            ("WRITTEN KEY", &self.keys, None),
            ("WATCH", &self.watches, Some(&self.others.watches)),
        ];
        let used = lists.into_iter().filter(|(_, sources, _)| !sources.is_empty());
        let tables: Vec<String> =
            used.map(|(title, sources, others)| self.table(title, sources, others).to_string()).collect();
        let tables = if tables.is_empty() { "No load was reported.\n".to_owned() } else { tables.join("\n") };
        tables + &self.coverage.footer()
    }
}
