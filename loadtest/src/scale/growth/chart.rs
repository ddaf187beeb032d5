//! Puts per second while stores join, as an SVG chart. The stages follow each other without the measurements between them.

use super::{Part, Row};
use crate::compare::chart::{WIDTH, head, push, small, text, ticks};

const TITLE: &str = "Puts per second while stores join";
const HEIGHT: f64 = 420.0;
/// The edges of the plot.
const LEFT: f64 = 64.0;
const RIGHT: f64 = WIDTH - 30.0;
const TOP: f64 = 76.0;
const BOTTOM: f64 = HEIGHT - 36.0;

/// The chart of the last round of spreading, with stores that had this share of a CPU; none if there is no such round.
pub fn svg(rows: &[Row], store_cpu_percent: f64) -> Option<String> {
    let rows: Vec<&Row> = rows.iter().filter(|row| row.part == Part::Spreading).collect();
    let stages = rows.chunk_by(|a, b| a.stores < b.stores).next_back()?;
    let length = |row: &Row| row.timeline.last().map_or(0.0, |point| point.0);
    let seconds = stages.iter().copied().map(length).sum::<f64>().max(1.0);
    let most = 1.05 * stages.iter().flat_map(|row| &row.timeline).map(|point| point.1).fold(1.0, f64::max);
    let x = |second: f64| LEFT + (RIGHT - LEFT) * second / seconds;
    let y = |rate: f64| BOTTOM - (BOTTOM - TOP) * rate / most;
    let mut out = head(TITLE, HEIGHT);
    if store_cpu_percent > 0.0 {
        let share = format!("Each store has {store_cpu_percent} % of a core, for puts and for moving replicas.");
        small(&mut out, 42.0, &share);
    }
    for rate in ticks(most) {
        push(&mut out, format_args!(r#"<path class="line" d="M{LEFT} {:.1}H{RIGHT}"/>"#, y(rate)));
        text(&mut out, "dim", "end", LEFT - 8.0, y(rate) + 4.5, &format!("{rate:.0}"));
    }
    for second in ticks(seconds) {
        text(&mut out, "dim", "middle", x(second), BOTTOM + 20.0, &format!("{second:.0} s"));
    }
    let (mut began, mut points) = (0.0_f64, Vec::new());
    for &row in stages {
        push(&mut out, format_args!(r#"<path class="one" d="M{:.1} {}V{BOTTOM}"/>"#, x(began), TOP - 20.0));
        text(&mut out, "text", "start", x(began) + 5.0, TOP - 8.0, &format!("{} stores", row.stores));
        points.extend(row.timeline.iter().map(|&(second, rate)| format!("{:.1},{:.1}", x(began + second), y(rate))));
        began += length(row);
    }
    let pen = r##"fill="none" stroke="#2f81c7" stroke-width="2" stroke-linejoin="round""##;
    push(&mut out, format_args!("<polyline {pen} points=\"{}\"/>\n</svg>", points.join(" ")));
    Some(out)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scale::balance::Rebalanced;

    #[test]
    fn the_stages_of_the_last_round_fill_the_width_even_without_puts() {
        let stage =
            |stores| Row { timeline: vec![(10.0, 0.0)], ..Row::new(Part::Spreading, stores, Rebalanced::default()) };
        let drawn = svg(&[3, 6, 12, 3, 6].map(stage), 8.0).unwrap();
        assert!(drawn.contains(r#"points="517.0,384.0 970.0,384.0""#) && !drawn.contains("12 stores"), "{drawn}");
        assert_eq!(svg(&[], 8.0), None);
    }
}
