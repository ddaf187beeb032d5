//! Failure domains: the zones, racks and machines that location labels name. A store without a label may be in any domain of that kind, so
//! it never counts as isolated by it.

use std::collections::BTreeMap;

pub type Labels = BTreeMap<String, String>;

/// The location label that names a machine.
pub const HOST: &str = "host";

/// The widest location label by which these stores differ. A cluster in a single zone is not meant to survive its loss.
pub fn widest<'a>(location_labels: &'a [String], stores: &[&Labels]) -> Option<&'a String> {
    location_labels.iter().find(|label| distinguishes(label, stores.iter().copied()))
}

/// Whether these stores have several values of a label. A single value does not set its stores apart from those without the label.
pub fn distinguishes<'a>(label: &str, stores: impl Iterator<Item = &'a Labels>) -> bool {
    let mut places = stores.filter_map(|store| store.get(label));
    places.next().is_some_and(|first| places.any(|place| place != first))
}

/// Whether two stores may be in the same domain. `path` has the domain's label, after all wider ones.
pub fn may_share(path: &[String], one: &Labels, other: &Labels) -> bool {
    path.iter().all(|label| one.get(label).zip(other.get(label)).is_none_or(|(one, other)| one == other))
}

/// The domain without which these voters may have no majority, if it may have several of them. It is empty if that is so only because some
/// voters lack the label. For `path`, see [`may_share`].
pub fn critical<'a>(path: &[String], voters: &[&'a Labels]) -> Option<&'a str> {
    let label = path.last()?;
    let has_too_many = |among: &[&Labels], one: &Labels| {
        among.iter().filter(|other| may_share(path, one, other)).count() > per_domain_max(voters.len())
    };
    let labelled: Vec<&Labels> = voters.iter().copied().filter(|voter| voter.contains_key(label)).collect();
    if let Some(crowded) = labelled.iter().copied().find(|one| has_too_many(&labelled, one)) {
        return crowded.get(label).map(String::as_str);
    }
    let anchors = if labelled.is_empty() { voters } else { &labelled[..] };
    anchors.iter().any(|one| has_too_many(voters, one)).then_some("")
}

/// Whether `replicas` fit on these stores without a critical domain.
pub fn can_spread(label: &str, stores: &[&Labels], replicas: usize) -> bool {
    let mut counts: BTreeMap<&String, usize> = BTreeMap::new();
    stores.iter().filter_map(|store| store.get(label)).for_each(|domain| *counts.entry(domain).or_default() += 1);
    let (most, unlabelled) = (per_domain_max(replicas), stores.len() - counts.values().sum::<usize>());
    // Each replica on a store without the label takes one place in every domain.
    let fitting = |unknown: usize| unknown + counts.values().map(|count| (most - unknown).min(*count)).sum::<usize>();
    (0..=unlabelled.min(most)).any(|unknown| fitting(unknown) >= replicas)
}

/// How many of a region's `replicas` one domain may have: a minority, or one.
pub fn per_domain_max(replicas: usize) -> usize {
    (replicas.saturating_sub(1) / 2).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_may_have_less_than_half_of_the_voters() {
        for (zones, expect) in [
            ("abc", None),
            ("aab", Some("a")),
            ("a--", Some("")),
            ("ab-", Some("")),
            ("---", Some("")),
            ("abcd-", None),
            ("aabc-", Some("")),
            ("aabbc", None),
            ("abbbc", Some("b")),
            ("abcc", Some("c")),
            ("ab", None),
            ("a", None),
        ] {
            let store = |zone: char| Labels::from_iter((zone != '-').then(|| ("zone".to_owned(), zone.to_string())));
            let stores: Vec<Labels> = zones.chars().map(store).collect();
            let stores: Vec<&Labels> = stores.iter().collect();
            assert_eq!(critical(&["zone".to_owned()], &stores), expect, "{zones}");
            assert_eq!(can_spread("zone", &stores, stores.len()), expect.is_none(), "{zones}");
        }
    }
}
