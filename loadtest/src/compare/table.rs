//! A comparison as Markdown.

use std::collections::BTreeSet;
use std::fmt::Write;

use super::thread_roles::ROLES;
use super::{
    ClusterFootprint, CompareReport, ComparedSystem, ConfidenceInterval, Medians, Ratio, RowOutcome, errors, median,
    server_cpu,
};
use crate::histogram::LatencySummary;
use crate::markdown::table_header;
use crate::measure::IDLE_WATCHES;
use crate::report::RunReport;
use crate::watch;

/// The whole comparison.
pub fn markdown(outcome: &CompareReport) -> String {
    let mut text = String::new();
    let [a, b] = &outcome.sides;
    let CompareReport { cpus, keys, value_bytes, .. } = outcome;
    let shape = outcome.shape();
    _ = writeln!(text, "{} ({}) against {} ({})", a.name, a.version, b.name, b.version);
    _ = writeln!(text, "{shape}, {keys} keys, values of {value_bytes} bytes, {cpus} CPUs\n");
    let (a, b) = (&a.name, &b.name);
    let titles = format!(
        "row | times less server CPU (min..max) | server CPU µs/op {a} / {b} | ops/s {a} / {b} \
         | times as fast (min..max) | p50 ms {a} / {b} | p99 ms {a} / {b} | client CPU µs/op {a} / {b}"
    );
    _ = writeln!(text, "{}", table_header(1, &titles));
    text.extend(outcome.rows.iter().map(|row| line(row) + "\n"));
    _ = writeln!(
        text,
        "\nRatios above 1 are in favour of {a}. Speed is throughput, or latency where it says p50 or p99. All \
         values are medians of the rounds. Server CPU counts all threads on both sides."
    );
    about_ranges(&mut text, outcome);
    about_kinds(&mut text, outcome);
    about_bursts(&mut text, outcome);
    about_noise(&mut text, outcome);
    about_roles(&mut text, outcome);
    about_footprints(&mut text, outcome);
    about_watches(&mut text, outcome);
    about_progress(&mut text, outcome);
    notes(&mut text, outcome);
    text
}

fn line(row: &RowOutcome) -> String {
    let [a, b] = &row.medians;
    let pair = |figure: fn(&Medians) -> f64, digits: usize| match figure(a).is_nan() && figure(b).is_nan() {
        true => "–".to_owned(),
        false => format!("{:.digits$} / {:.digits$}", figure(a), figure(b)),
    };
    format!(
        "| {} | {} | {} | {} / {} | {}{} | {} | {} | {} |",
        row.row,
        spread(row.times_less_server_cpu),
        pair(|medians| medians.server_cpu_us_per_operation, 1),
        rate(a.operations_per_second),
        rate(b.operations_per_second),
        spread(row.ratio),
        row.yardstick.note(),
        pair(|medians| medians.p50_us / 1e3, 2),
        pair(|medians| medians.p99_us / 1e3, 2),
        pair(|medians| medians.client_cpu_us_per_operation, 1),
    )
}

/// A ratio with its lowest and highest round.
pub(super) fn spread(ratio: Ratio) -> String {
    with_range(ratio, 2)
}

fn with_range(Ratio { median, min, max }: Ratio, digits: usize) -> String {
    if median.is_nan() { "–".to_owned() } else { format!("{median:.digits$} ({min:.digits$}..{max:.digits$})") }
}

/// Each side's own figures, with their lowest and highest round.
fn about_ranges(text: &mut String, outcome: &CompareReport) {
    if outcome.rows.iter().all(|row| row.rounds.len() < 2) {
        return;
    }
    let titles = "median (min..max) | side | ops/s | p50 ms | p99 ms | server CPU µs/op | busiest process, µs/op";
    _ = writeln!(text, "\n{}", table_header(2, titles));
    for row in &outcome.rows {
        for (number, side) in outcome.sides.iter().enumerate() {
            let cell = |figure: fn(&RunReport) -> f64, digits: usize| {
                with_range(Ratio::of(row.rounds.iter().map(|round| figure(&round[number])).collect()), digits)
            };
            let cells = [
                cell(|report| report.operations_per_second, 0),
                cell(|report| report.latency.p50_us / 1e3, 2),
                cell(|report| report.latency.p99_us / 1e3, 2),
                cell(server_cpu, 1),
                cell(|report| report.busiest_cpu_us_per_operation.unwrap_or(f64::NAN), 1),
            ];
            _ = writeln!(text, "| {} | {} | {} |", row.row, side.name, cells.join(" | "));
        }
    }
}

