//! The first screen: whether the cluster is healthy, and if not, the most important problem and what to do about it.

use super::feed::{CALLS_SECONDS, Overview};
use super::known::LastState;
use super::picture::{Section, Tone};
use crate::cluster::health::Finding;
use crate::member::{MemberList, MemberView};
use crate::store::view::StoreView;
use crate::table::{Table, count, size};

/// The sections of the screen, in lines of at most `room` characters.
pub fn sections(known: &LastState, room: usize) -> Vec<Section> {
    let health = known.health.as_ref().map(|health| &health.what);
    let findings = health.map(|(health, _)| health.shown()).unwrap_or_default();
    let mut sections = match &known.silence {
        Some(why) => vec![Section::new(Tone::Error, "No endpoint responds").with(Tone::Plain, why, room)],
        None => verdict(&findings, room),
    };
    if let Some(overview) = &known.overview {
        let overview = &overview.what;
        sections.extend(requests(overview, room));
        sections.push(Section::new(Tone::Title, "The cluster").with_table(&figures(overview), plain(), "", room));
        if !overview.waits_for.is_empty() {
            let waits = Section::new(Tone::Title, "Waiting to move");
            sections.push(overview.waits_for.iter().fold(waits, |waits, why| waits.with(Tone::Plain, why, room)));
        }
    }
    if let Some((_, members)) = health.filter(|(_, members)| !members.members.is_empty()) {
        sections.push(group(members, room));
    }
    sections
}

fn plain() -> impl Iterator<Item = Tone> {
    std::iter::repeat(Tone::Plain)
}

/// Failing calls come first, and then the worst problem. The title has the colour of the worst.
fn verdict(findings: &[&Finding], room: usize) -> Vec<Section> {
    let tone = |finding: &Finding| if finding.is_error() { Tone::Error } else { Tone::Warning };
    let Some((first, others)) = findings.split_first().filter(|(first, _)| first.is_headline()) else {
        let well = "All stores, regions and members are healthy.";
        let healthy = Section::new(Tone::Good, "Healthy").with(Tone::Plain, well, room);
        let notices = findings.iter().map(|notice| format!("notice: {}", notice.text));
        return vec![notices.fold(healthy, |section, text| section.with(Tone::Warning, &text, room))];
    };
    let worst = findings.iter().find(|finding| finding.is_error()).unwrap_or(first);
    let title = match first.kind.as_str() {
        "calls_fail" => "Calls are failing",
        "calls_refused" => "Calls are rejected",
        _ if worst.is_error() => "Something is wrong",
        _ => "Something needs attention",
    };
    let mut sections = vec![Section::new(tone(worst), title).with(Tone::Plain, &first.text, room)];
    if !others.is_empty() {
        let more = Section::new(Tone::Title, &format!("And {} more", others.len()));
        let text = |finding: &Finding| format!("{}: {}", finding.severity, finding.text);
        sections.push(others.iter().fold(more, |more, one| more.with(tone(one), &text(one), room)));
    }
    sections
}

/// Likely causes of slowness, if there are any; then errors and latency by kind of call.
fn requests(overview: &Overview, room: usize) -> Vec<Section> {
    let section = Section::new(Tone::Title, &format!("The last {CALLS_SECONDS} s"));
    let calls = match &overview.calls {
        Ok(calls) => calls,
        Err(why) => return vec![section.with(Tone::Plain, why, room)],
    };
    let mut sections = Vec::new();
    if !calls.suspects.is_empty() {
        let suspects = Section::new(Tone::Warning, "Likely causes of latency");
        sections.push(calls.suspects.iter().fold(suspects, |all, one| all.with(Tone::Plain, &one.sentence, room)));
    }
    let tones = calls.have_errors().map(|has_errors| if has_errors { Tone::Warning } else { Tone::Plain });
    let section = section.with_table(&calls.by_kind(), tones, "No requests were reported.", room);
    sections.push(calls.coverage.gaps().iter().fold(section, |section, gap| section.with(Tone::Plain, gap, room)));
    sections
}

fn figures(overview: &Overview) -> Table {
    let (stores, mut sheet) = (&overview.stores, Table::sheet());
    let sum = |of: fn(&StoreView) -> u64| stores.iter().map(of).sum::<u64>();
    sheet.say("stores up", format_args!("{} of {}", stores.iter().filter(|store| store.is_up()).count(), stores.len()));
    sheet.say("reads and writes", format_args!("{} per second", sum(|store| store.ops_per_second)));
    sheet.say("data, all copies", size(sum(|store| store.used_bytes)));
    // Not a sum: the fullest store refuses puts, however much room others have.
    if let Some(fullest) = stores.iter().filter(|store| store.is_up()).min_by_key(|store| store.available_bytes) {
        sheet.say("least free", format_args!("{} on {}", size(fullest.available_bytes), fullest.title()));
    }
    sheet.say("newest revision", braid_proto::id::Revision(overview.revision));
    sheet.say("in progress", count(overview.operators.into(), "operator"));
    sheet
}

fn group(members: &MemberList, room: usize) -> Section {
    let tone = |member: &MemberView| match (member.answers, member.lags) {
        (false, _) => Tone::Error,
        (true, true) => Tone::Warning,
        (true, false) => Tone::Plain,
    };
    let tones = members.members.iter().map(tone);
    Section::new(Tone::Title, "Placement members").with_table(&members.table(), tones, "", room)
}
