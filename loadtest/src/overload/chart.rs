//! Goodput against offered load, as an SVG chart with a line for each system and deadline. Both axes are relative to what a system bears.

use super::table::median_of;
use super::{Report, Trial};
use crate::compare::chart::{WIDTH, head, push, small, text, ticks};

const HEIGHT: f64 = 440.0;
/// The edges of the plot. The legend is to its right.
const LEFT: f64 = 64.0;
const RIGHT: f64 = WIDTH - 220.0;
const TOP: f64 = 64.0;
const BOTTOM: f64 = HEIGHT - 56.0;

/// Of the deadlines, in turn.
const DASHES: [&str; 3] = ["none", "7 4", "2 4"];

/// One line.
struct Curve {
    name: String,
    colour: &'static str,
    dashes: &'static str,
    /// The load that was really offered, and the goodput in percent; ordered by load.
    points: Vec<(f64, f64)>,
}

pub fn svg(report: &Report) -> String {
    let curves = curves(report);
    let all = || curves.iter().flat_map(|curve| &curve.points);
    let load_max = 1.02 * all().map(|point| point.0).fold(1.0, f64::max);
    let percent_max = 1.05 * all().map(|point| point.1).fold(100.0, f64::max);
    let x = |load: f64| LEFT + (RIGHT - LEFT) * load / load_max;
    let y = |percent: f64| BOTTOM - (BOTTOM - TOP) * percent / percent_max;
    let mut out = head(
        &format!("Overload: {} that succeed in time, as a share of what the servers bear", report.requests),
        HEIGHT,
    );
    let bears =
        report.sides.iter().map(|side| format!("{} bears {:.0}", side.name, median_of(&side.closed, |it| it.served)));
    let bears = bears.collect::<Vec<_>>().join(", ");
    small(
        &mut out,
        42.0,
        &format!("Three servers on one core. In a closed loop, {bears} {} a second.", report.requests),
    );
    for percent in ticks(percent_max) {
        push(&mut out, format_args!(r#"<path class="line" d="M{LEFT} {:.1}H{RIGHT}"/>"#, y(percent)));
        text(&mut out, "dim", "end", LEFT - 8.0, y(percent) + 4.5, &format!("{percent:.0} %"));
    }
    for load in ticks(load_max) {
        text(&mut out, "dim", "middle", x(load), BOTTOM + 20.0, &format!("{load:.0}×"));
    }
    text(
        &mut out,
        "dim",
        "middle",
        LEFT.midpoint(RIGHT),
        BOTTOM + 42.0,
        "offered load, as a multiple of what they bear",
    );
    push(
        &mut out,
        format_args!(r#"<path class="one" fill="none" d="M{LEFT} {BOTTOM}L{:.1} {:.1}H{RIGHT}"/>"#, x(1.0), y(100.0)),
    );
    push(&mut out, format_args!(r#"<path class="one" d="M{} {TOP}h30"/>"#, RIGHT + 20.0));
    text(&mut out, "dim", "start", RIGHT + 58.0, TOP + 4.5, "ideal");
    for (number, Curve { name, colour, dashes, points }) in (1..).zip(&curves) {
        let pen = format!(r#"fill="none" stroke="{colour}" stroke-width="2" stroke-dasharray="{dashes}""#);
        let places: Vec<_> =
            points.iter().map(|&(load, percent)| format!("{:.1},{:.1}", x(load), y(percent))).collect();
        push(&mut out, format_args!(r#"<polyline {pen} points="{}"/>"#, places.join(" ")));
        for &(load, percent) in points {
            push(
                &mut out,
                format_args!(r#"<circle fill="{colour}" cx="{:.1}" cy="{:.1}" r="3.5"/>"#, x(load), y(percent)),
            );
        }
        let row = TOP + 22.0 * f64::from(number);
        push(&mut out, format_args!(r#"<path {pen} d="M{} {row}h30"/>"#, RIGHT + 20.0));
        text(&mut out, "text", "start", RIGHT + 58.0, row + 4.5, name);
    }
    out + "</svg>\n"
}

fn curves(report: &Report) -> Vec<Curve> {
    let mut curves = Vec::new();
    for side in &report.sides {
        let colour = if side.name == "braid" { "#2f81c7" } else { "#d1622b" };
        let deadlines = side.cells.chunk_by(|(a, _), (b, _)| a.deadline_seconds == b.deadline_seconds);
        for (cells, dashes) in deadlines.zip(DASHES.into_iter().cycle()) {
            let point =
                |trials| (median_of(trials, |it| it.offered / it.borne), median_of(trials, Trial::goodput_percent));
            let mut points: Vec<_> = cells.iter().map(|(_, trials)| point(trials)).collect();
            points.sort_by(|a, b| a.0.total_cmp(&b.0));
            let name = format!("{}, deadline {} s", side.name, cells[0].0.deadline_seconds);
            curves.push(Curve { name, colour, dashes, points });
        }
    }
    curves
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::overload::{Cell, Side};

    #[test]
    fn each_deadline_has_a_line_through_the_loads_that_were_really_offered() {
        let trial = |offered, served| vec![Trial { borne: 100.0, offered, served, ..Trial::default() }];
        let cell = |load, deadline_seconds| Cell { load, deadline_seconds };
        let cells = vec![
            (cell(4.0, 1.0), trial(300.0, 0.0)),
            (cell(1.0, 1.0), trial(100.0, 90.0)),
            (cell(2.0, 5.0), trial(200.0, 70.0)),
        ];
        let side = Side { name: "etcd".into(), version: "3".into(), closed: trial(100.0, 100.0), cells };
        let report = Report { requests: "puts", sides: vec![side] };
        let points: Vec<_> = curves(&report).into_iter().map(|curve| curve.points).collect();
        assert_eq!(points, [vec![(1.0, 90.0), (3.0, 0.0)], vec![(2.0, 70.0)]]);
        let drawn = svg(&report);
        assert!(drawn.contains("etcd, deadline 5 s") && drawn.contains("etcd bears 100 puts a second"), "{drawn}");
    }
}
