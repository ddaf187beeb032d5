//! A request costs what it returns or changes, not what lies around it.

use std::time::Duration;

use braid_simulation::costs::{AverageWork, UNITS, measure, write_after_a_large_delete};
use braid_simulation::subprocess;
use braid_store_client::deadline::request_timeout;

const SEED: u64 = 1;
const KEYS: u64 = 1_000;
/// Besides a factor of two: a part of a bucket of the counts, a buffer that grows, and what idle servers do. These send about 50 messages
/// at once now and then, which as few as three requests share.
const NOISE: AverageWork = [200, 32 << 10, 20, 2 << 10, 1];

#[test]
fn requests_cost_the_same_among_ten_times_as_many_keys() {
    let results = subprocess::results(&[KEYS, 10 * KEYS], |keys| {
        let lines = |(shape, work): (String, AverageWork)| {
            UNITS.into_iter().zip(work).map(move |(unit, work)| format!("{shape}: {unit}\t{work}\n"))
        };
        measure(SEED, *keys).into_iter().flat_map(lines).collect()
    });
    let [few, many] = [0, 1].map(|size| {
        let lines = results[size].lines().map(|line| line.split_once('\t').expect("two columns"));
        lines.map(|(what, work)| (what, work.parse::<u64>().expect("a number"))).collect::<Vec<_>>()
    });
    for unit in UNITS {
        assert!(few.iter().any(|(what, work)| what.ends_with(unit) && *work > 0), "{unit} are not counted");
    }
    let mut grown = Vec::new();
    for (((what, few), (_, many)), noise) in few.into_iter().zip(many).zip(NOISE.into_iter().cycle()) {
        let line = format!("{what}: {few}, then {many}");
        println!("{line}");
        grown.extend((many > 2 * few + noise).then_some(line));
    }
    assert!(grown.is_empty(), "{}", grown.join("\n"));
}

#[test]
fn writes_under_a_prefix_that_was_just_deleted_pass_or_outwait_their_timeout() {
    subprocess::each(&[SEED], |seed| {
        let [put, spread, deleted, compared] = write_after_a_large_delete(seed, 2 * KEYS);
        assert!(put < Duration::from_secs(4), "{put:?} are more than a few round trips");
        assert!(spread.max(deleted) < compared, "{spread:?} and {deleted:?} include the whole delete");
        assert!(compared > request_timeout(), "{compared:?} shows nothing");
    });
}
