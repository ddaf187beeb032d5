//! The windows after the load as an SVG chart: a panel for each figure, with a line for each program.

use super::table::MIB;
use super::{Report, Window};
use crate::compare::chart::{WIDTH, head, push, text, ticks};

/// The edges of the panels. The legend is above them.
const LEFT: f64 = 72.0;
const RIGHT: f64 = WIDTH - 24.0;
const TOP: f64 = 56.0;
/// The height of a panel, and of its plot.
const PANEL: f64 = 160.0;
const PLOT: f64 = 120.0;
const COLOURS: [&str; 4] = ["#2f81c7", "#d1622b", "#2da44e", "#8250df"];

type Panel = (&'static str, fn(&Window) -> f64);

const PANELS: [Panel; 5] = [
    ("Updates and gets a second", |it| it.rate(it.keys_put + it.gets.count)),
    ("p99 of updates, ms", |it| it.puts.p99_us / 1e3),
    ("Longest update, ms", |it| it.puts.max_us / 1e3),
    ("Largest heap, MiB", |it| it.heap_bytes as f64 / MIB),
    ("Disk of all servers, MiB", |it| it.disk_bytes as f64 / MIB),
];

pub fn svg(reports: &[Report]) -> String {
    let all = || reports.iter().flat_map(|report| &report.windows);
    let end = all().map(|window| window.end_seconds).fold(1.0, f64::max);
    let x = |second: f64| LEFT + (RIGHT - LEFT) * second / end;
    let pens = COLOURS.map(|colour| format!(r#"fill="none" stroke="{colour}" stroke-width="1.5""#));
    let lines = || reports.iter().zip(pens.iter().cycle());
    let mut bottom = TOP;
    let mut out = head("Updates that do not stop", TOP + PANEL * PANELS.len() as f64 + 32.0);
    for (number, (report, pen)) in lines().enumerate() {
        let left = LEFT + (RIGHT - LEFT) * number as f64 / reports.len() as f64;
        push(&mut out, format_args!(r#"<path {pen} d="M{left:.1} 46h30"/>"#));
        text(&mut out, "text", "start", left + 38.0, 50.5, &format!("{}, {} keys", report.version, report.keys));
    }
    for (name, figure) in PANELS {
        bottom += PANEL;
        let most = 1.05 * all().map(figure).fold(1.0, f64::max);
        let y = |value: f64| bottom - PLOT * value / most;
        text(&mut out, "text", "start", LEFT, bottom - PLOT - 8.0, name);
        for value in ticks(most) {
            push(&mut out, format_args!(r#"<path class="line" d="M{LEFT} {:.1}H{RIGHT}"/>"#, y(value)));
            text(&mut out, "dim", "end", LEFT - 8.0, y(value) + 4.5, &format!("{value:.0}"));
        }
        for (report, pen) in lines() {
            let points = report.windows.iter().map(|it| format!("{:.1},{:.1}", x(it.end_seconds), y(figure(it))));
            push(&mut out, format_args!(r#"<polyline {pen} points="{}"/>"#, points.collect::<Vec<_>>().join(" ")));
        }
    }
    for second in ticks(end) {
        text(&mut out, "dim", "middle", x(second), bottom + 20.0, &format!("{second:.0} s"));
    }
    out + "</svg>\n"
}
