//! What processes say on `/metrics`, written down as `promtool test rules` reads it, and the rules judged by it. Samples
//! follow each other as fast as the test makes them, and are a minute apart to the rules.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

use serde_json::json;

use crate::harness::clients::output;
use crate::harness::http_get;

/// braid's own rules.
pub const RULES: &str = "docs/deploy/helm/braid/monitoring/alerts.yaml";
/// Those by etcd's names.
const ETCDS: &str = "tests/alerts/etcd-names.yaml";
/// Whom Prometheus asks, so that both know it for theirs.
const JOB: &str = "braid-as-etcd";

/// Fails unless rules do what the file `tests` expects of them. Runs `$PROMTOOL`, otherwise the one in PATH.
pub fn judge(tests: &Path, when: &str) {
    let promtool = std::env::var_os("PROMTOOL").unwrap_or_else(|| "promtool".into());
    let judged = output(Command::new(promtool).args(["test", "rules"]).arg(tests), b"");
    let said = String::from_utf8_lossy(&judged.stdout) + String::from_utf8_lossy(&judged.stderr);
    assert!(judged.status.success(), "{when}: {said}");
}

/// What was seen so far.
pub struct MetricsRecording {
    endpoints: Vec<String>,
    /// Names that the rules look at.
    names: BTreeSet<String>,
    /// By name and labels: the values, by minute.
    series: BTreeMap<String, BTreeMap<usize, String>>,
    minutes: usize,
}

impl MetricsRecording {
    /// Nothing yet of the processes at `endpoints`.
    pub fn new(endpoints: &[String]) -> Self {
        let rules = [RULES, ETCDS].map(|file| std::fs::read_to_string(file).expect("the rules are there")).concat();
        let words = rules.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
        let names = words.filter(|word| word.contains('_')).map(str::to_owned).collect();
        Self { endpoints: endpoints.to_vec(), names, series: BTreeMap::new(), minutes: 0 }
    }

    /// Looks at every process once.
    pub fn minute(&mut self) {
        for (number, endpoint) in self.endpoints.clone().iter().enumerate() {
            let labels = format!("job=\"{JOB}\",instance=\"n{}\"", number + 1);
            let page = http_get(endpoint, "/metrics").ok().filter(|(status, _)| *status == 200);
            self.note(format!("up{{{labels}}}"), if page.is_some() { "1" } else { "0" });
            let (_, page) = page.unwrap_or_default();
            for line in page.lines().filter(|line| !line.starts_with('#')) {
                let Some((series, value)) = line.rsplit_once(' ') else { continue };
                let (name, own) = series.split_once('{').unwrap_or((series, "}"));
                if self.names.contains(name) {
                    let comma = if own == "}" { "" } else { "," };
                    self.note(format!("{name}{{{labels}{comma}{own}"), value);
                }
            }
        }
        self.minutes += 1;
    }

    fn note(&mut self, series: String, value: &str) {
        self.series.entry(series).or_default().insert(self.minutes, value.to_owned());
    }

    /// Fails unless the alerts of `must` fire by now, and no others than those and `may`.
    pub fn fires(&self, must: &[&str], may: &[&str]) {
        // Prometheus forgets at once what a process said that does not answer.
        let value =
            |values: &BTreeMap<usize, String>, minute| values.get(&minute).map_or("stale", String::as_str).to_owned();
        let series = self.series.iter().map(|(series, values)| {
            let values: Vec<String> = (0..self.minutes).map(|minute| value(values, minute)).collect();
            json!({"series": series, "values": values.join(" ")})
        });
        let fire = must.iter().map(|alert| json!({"labels": format!("{{alertname=\"{alert}\"}}"), "value": 1}));
        let expression =
            format!("group by (alertname) (ALERTS{{alertstate=\"firing\",alertname!~\"{}\"}})", may.join("|"));
        let files = [RULES, ETCDS].map(|rules| std::path::absolute(rules).expect("this folder"));
        let test = json!({
            "rule_files": files,
            "evaluation_interval": "1m",
            "tests": [{
                "interval": "1m",
                "input_series": series.collect::<Vec<_>>(),
                "promql_expr_test": [{
                    "expr": expression,
                    "eval_time": format!("{}m", self.minutes - 1),
                    "exp_samples": fire.collect::<Vec<_>>(),
                }],
            }],
        });
        let mut file = tempfile::NamedTempFile::new().expect("a temporary file");
        serde_json::to_writer(&mut file, &test).expect("a temporary file can be written");
        judge(file.path(), &format!("after {} minutes", self.minutes));
    }
}
