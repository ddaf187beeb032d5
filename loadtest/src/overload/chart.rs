//! Goodput against offered load, as an SVG chart with a line for each system and deadline. Both axes are relative to a system's capacity.

use super::table::median_of;
use super::{OverloadReport, OverloadTrial};
use crate::plot::{Panel, Plot};

pub fn svg(report: &OverloadReport) -> String {
    let mut lines = curves(report);
    let load_max = lines.iter().flat_map(|line| &line.1).map(|point| point.0).fold(1.0, f64::max);
    lines.push(("ideal".to_owned(), vec![(0.0, 0.0), (1.0, 100.0), (load_max, 100.0)]));
    let capacities: Vec<_> = report
        .sides
        .iter()
        .map(|side| format!("{} {:.0}", side.name, median_of(&side.closed, |it| it.served)))
        .collect();
    let plot = Plot {
        title: "Goodput by offered load, as a multiple of capacity".to_owned(),
        subtitle: format!(
            "Three servers on one core. Closed-loop capacity: {} {} per second.",
            capacities.join(", "),
            report.requests
        ),
        x_unit: "×",
        marks: Vec::new(),
        panels: vec![Panel { title: "Goodput, % of capacity", lines }],
    };
    plot.svg()
}

/// Names and points: the load that was really offered, and the goodput in percent; ordered by load.
fn curves(report: &OverloadReport) -> Vec<(String, Vec<(f64, f64)>)> {
    let mut curves = Vec::new();
    for side in &report.sides {
        for cells in side.cells.chunk_by(|(a, _), (b, _)| a.deadline_seconds == b.deadline_seconds) {
            let point = |trials| {
                (median_of(trials, |it| it.offered / it.borne), median_of(trials, OverloadTrial::goodput_percent))
            };
            let mut points: Vec<_> = cells.iter().map(|(_, trials)| point(trials)).collect();
            points.sort_by(|a, b| a.0.total_cmp(&b.0));
            curves.push((format!("{}, deadline {} s", side.name, cells[0].0.deadline_seconds), points));
        }
    }
    curves
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::overload::{OverloadCell, SystemResults};

    #[test]
    fn each_deadline_has_a_line_through_the_loads_that_were_really_offered() {
        let trial = |offered, served| vec![OverloadTrial { borne: 100.0, offered, served, ..OverloadTrial::default() }];
        let cell = |load, deadline_seconds| OverloadCell { load, deadline_seconds };
        let cells = vec![
            (cell(4.0, 1.0), trial(300.0, 0.0)),
            (cell(1.0, 1.0), trial(100.0, 90.0)),
            (cell(2.0, 5.0), trial(200.0, 70.0)),
        ];
        let side = SystemResults { name: "etcd".into(), version: "3".into(), closed: trial(100.0, 100.0), cells };
        let report = OverloadReport { requests: "puts", sides: vec![side] };
        let points: Vec<_> = curves(&report).into_iter().map(|curve| curve.1).collect();
        assert_eq!(points, [vec![(1.0, 90.0), (3.0, 0.0)], vec![(2.0, 70.0)]]);
        let drawn = svg(&report);
        assert!(drawn.contains("etcd, deadline 5 s") && drawn.contains("etcd 100 puts per second"), "{drawn}");
    }
}
