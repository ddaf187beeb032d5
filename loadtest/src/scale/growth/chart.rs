//! The chart of a part: capacity by number of stores, or goodput while stores join.

use std::collections::BTreeSet;

use super::scaling::figures::throughput;
use super::{FIRST_STORES, GrowthRow, ScalingLoad};
use crate::compare::median;
use crate::plot::{Panel, Plot, bar_chart};
use crate::scale::dilation::CORES;

/// Draws the first part.
pub fn svg(rows: &[GrowthRow]) -> Option<String> {
    let first = rows.first()?;
    let rows: Vec<&GrowthRow> = rows.iter().filter(|row| row.part == first.part).collect();
    Some(if first.share_percent.is_some() { goodput(&rows).svg() } else { capacity(&rows) })
}

fn capacity(rows: &[&GrowthRow]) -> String {
    let (sizes, fewest) = (rows.iter().map(|row| row.stores).collect::<BTreeSet<_>>(), rows[0].stores);
    let mut bars = Vec::new();
    for load in [ScalingLoad::Put, ScalingLoad::Get, ScalingLoad::Create] {
        let name = throughput(load);
        let rate = |stores: usize| {
            let figures = rows.iter().filter(|row| row.stores == stores).flat_map(|row| &row.figures);
            median(figures.filter(|figure| figure.name == name).map(|figure| figure.value).collect())
        };
        let bar = |&stores: &usize| (format!("{}s, {stores}", load.operation()), rate(stores) / rate(fewest));
        bars.extend(sizes.iter().map(bar).filter(|(_, factor)| factor.is_finite()));
    }
    let is_invalid = rows.iter().filter_map(|row| row.model.as_ref()).any(|model| model.invalid.is_some());
    let subtitle = format!(
        "A model on one machine, by time dilation: each store and proxy has {CORES} cores, and the network has no delay.{}",
        if is_invalid { " SOME ROUNDS ARE INVALID." } else { "" }
    );
    bar_chart(&format!("Throughput by the number of stores, relative to {fewest}"), &subtitle, &bars)
}

fn goodput(rows: &[&GrowthRow]) -> Plot {
    let (lines, capacity) = (rows.iter().map(|row| (row.label(), row.timeline.clone())).collect(), rows[0].cap.bears);
    Plot {
        title: "Goodput while stores join".to_owned(),
        subtitle: format!("{FIRST_STORES} stores can serve {capacity:.0} puts per second. One line for each round."),
        x_unit: "s",
        marks: vec![(0.0, "the new stores start".to_owned())],
        panels: vec![Panel { title: "Puts per second that succeed within 5 s", lines }],
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scale::balance::RebalanceReport;
    use crate::scale::growth::GrowthPart;

    #[test]
    fn the_rounds_of_one_part_fill_the_width_even_without_puts() {
        let row = |part| GrowthRow {
            timeline: vec![(-5.0, 0.0), (9.0, 0.0)],
            share_percent: Some(70.0),
            ..GrowthRow::new(part, 6, RebalanceReport::default())
        };
        let drawn = svg(&[GrowthPart::Joining, GrowthPart::Uncapped, GrowthPart::Joining].map(row)).unwrap();
        let count = |text| drawn.matches(text).count();
        assert_eq!([count(r#"points="72.0,314.0 800.0,314.0""#), count(">6 stores at 70 %<")], [2, 1], "{drawn}");
        assert_eq!(svg(&[]), None);
    }

    #[test]
    fn capacity_is_relative_to_the_fewest_stores() {
        let rows = [(3, 40.0), (12, 120.0)].map(|(stores, puts)| {
            let mut row = GrowthRow::new(GrowthPart::Scaling, stores, RebalanceReport::default());
            row.add_relative(&throughput(ScalingLoad::Put), puts);
            row
        });
        let drawn = capacity(&rows.each_ref());
        for want in [">puts, 3<", r#"width="269.3""#, ">1.0×<", ">puts, 12<", r#"width="808.0""#, ">3.0×<"] {
            assert!(drawn.contains(want), "{want} is missing in {drawn}");
        }
        assert!(drawn.contains("A model") && !drawn.contains("gets"), "{drawn}");
    }
}
