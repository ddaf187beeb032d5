//! `braid admin slow`: slow requests, and where their time went.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::{Phases, SlowRequest, SlowRequestsResponse};
use serde::Serialize;

use super::coverage::CoverageView;
use super::{client_name, clock, keys, latency, more, percent, some_id, some_key};
use crate::output::CommandOutput;
use crate::table::TextTable;

/// Slow requests in the requested order.
#[derive(Serialize)]
pub struct SlowList {
    coverage: CoverageView,
    requests: Vec<SlowView>,
    omitted: u32,
}

#[derive(Serialize)]
struct SlowView {
    unix_ms: u64,
    method: String,
    code: String,
    took_micros: u64,
    phases_micros: BTreeMap<&'static str, u64>,
    client: String,
    user: String,
    proxy: String,
    key: Option<String>,
    range_end: Option<String>,
    is_key_cut: bool,
    hidden: bool,
    region: Option<u64>,
    store: Option<u64>,
    region_requests: u32,
    response_keys: u64,
    response_bytes: u64,
    /// The process whose lack of CPU may explain the phase `network`.
    short_of_cpu: String,
}

impl From<SlowRequestsResponse> for SlowList {
    fn from(answer: SlowRequestsResponse) -> Self {
        Self {
            coverage: CoverageView::new(answer.coverage, answer.redacted),
            requests: answer.requests.into_iter().map(SlowView::from).collect(),
            omitted: answer.omitted,
        }
    }
}

impl From<SlowRequest> for SlowView {
    fn from(request: SlowRequest) -> Self {
        Self {
            unix_ms: request.unix_ms,
            method: request.method,
            code: request.code,
            took_micros: request.took_us,
            phases_micros: by_name(&request.phases.unwrap_or_default()),
            client: request.client,
            user: request.user,
            proxy: request.reporter,
            key: some_key(&request.key),
            range_end: some_key(&request.range_end),
            is_key_cut: request.is_key_cut,
            hidden: request.hidden,
            region: some_id(request.region_id),
            store: some_id(request.store_id),
            region_requests: request.region_requests,
            response_keys: request.response_keys,
            response_bytes: request.response_bytes,
            short_of_cpu: request.short_of_cpu,
        }
    }
}

fn by_name(phases: &Phases) -> BTreeMap<&'static str, u64> {
    BTreeMap::from([
        ("number", phases.number_us),
        ("lock", phases.lock_us),
        ("log_sync", phases.log_sync_us),
        ("replicas", phases.replicas_us),
        ("read", phases.read_us),
        ("throttle", phases.throttle_us),
        ("network", phases.network_us),
        ("retry", phases.retry_us),
        ("store", phases.store_us),
        ("proxy", phases.proxy_us),
    ])
}

impl SlowView {
    fn cells(&self) -> Vec<String> {
        let call = if self.code == "OK" { self.method.clone() } else { format!("{}: {}", self.method, self.code) };
        let place = [self.region.map(|id| RegionId(id).to_string()), self.store.map(|id| StoreId(id).to_string())];
        let cut = if self.is_key_cut { " (truncated)" } else { "" };
        vec![
            clock(self.unix_ms),
            call,
            latency(self.took_micros),
            self.longest_phases(),
            place.into_iter().flatten().collect::<Vec<_>>().join("@"),
            client_name(&self.user, &self.client),
            keys(self.key.as_deref(), self.range_end.as_deref(), self.hidden) + cut,
        ]
    }

    /// The two longest, if they took at least a tenth of the time.
    fn longest_phases(&self) -> String {
        let mut phases = Vec::from_iter(self.phases_micros.clone());
        phases.retain(|(_, micros)| *micros >= self.took_micros / 10);
        phases.sort_by_key(|(_, micros)| Reverse(*micros));
        let shown = phases.into_iter().take(2).map(|(name, micros)| {
            let share = percent(micros, self.took_micros);
            match name == "network" && !self.short_of_cpu.is_empty() {
                true => format!("network or CPU of {} {share}", self.short_of_cpu),
                false => format!("{name} {share}"),
            }
        });
        shown.collect::<Vec<_>>().join(", ")
    }
}

impl CommandOutput for SlowList {
    fn text(&self) -> String {
        if self.requests.is_empty() {
            return format!("No slow requests were reported.\n{}", self.coverage.footer());
        }
        let mut table = TextTable::new(&["UTC", "CALL", "TOOK", "SPENT ON", "REGION", "CLIENT", "KEY"]);
        self.requests.iter().for_each(|request| table.row(request.cells()));
        format!("{table}{}{}", more(self.omitted), self.coverage.footer())
    }
}
