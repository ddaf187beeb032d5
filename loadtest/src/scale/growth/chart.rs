//! The chart of a part: capacity by number of stores, or goodput while stores join.

use std::collections::BTreeSet;

use super::scaling::{BUSIEST_SHARE, THROUGHPUT};
use super::{FIRST_STORES, Row};
use crate::compare::median;
use crate::plot::{Panel, Plot};

/// Draws the first part that has a chart.
pub fn svg(rows: &[Row]) -> Option<String> {
    let first = rows.iter().find(|row| row.part.has_chart())?;
    let rows: Vec<&Row> = rows.iter().filter(|row| row.part == first.part).collect();
    Some(if first.share_percent.is_some() { goodput(&rows) } else { capacity(&rows) }.svg())
}

fn capacity(rows: &[&Row]) -> Plot {
    let (sizes, fewest) = (rows.iter().map(|row| row.stores).collect::<BTreeSet<_>>(), rows[0].stores);
    let figure = |name: &str, stores: usize| {
        let figures = rows.iter().filter(|row| row.stores == stores).flat_map(|row| &row.figures);
        median(figures.filter(|figure| figure.name == name).map(|figure| figure.value).collect::<Vec<_>>())
    };
    let line = |name: &str, of: &dyn Fn(usize) -> f64| {
        (name.to_owned(), sizes.iter().map(|&stores| (stores as f64, of(stores) / of(fewest))).collect())
    };
    let lines = vec![
        line("measured throughput", &|stores| figure(THROUGHPUT, stores)),
        line("by the busiest store", &|stores| 1.0 / figure(BUSIEST_SHARE, stores)),
        line("linear", &|stores| stores as f64),
    ];
    let base = figure(THROUGHPUT, fewest);
    Plot {
        title: "Capacity by number of stores".to_owned(),
        subtitle: format!(
            "One machine, with raft logs of limited speed: {fewest} stores serve {base:.0} puts per second."
        ),
        x_unit: "stores",
        marks: sizes.iter().map(|&stores| (stores as f64, stores.to_string())).collect(),
        panels: vec![Panel { title: "Relative capacity", lines }],
    }
}

fn goodput(rows: &[&Row]) -> Plot {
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
    use crate::scale::balance::Rebalanced;
    use crate::scale::growth::Part;

    #[test]
    fn the_rounds_of_one_part_fill_the_width_even_without_puts() {
        let row = |part| Row {
            timeline: vec![(-5.0, 0.0), (9.0, 0.0)],
            share_percent: Some(70.0),
            ..Row::new(part, 6, Rebalanced::default())
        };
        let drawn = svg(&[Part::Joining, Part::Uncapped, Part::Joining].map(row)).unwrap();
        let count = |text| drawn.matches(text).count();
        assert_eq!([count(r#"points="72.0,314.0 800.0,314.0""#), count(">6 stores at 70 %<")], [2, 1], "{drawn}");
        assert_eq!(svg(&[]), None);
    }

    #[test]
    fn capacity_is_relative_to_the_fewest_stores() {
        let rows = [(3, 40.0, 32.0), (12, 120.0, 16.0)].map(|(stores, puts, share)| {
            let mut row = Row::new(Part::Scaling, stores, Rebalanced::default());
            row.add_relative(THROUGHPUT, puts);
            row.add_absolute(BUSIEST_SHARE, share);
            row
        });
        let ends: Vec<_> = capacity(&rows.each_ref()).panels[0].lines.iter().map(|line| line.1[1]).collect();
        assert_eq!(ends, [(12.0, 3.0), (12.0, 2.0), (12.0, 4.0)]);
    }
}
