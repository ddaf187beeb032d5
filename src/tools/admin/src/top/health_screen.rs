//! The first screen: whether the cluster is healthy, and if not, the most important problem and what to do about it.

use super::last_state::LastState;
use super::layout::{LineStyle, ScreenSection};
use super::poll::{CALLS_SECONDS, OverviewStats};
use crate::cluster::health::FindingView;
use crate::member::{MemberListView, MemberView};
use crate::store::view::StoreStateView;
use crate::table::{TextTable, count, size};

/// The sections of the screen, in lines of at most `room` characters.
pub fn sections(known: &LastState, room: usize) -> Vec<ScreenSection> {
    let health = known.health.as_ref().map(|health| &health.what);
    let findings = health.map(|(health, _)| health.shown()).unwrap_or_default();
    let mut sections = match &known.silence {
        Some(why) => {
            vec![ScreenSection::new(LineStyle::Error, "No endpoint responds").with(LineStyle::Plain, why, room)]
        }
        None => verdict(&findings, room),
    };
    if let Some(overview) = &known.overview {
        let overview = &overview.what;
        sections.extend(requests(overview, room));
        sections.push(ScreenSection::new(LineStyle::Title, "The cluster").with_table(
            &figures(overview),
            plain(),
            "",
            room,
        ));
        if !overview.waits_for.is_empty() {
            let waits = ScreenSection::new(LineStyle::Title, "Waiting to move");
            sections.push(overview.waits_for.iter().fold(waits, |waits, why| waits.with(LineStyle::Plain, why, room)));
        }
    }
    if let Some((_, members)) = health.filter(|(_, members)| !members.members.is_empty()) {
        sections.push(group(members, room));
    }
    sections
}

fn plain() -> impl Iterator<Item = LineStyle> {
    std::iter::repeat(LineStyle::Plain)
}

/// Failing calls come first, and then the worst problem. The title has the colour of the worst.
fn verdict(findings: &[&FindingView], room: usize) -> Vec<ScreenSection> {
    let tone = |finding: &FindingView| if finding.is_error() { LineStyle::Error } else { LineStyle::Warning };
    let Some((first, others)) = findings.split_first().filter(|(first, _)| first.is_headline()) else {
        let well = "All stores, regions and members are healthy.";
        let healthy = ScreenSection::new(LineStyle::Good, "Healthy").with(LineStyle::Plain, well, room);
        let notices = findings.iter().map(|notice| format!("notice: {}", notice.text));
        return vec![notices.fold(healthy, |section, text| section.with(LineStyle::Warning, &text, room))];
    };
    let worst = findings.iter().find(|finding| finding.is_error()).unwrap_or(first);
    let title = match first.kind.as_str() {
        "calls_fail" => "Calls are failing",
        "calls_refused" => "Calls are rejected",
        "standby" => "Healthy standby",
        _ if worst.is_error() => "Something is wrong",
        _ => "Something needs attention",
    };
    let style = if first.is_healthy_standby() { LineStyle::Good } else { tone(worst) };
    let mut sections = vec![ScreenSection::new(style, title).with(LineStyle::Plain, &first.text, room)];
    if !others.is_empty() {
        let more = ScreenSection::new(LineStyle::Title, &format!("And {} more", others.len()));
        let text = |finding: &FindingView| format!("{}: {}", finding.severity, finding.text);
        sections.push(others.iter().fold(more, |more, one| more.with(tone(one), &text(one), room)));
    }
    sections
}

/// Likely causes of slowness, if there are any; then errors and latency by kind of call.
fn requests(overview: &OverviewStats, room: usize) -> Vec<ScreenSection> {
    let section = ScreenSection::new(LineStyle::Title, &format!("The last {CALLS_SECONDS} s"));
    let calls = match &overview.calls {
        Ok(calls) => calls,
        Err(why) => return vec![section.with(LineStyle::Plain, why, room)],
    };
    let mut sections = Vec::new();
    if !calls.suspects.is_empty() {
        let suspects = ScreenSection::new(LineStyle::Warning, "Likely causes of latency");
        sections.push(calls.suspects.iter().fold(suspects, |all, one| all.with(LineStyle::Plain, &one.sentence, room)));
    }
    let tones = calls.have_errors().map(|has_errors| if has_errors { LineStyle::Warning } else { LineStyle::Plain });
    let section = section.with_table(&calls.by_kind(), tones, "No requests were reported.", room);
    sections.push(calls.coverage.gaps().iter().fold(section, |section, gap| section.with(LineStyle::Plain, gap, room)));
    sections
}

fn figures(overview: &OverviewStats) -> TextTable {
    let (stores, mut sheet) = (&overview.stores, TextTable::details());
    let sum = |of: fn(&StoreStateView) -> u64| stores.iter().map(of).sum::<u64>();
    sheet.add_field(
        "stores up",
        format_args!("{} of {}", stores.iter().filter(|store| store.is_up()).count(), stores.len()),
    );
    sheet.add_field("reads and writes", format_args!("{} per second", sum(|store| store.ops_per_second)));
    sheet.add_field("data, all copies", size(sum(|store| store.used_bytes)));
    // Not a sum: the fullest store rejects puts, however much room others have.
    if let Some(fullest) = stores.iter().filter(|store| store.is_up()).min_by_key(|store| store.available_bytes) {
        sheet.add_field("least free", format_args!("{} on {}", size(fullest.available_bytes), fullest.title()));
    }
    sheet.add_field("newest revision", braid_proto::id::Revision(overview.revision));
    sheet.add_field("in progress", count(overview.operators.into(), "operator"));
    sheet
}

fn group(members: &MemberListView, room: usize) -> ScreenSection {
    let tone = |member: &MemberView| match (member.answers, member.lags) {
        (false, _) => LineStyle::Error,
        (true, true) => LineStyle::Warning,
        (true, false) => LineStyle::Plain,
    };
    let tones = members.members.iter().map(tone);
    ScreenSection::new(LineStyle::Title, "Placement members").with_table(&members.table(), tones, "", room)
}
