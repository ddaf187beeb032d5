//! The names and descriptions of all metrics, for the help texts of `/metrics` and for the manual.

/// `proto/tests/rules.rs` compares these names with those in the code.
const TEXT: &str = include_str!("descriptions.txt");

pub struct Description {
    /// The name, and any labels in braces.
    series: &'static str,
    /// Markdown.
    text: &'static str,
}

impl Description {
    pub fn name(&self) -> &'static str {
        self.series.split_once('{').map_or(self.series, |(name, _)| name)
    }

    /// The description without Markdown's marks and without the targets of links.
    pub fn help(&self) -> String {
        let mut parts = self.text.split("](");
        let first = parts.next().unwrap_or_default().to_owned();
        let all = parts.fold(first, |all, part| all + part.split_once(')').map_or(part, |(_, rest)| rest));
        all.replace(['`', '['], "")
    }
}

pub fn all() -> Vec<Description> {
    parse(TEXT)
}

fn parse(text: &'static str) -> Vec<Description> {
    let entries = text.lines().filter(|line| line.starts_with(char::is_alphabetic));
    entries.filter_map(|entry| entry.split_once(": ")).map(|(series, text)| Description { series, text }).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use braid_scripts::reference::{check, table};

    use super::*;

    const INTRODUCTION: &str = "\
# Metrics

The metrics at `/metrics`, grouped by the processes that report them. Labels are in braces.
[Monitoring with Prometheus](../operations/metrics.md) covers the metrics of libraries, and the differences from etcd.

";

    #[test]
    fn the_reference_has_every_metric() {
        let mut page = INTRODUCTION.to_owned();
        for group in TEXT.split("\n[").skip(1) {
            let (heading, entries) = group.split_once("]\n").expect("a heading is in brackets");
            let rows =
                parse(entries).into_iter().map(|metric| [format!("`{}`", metric.series), metric.text.to_owned()]);
            page += &format!("## {heading}\n\n{}", table(["Metric", "Description"], rows));
        }
        check("metrics.md", &page);
    }

    #[test]
    fn each_metric_has_its_own_help_text() {
        let all = all();
        assert_eq!(all.len(), TEXT.lines().filter(|line| !line.is_empty() && !line.starts_with(['#', '['])).count());
        let help = |name: &str| all.iter().find(|metric| metric.name() == name).expect(name).help();
        assert_eq!(help("braid_store_writable"), "0 if puts are rejected: quota or disk exhausted");
        assert_eq!(help("braid_revision_holes_total"), "Upper bound on skipped revisions");
        let mut owners = BTreeMap::new();
        for metric in &all {
            let (name, help) = (metric.name(), metric.help());
            assert!(!help.is_empty() && !help.contains(['`', ']']), "{name}: {help}");
            assert_eq!(owners.insert(help, name), None, "{name} needs its own help text");
        }
    }
}
