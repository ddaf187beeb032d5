//! The windows after the load as an SVG chart: a panel for each figure, with a line for each program.

use super::table::MIB;
use super::{OverwriteReport, OverwriteWindow};
use crate::plot::{Panel, Plot};

type ChartFigure = (&'static str, fn(&OverwriteWindow) -> f64);

const FIGURES: [ChartFigure; 5] = [
    ("Updates and gets a second", |it| it.rate(it.keys_put + it.gets.count)),
    ("p99 of updates, ms", |it| it.puts.p99_us / 1e3),
    ("Longest update, ms", |it| it.puts.max_us / 1e3),
    ("Largest heap, MiB", |it| it.heap_bytes as f64 / MIB),
    ("Disk of all servers, MiB", |it| it.disk_bytes as f64 / MIB),
];

pub fn svg(reports: &[OverwriteReport]) -> String {
    let runs = || reports.iter().zip(1_usize..);
    let panels = FIGURES.map(|(title, figure)| {
        let points = |report: &OverwriteReport| -> Vec<(f64, f64)> {
            report.windows.iter().map(|it| (it.end_seconds, figure(it))).collect()
        };
        Panel { title, lines: runs().map(|(report, run)| (format!("run {run}"), points(report))).collect() }
    });
    let names: Vec<_> =
        runs().map(|(report, run)| format!("run {run}: {}, {} keys", report.version, report.keys)).collect();
    let title = "Sustained updates".to_owned();
    Plot { title, subtitle: names.join("; "), x_unit: "s", marks: Vec::new(), panels: panels.into() }.svg()
}