/// The latency of each type of operation, for rows that mix more than two.
fn about_kinds(text: &mut String, outcome: &CompareReport) {
    let [a, b] = outcome.sides.each_ref().map(|side| &side.name);
    for row in &outcome.rows {
        let kinds: BTreeSet<&str> = row.rounds.iter().flatten().flat_map(|run| run.kinds.keys().copied()).collect();
        if kinds.len() <= 2 {
            continue;
        }
        _ = writeln!(text, "\n{}", table_header(1, &format!("{} | p50 ms {a} / {b} | p99 ms {a} / {b}", row.row)));
        for kind in kinds {
            let pair = |figure: fn(&LatencySummary) -> f64| {
                let [x, y] = [0_usize, 1].map(|side| {
                    median(row.rounds.iter().filter_map(|round| round[side].kinds.get(kind)).map(figure).collect())
                });
                format!("{:.2} / {:.2}", x / 1e3, y / 1e3)
            };
            _ = writeln!(text, "| {kind} | {} | {} |", pair(|it| it.p50_us), pair(|it| it.p99_us));
        }
    }
}

/// The confidence intervals.
fn about_bursts(text: &mut String, outcome: &CompareReport) {
    if !outcome.bursts {
        return;
    }
    let [a, b] = outcome.sides.each_ref().map(|side| &side.name);
    _ = writeln!(text, "\n{}", table_header(1, &format!("row | server CPU, {a} over {b} | 95 % confidence interval")));
    for RowOutcome { row, server_cpu_ratio, server_cpu_interval, .. } in &outcome.rows {
        let cells = match server_cpu_interval {
            Some(ConfidenceInterval { mean, low, high }) => format!("{mean:.3} | {low:.3}..{high:.3}"),
            None => format!("{:.3} | needs two rounds", server_cpu_ratio.median),
        };
        _ = writeln!(text, "| {row} | {cells} |");
    }
    _ = writeln!(text, "\nMeasured in alternating bursts: throughput is not sustained, and compactions are rare.");
}

/// If both sides are the same, the ratios say how large a difference must be to mean something.
fn about_noise(text: &mut String, outcome: &CompareReport) {
    if !outcome.same {
        return;
    }
    let largest = |ratio: fn(&RowOutcome) -> Ratio| {
        let off = |ratio: f64| if ratio.is_finite() { 100.0 * (ratio.max(1.0 / ratio) - 1.0) } else { 0.0 };
        let rows = outcome.rows.iter().map(|row| {
            let Ratio { median, min, max } = ratio(row);
            (off(median), off(min).max(off(max)))
        });
        let (medians, rounds) = rows.fold((0.0_f64, 0.0_f64), |(a, b), (median, round)| (a.max(median), b.max(round)));
        format!("{medians:.1} % (single rounds: {rounds:.1} %)")
    };
    let (cpu, speed) = (largest(|row| row.times_less_server_cpu), largest(|row| row.ratio));
    _ = writeln!(
        text,
        "\nNOISE: both sides are the same program with the same settings. Their medians differ by up to {cpu} in \
         server CPU, and by up to {speed} in speed. Smaller differences between two builds mean nothing."
    );
}

/// Operations per second; small values have one more digit.
fn rate(per_second: f64) -> String {
    match per_second < 100.0 {
        true => format!("{per_second:.1}"),
        false => format!("{per_second:.0}"),
    }
}

/// Where the CPU time of the servers goes, for a side whose thread names show it.
fn about_roles(text: &mut String, outcome: &CompareReport) {
    for (number, side) in outcome.sides.iter().enumerate() {
        let of = |row: &RowOutcome, role| row.medians[number].server_cpu_us_by_role.get(role).copied();
        let told: Vec<_> =
            ROLES.into_iter().filter(|&role| outcome.rows.iter().any(|row| of(row, role).is_some())).collect();
        if told.len() < 2 {
            continue;
        }
        let titles = format!("server CPU µs/op of {} | {}", side.name, told.join(" | "));
        _ = writeln!(text, "\n{}", table_header(1, &titles));
        for row in outcome.rows.iter().filter(|row| !row.medians[number].server_cpu_us_by_role.is_empty()) {
            let cells: Vec<_> = told.iter().map(|&role| format!("{:.1}", of(row, role).unwrap_or(0.0))).collect();
            _ = writeln!(text, "| {} | {} |", row.row, cells.join(" | "));
        }
    }
}

/// With fewer keys, in millions, memory and disk usage are mostly those of an empty server, so there is no value per million keys.
const MILLIONS_MIN: f64 = 0.1;

/// Memory and disk usage of all members, by name and side. Disk space that is only reserved does not count.
fn footprints(outcome: &CompareReport) -> Vec<(&'static str, [u64; 2])> {
    let memory = |of: ClusterFootprint| of.resident_bytes;
    let disk = |of: ClusterFootprint| of.written_bytes;
    let both = |of: fn(&ComparedSystem) -> Option<ClusterFootprint>| {
        let [a, b] = outcome.sides.each_ref().map(of);
        Some([a?, b?])
    };
    let (loaded, end) = (both(|side| Some(side.loaded)), both(|side| Some(side.end)));
    let restarted = both(|side| side.restarted);
    let all = [
        ("memory after loading", loaded.map(|both| both.map(memory))),
        ("memory at the end", end.map(|both| both.map(memory))),
        ("memory after restarts", restarted.map(|both| both.map(memory))),
        ("disk after loading", loaded.map(|both| both.map(disk))),
        ("disk at the end", end.map(|both| both.map(disk))),
        ("disk after restarts", restarted.map(|both| both.map(disk))),
    ];
    all.into_iter().filter_map(|(name, bytes)| Some((name, bytes?))).collect()
}

