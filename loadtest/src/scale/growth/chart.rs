//! Goodput while stores join, as an SVG chart with a line for each trial. The rounds of one load have the same colour.

use super::table::labels;
use super::{FIRST_STORES, Row};
use crate::compare::chart::{WIDTH, head, push, small, text, ticks};

const TITLE: &str = "Puts per second that succeed while stores join";
const HEIGHT: f64 = 420.0;
/// The edges of the plot. The legend is to its right.
const LEFT: f64 = 64.0;
const RIGHT: f64 = WIDTH - 190.0;
const TOP: f64 = 76.0;
const BOTTOM: f64 = HEIGHT - 36.0;
const COLOURS: [&str; 4] = ["#2f81c7", "#2da44e", "#d1622b", "#8250df"];

/// The chart of the first part in which stores joined; none if there is no such part.
pub fn svg(rows: &[Row]) -> Option<String> {
    let first = rows.iter().find(|row| !row.timeline.is_empty())?;
    let rows: Vec<&Row> = rows.iter().filter(|row| row.part == first.part).collect();
    let all = || rows.iter().flat_map(|row| &row.timeline);
    let (from, to) = all().fold((0.0_f64, 1.0_f64), |(from, to), point| (from.min(point.0), to.max(point.0)));
    let most = 1.05 * all().map(|point| point.1).fold(1.0, f64::max);
    let x = |second: f64| LEFT + (RIGHT - LEFT) * (second - from) / (to - from);
    let y = |rate: f64| BOTTOM - (BOTTOM - TOP) * rate / most;
    let mut out = head(TITLE, HEIGHT);
    let cap =
        if first.cap.percent > 0.0 { format!(" with {} % of a core each", first.cap.percent) } else { String::new() };
    let bears = format!("{FIRST_STORES} stores{cap} bear {:.0} puts per second.", first.cap.bears);
    small(
        &mut out,
        42.0,
        &format!("{bears} Clients offer a fixed share of that, and wait 5 s. One line for each round."),
    );
    for rate in ticks(most) {
        push(&mut out, format_args!(r#"<path class="line" d="M{LEFT} {:.1}H{RIGHT}"/>"#, y(rate)));
        text(&mut out, "dim", "end", LEFT - 8.0, y(rate) + 4.5, &format!("{rate:.0}"));
    }
    for second in ticks(to) {
        text(&mut out, "dim", "middle", x(second), BOTTOM + 20.0, &format!("{second:.0} s"));
    }
    push(&mut out, format_args!(r#"<path class="one" d="M{:.1} {}V{BOTTOM}"/>"#, x(0.0), TOP - 20.0));
    text(&mut out, "text", "start", x(0.0) + 5.0, TOP - 8.0, "the new stores start");
    for (number, label) in labels(&rows).iter().enumerate() {
        let colour = COLOURS[number % COLOURS.len()];
        let pen = format!(r#"fill="none" stroke="{colour}" stroke-width="1.5" stroke-linejoin="round""#);
        for row in rows.iter().filter(|row| row.label() == *label) {
            let points = row.timeline.iter().map(|&(second, rate)| format!("{:.1},{:.1}", x(second), y(rate)));
            push(&mut out, format_args!(r#"<polyline {pen} points="{}"/>"#, points.collect::<Vec<_>>().join(" ")));
        }
        let height = TOP + 22.0 * number as f64;
        push(&mut out, format_args!(r#"<path {pen} d="M{} {height}h30"/>"#, RIGHT + 20.0));
        text(&mut out, "text", "start", RIGHT + 58.0, height + 4.5, label);
    }
    Some(out + "</svg>\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scale::balance::Rebalanced;
    use crate::scale::growth::Part;

    #[test]
    fn the_rounds_of_one_part_fill_the_width_even_without_puts() {
        let row = |part| Row { timeline: vec![(-5.0, 0.0), (9.0, 0.0)], ..Row::new(part, 6, Rebalanced::default()) };
        let drawn = svg(&[Part::Joining, Part::Uncapped, Part::Joining].map(row)).unwrap();
        let count = |text| drawn.matches(text).count();
        assert_eq!([count(r#"points="64.0,384.0 810.0,384.0""#), count(">6 stores<")], [2, 1], "{drawn}");
        assert_eq!(svg(&[]), None);
    }
}
