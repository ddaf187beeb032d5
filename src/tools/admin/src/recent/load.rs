//! `braid admin load`: the busiest clients, users, prefixes, keys and watches.

use braid_proto::pb::{LoadResponse, LoadSource};
use serde::Serialize;

use super::coverage::CoverageView;
use super::{client_name, keys, percent, rate, some_key};
use crate::output::CommandOutput;
use crate::table::{TextTable, size};

/// Estimated sums over a period. Each list begins with the highest cost.
#[derive(Serialize)]
pub struct LoadView {
    coverage: CoverageView,
    total: LoadSourceView,
    clients: Vec<LoadSourceView>,
    users: Vec<LoadSourceView>,
    prefixes: Vec<LoadSourceView>,
    keys: Vec<LoadSourceView>,
    watches: Vec<LoadSourceView>,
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
        Self {
            coverage: CoverageView::new(answer.coverage, answer.redacted),
            total: LoadSourceView::with_name(sources.total.unwrap_or_default()),
            clients: list(sources.clients, LoadSourceView::with_name),
            users: list(sources.users, LoadSourceView::with_name),
            prefixes: list(sources.prefixes, LoadSourceView::with_key),
            keys: list(sources.keys, LoadSourceView::with_key),
            watches: list(sources.watches, LoadSourceView::with_key),
        }
    }

    fn table(&self, title: &'static str, sources: &[LoadSourceView]) -> TextTable {
        let ms = self.coverage.ms().max(1);
        let mut table = TextTable::new(&[title, "LOAD", "REQUESTS/S", "CONFLICTS/S", "KEYS/S", "BYTES/S", "MOSTLY"]);
        for source in sources {
            let range = || keys(source.key.as_deref(), source.range_end.as_deref(), source.hidden);
            let (name, client) = (source.name.clone().unwrap_or_else(range), client_name(&source.user, &source.client));
            let (name, mostly) = if source.client == name {
                (client, source.method.clone())
            } else {
                (name, format!("{} from {client}", source.method))
            };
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
            ("CLIENT", &self.clients),
            ("USER", &self.users),
            ("PREFIX", &self.prefixes),
            ("WRITTEN KEY", &self.keys),
            ("WATCH", &self.watches),
        ];
        let used = lists.into_iter().filter(|(_, sources)| !sources.is_empty());
        let tables: Vec<String> = used.map(|(title, sources)| self.table(title, sources).to_string()).collect();
        let tables = if tables.is_empty() { "No load was reported.\n".to_owned() } else { tables.join("\n") };
        tables + &self.coverage.footer()
    }
}