/// Memory and disk usage of a member, in total and per million keys.
fn about_footprints(text: &mut String, outcome: &CompareReport) {
    let [a, b] = [&outcome.sides[0], &outcome.sides[1]];
    let unit = if outcome.braid_stores.is_some() { "copy of the data" } else { "member" };
    let millions = outcome.keys as f64 / 1e6;
    let titles = format!("per {unit} | {} | {} | ratio | per million keys", a.name, b.name);
    _ = writeln!(text, "\n{}", table_header(1, &titles));
    let (x, y) = (a.load_puts_per_second, b.load_puts_per_second);
    _ = writeln!(text, "| keys loaded per second (cluster) | {x:.0} | {y:.0} | {:.2} | |", x / y);
    for (name, bytes) in footprints(outcome) {
        let [x, y] = bytes.map(|bytes| bytes as f64 / f64::from(1 << 20) / outcome.members as f64);
        let per_million = match millions >= MILLIONS_MIN {
            true => format!("{:.0} / {:.0} MiB", x / millions, y / millions),
            false => "–".to_owned(),
        };
        let ratio = x / y;
        _ = writeln!(text, "| {name} | {x:.0} MiB | {y:.0} MiB | {ratio:.2} | {per_million} |");
    }
    _ = writeln!(text, "\nDisk space that a server has only reserved does not count.");
}

/// Explains the rows about watches, and shows what idle watches cost.
fn about_watches(text: &mut String, outcome: &CompareReport) {
    for row in &outcome.rows {
        if let Some(RunReport { watching: Some(watching), rate, .. }) = row.rounds.first().map(|[a, _]| a) {
            let (shape, pace) = (watching.shape, watch::pace(&watching.shape, *rate));
            _ = writeln!(text, "\n{}: events delivered; {shape}; {pace}", row.row);
            for (number, side) in outcome.sides.iter().enumerate() {
                _ = writeln!(text, "- {}: {}", side.name, puts(row, number));
            }
        }
        if let Some(clients) = row.row.strip_prefix("put-idle-watchers:")
            && let Some(without) = outcome.rows.iter().find(|other| other.row == format!("put:{clients}"))
        {
            for (number, side) in outcome.sides.iter().enumerate() {
                let rounds = row.rounds.iter().zip(&without.rounds);
                let ratios = rounds
                    .map(|(with, without)| with[number].operations_per_second / without[number].operations_per_second);
                let Ratio { median, min, max } = Ratio::of(ratios.collect());
                let (name, idle) = (&side.name, IDLE_WATCHES);
                _ = writeln!(
                    text,
                    "\n{name}: put:{clients} with {idle} idle watches {median:.2} ({min:.2}..{max:.2}) of without"
                );
            }
        }
    }
}

/// Progress requests together with the gets before them.
fn about_progress(text: &mut String, outcome: &CompareReport) {
    for row in &outcome.rows {
        for (number, ComparedSystem { name, .. }) in outcome.sides.iter().enumerate() {
            let rounds = row.rounds.iter().filter_map(|round| round[number].kinds.get(watch::progress::WITH_GET));
            let (p50, p99): (Vec<_>, Vec<_>) = rounds.map(|both| (both.p50_us / 1e3, both.p99_us / 1e3)).unzip();
            if !p50.is_empty() {
                let (row, p50, p99) = (&row.row, median(p50), median(p99));
                _ = writeln!(text, "\n{row} on {name}, with the get before: p50 {p50:.2} ms, p99 {p99:.2} ms");
            }
        }
    }
}

/// The puts behind a row's events, on one side.
fn puts(row: &RowOutcome, side: usize) -> String {
    let of = |figure: fn(&RunReport) -> Option<f64>| {
        median(row.rounds.iter().filter_map(|round| figure(&round[side])).collect())
    };
    let rate = of(|report| Some(report.watching?.puts_per_second));
    let p50 = of(|report| Some(report.kinds.get("put")?.p50_us / 1e3));
    let p99 = of(|report| Some(report.kinds.get("put")?.p99_us / 1e3));
    format!("{rate:.0} puts/s, their p50 {p50:.2} ms, p99 {p99:.2} ms")
}

/// Errors that a median would hide.
fn notes(text: &mut String, outcome: &CompareReport) {
    for row in &outcome.rows {
        for (number, side) in outcome.sides.iter().enumerate() {
            for (error, count) in errors(row, number) {
                _ = writeln!(text, "\n{} on {}: {count} operations failed: {error}", row.row, side.name);
            }
            let unfinished: u64 = row.rounds.iter().map(|round| round[number].unfinished).sum();
            if unfinished > 0 {
                _ = writeln!(text, "\n{} on {}: {unfinished} clients never got an answer", row.row, side.name);
            }
        }
    }
}
