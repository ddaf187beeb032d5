//! Whether regions survive the loss of a whole place, such as a zone. This is for warnings; `schedulers::labels` does what can be done
//! about it.

use std::collections::BTreeMap;

pub type Labels = BTreeMap<String, String>;

/// The widest location label by which these stores differ. A cluster in a single zone is not meant to survive its loss.
pub fn widest<'a>(location_labels: &'a [String], stores: &[&Labels]) -> Option<&'a String> {
    location_labels.iter().find(|label| distinguishes(label, stores.iter().copied()))
}

/// Whether these stores have several values of a label. A single value does not set its stores apart from those without the label.
pub fn distinguishes<'a>(label: &str, stores: impl Iterator<Item = &'a Labels>) -> bool {
    let mut places = stores.filter_map(|store| store.get(label));
    places.next().is_some_and(|first| places.any(|place| place != first))
}

/// The place without which these voters have no majority, if it has several of them. It is empty for stores without the label.
pub fn critical<'a>(label: &str, voters: &[&'a Labels]) -> Option<&'a str> {
    let mut places = counts(label, voters).into_iter();
    places.find(|(_, count)| *count > per_place_max(voters.len())).map(|(place, _)| place)
}

/// Whether `replicas` fit on these stores without a critical place.
pub fn can_spread(label: &str, stores: &[&Labels], replicas: usize) -> bool {
    counts(label, stores).into_values().map(|count| count.min(per_place_max(replicas))).sum::<usize>() >= replicas
}

fn per_place_max(replicas: usize) -> usize {
    (replicas.saturating_sub(1) / 2).max(1)
}

fn counts<'a>(label: &str, stores: &[&'a Labels]) -> BTreeMap<&'a str, usize> {
    let mut counts = BTreeMap::new();
    for store in stores {
        *counts.entry(store.get(label).map_or("", String::as_str)).or_default() += 1;
    }
    counts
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
            ("aabbc", None),
            ("abbbc", Some("b")),
            ("abcc", Some("c")),
            ("ab", None),
            ("a", None),
        ] {
            let store = |zone: char| Labels::from_iter((zone != '-').then(|| ("zone".to_owned(), zone.to_string())));
            let stores: Vec<Labels> = zones.chars().map(store).collect();
            let stores: Vec<&Labels> = stores.iter().collect();
            assert_eq!(critical("zone", &stores), expect, "{zones}");
            assert_eq!(can_spread("zone", &stores, stores.len()), expect.is_none(), "{zones}");
        }
    }
}
