//! The figures of a round. Rates vary between runs far more than counts do, so each rate comes with the counts that explain it.

use super::ScalingLoad;
use super::clients::{ClientPlan, Round};
use super::meter::ROLES;
use crate::compare::median;
use crate::report::RunReport;
use crate::scale::growth::{GrowthRow, LoadResult};
use crate::scale::usage::ClusterActivity;
use crate::workload::OpKind;

/// The name of the figure with a load's rate.
pub fn throughput(load: ScalingLoad) -> String {
    format!("{}s per second", load.operation())
}

/// Completes a row that has no results yet.
pub(super) fn row(mut row: GrowthRow, plan: &ClientPlan, Round { tally, usage, model }: Round) -> GrowthRow {
    let (name, operations, events) = (plan.load.operation(), tally.operations.count(), tally.events.summary());
    let report = RunReport {
        workload: name.to_owned(),
        clients: plan.clients,
        connections: plan.connections(),
        keys: plan.keys.count,
        value_bytes: plan.keys.value_bytes,
        rate: plan.rate,
        seconds: usage.seconds,
        operations,
        operations_per_second: operations as f64 / usage.seconds,
        latency: tally.operations.summary(),
        kinds: (!plan.watching.is_empty()).then_some((OpKind::WatchEvent.name(), events)).into_iter().collect(),
        errors: tally.errors,
        unfinished: tally.unfinished,
        ..RunReport::default()
    };
    let measured = LoadResult { report, operations: operations as f64, usage };
    let LoadResult { report, usage, .. } = &measured;
    row.add_relative(&throughput(plan.load), report.operations_per_second);
    row.add_absolute(&format!("p50 of a {name}, ms"), report.latency.p50_us / 1e3);
    row.add_absolute(&format!("p99 of a {name}, ms"), report.latency.p99_us / 1e3);
    row.add_absolute(&format!("failed {name}s"), measured.lost() as f64);
    if !plan.watching.is_empty() {
        let rate = events.count as f64 / plan.watching.len() as f64 / usage.seconds;
        let millis = |micros: f64| if events.count == 0 { f64::INFINITY } else { micros / 1e3 };
        row.add_relative(&format!("events per second of one watch, under {name}s"), rate);
        row.add_absolute(&format!("p50 of the event of a {name}, ms"), millis(events.p50_us));
        row.add_absolute(&format!("p99 of the event of a {name}, ms"), millis(events.p99_us));
    }
    add_costs(&mut row, name, &measured);
    row.add_absolute(&format!("real cores under {name}s"), model.real_cores);
    GrowthRow { measured: vec![measured], model: Some(model), ..row }
}

/// `sockets` are those of the store that has most.
pub(super) fn add_idle(row: &mut GrowthRow, sockets: usize, usage: &ClusterActivity) {
    let writes = usage.counts.get(ROLES[0].socket_writes).copied().unwrap_or(0) as f64;
    row.add_relative("sockets of an idle store", sockets as f64);
    row.add_relative("socket writes per second of an idle store", writes / usage.seconds / row.stores as f64);
}

/// Compares each round of watched puts with the median of the same puts without watches, if those were measured.
pub(super) fn add_cost_of_watches(watched: &mut [GrowthRow], unwatched: &[GrowthRow]) {
    if unwatched.is_empty() {
        return;
    }
    let base = median(unwatched.iter().map(|row| socket_writes(&row.measured[0])).collect());
    for row in watched {
        let times = socket_writes(&row.measured[0]) / base;
        row.add_absolute("all socket writes for a watched put, times those for a paced put", times);
    }
}

fn add_costs(row: &mut GrowthRow, name: &str, measured: &LoadResult) {
    let each = |count| measured.each(count).unwrap_or(f64::NAN);
    for counts in &ROLES {
        let (role, whose) = (counts.role, counts.possessive);
        row.add_relative(&format!("µs of {whose} CPU for a {name}"), measured.micros(measured.usage.cores(role)));
        row.add_absolute(&format!("{whose} socket writes for a {name}"), each(counts.socket_writes));
        if let Some(syncs) = counts.syncs {
            row.add_absolute(&format!("{whose} syncs for a {name}"), each(syncs));
        }
        row.add_absolute(&format!("cores of the busiest {role} under {name}s"), measured.usage.busiest_cores(role));
    }
    row.add_absolute(&format!("all socket writes for a {name}"), socket_writes(measured));
}

/// Of all roles, for one operation.
fn socket_writes(measured: &LoadResult) -> f64 {
    ROLES.iter().filter_map(|counts| measured.each(counts.socket_writes)).sum()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::ModelConditions;
    use super::super::clients::Tally;
    use super::*;
    use crate::keys::KeySpace;
    use crate::scale::balance::RebalanceReport;
    use crate::scale::growth::GrowthPart;

    /// Ten puts in half a second, with two watches that see all of them.
    fn round(load: ScalingLoad, store_writes: u64) -> GrowthRow {
        let plan = ClientPlan {
            load,
            endpoints: Vec::new(),
            watching: vec!["a:1".parse().unwrap(); 2],
            clients: 4,
            rate: Some(20.0),
            dilation: 20,
            keys: KeySpace { prefix: "k".into(), count: 1, value_bytes: 8 },
            seed: 1,
        };
        let mut tally = Tally::default();
        (0..10).for_each(|_| tally.operations.record(Duration::from_millis(1)));
        (0..20).for_each(|_| tally.events.record(Duration::from_millis(2)));
        let usage = ClusterActivity {
            seconds: 0.5,
            cpu_percent: [("store-1".into(), 50.0), ("store-2".into(), 150.0)].into(),
            counts: [("store_socket_writes", store_writes), ("proxy_socket_writes", 10)].into(),
            ..ClusterActivity::default()
        };
        let model = ModelConditions { dilation: 20, real_cores: 0.5, invalid: None };
        row(GrowthRow::new(GrowthPart::Scaling, 3, RebalanceReport::default()), &plan, Round { tally, usage, model })
    }

    #[test]
    fn figures_are_for_one_operation_and_one_watch() {
        let mut watched = [round(ScalingLoad::WatchedPut, 110)];
        add_cost_of_watches(&mut watched, &[20, 30, 90].map(|writes| round(ScalingLoad::PacedPut, writes)));
        for (name, expected) in [
            ("watched puts per second", 20.0),
            ("events per second of one watch, under watched puts", 20.0),
            ("µs of stores' CPU for a watched put", 100_000.0),
            ("stores' socket writes for a watched put", 11.0),
            ("cores of the busiest store under watched puts", 1.5),
            ("all socket writes for a watched put, times those for a paced put", 3.0),
        ] {
            let figure = watched[0].figures.iter().find(|figure| figure.name == name);
            assert_eq!(figure.map(|figure| figure.value), Some(expected), "{name}");
        }
    }
}
