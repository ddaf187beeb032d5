//! History cursors: the oldest one, and those that hold nothing. These are notices, because clients write the cursors. Their texts name
//! keys, so proxies show them only to root.

use crate::compaction::cursor_scan;
use crate::context::findings::{ClusterView, FindingSeverity, HealthFindings, Kind};
use crate::stores::history_cursors::{CursorGroup, CursorReport};

pub fn check(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    let is_current =
        |report: &&CursorReport| cursor_scan::prefix(cluster_view.context).as_ref() == Some(&report.prefix);
    let Some(report) = cluster_view.leader_cache.cursors.as_ref().filter(is_current) else { return };
    let mut notice = |kind, text| found.add(kind, FindingSeverity::Notice, text);
    let effect = |usual: &str| match cursor_scan::short_store(cluster_view.leader_cache) {
        _ if !cluster_view.context.setup.has_auto_compaction => {
            "automatic compaction is off, so cursors have no effect".to_owned()
        }
        Some(store) => format!("cursors hold no history while {} is short of space", cluster_view.name(store)),
        None => usual.to_owned(),
    };
    let cursors = match &report.cursors {
        Ok(cursors) => cursors,
        Err(why) => {
            let effect = effect("automatic compaction waits until they can");
            return notice(Kind::HistoryCursor, format!("the history cursors cannot be read ({why}): {effect}"));
        }
    };
    if let Some(oldest) = &cursors.holding.oldest {
        let effect = effect("automatic compaction does not pass it until the cursor advances or its lease ends");
        let among = match cursors.holding.count {
            1 => String::new(),
            count => format!(", the oldest of {count},"),
        };
        let text = format!("the history cursor {}{among} is at revision {}: {effect}", oldest.name, oldest.revision);
        notice(Kind::HistoryCursor, text);
    }
    if let Some(oldest) = &cursors.passed.oldest {
        let text = format!(
            "the history cursor {} holds nothing, because its revision {} is below the compacted revision {}{}: its client has to list \
             its keys again",
            oldest.name,
            oldest.revision,
            cursors.compacted,
            others(&cursors.passed)
        );
        notice(Kind::HistoryCursorIgnored, text);
    }
    if let Some(first) = &cursors.invalid.oldest {
        let text = format!(
            "the history cursor {} holds nothing, because its value is no revision{}: write a decimal number up to the newest revision, {}",
            first.name,
            others(&cursors.invalid),
            cursors.newest
        );
        notice(Kind::HistoryCursorIgnored, text);
    }
}

fn others(group: &CursorGroup) -> String {
    match group.count {
        0 | 1 => String::new(),
        count => format!(" (likewise {} more)", count - 1),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxies_know_the_kinds_that_name_keys() {
        let kinds = [Kind::HistoryCursor, Kind::HistoryCursorIgnored].map(Kind::name);
        assert_eq!(kinds, braid_control::admin::CURSOR_FINDINGS);
    }
}
