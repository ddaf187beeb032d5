//! No mix of hot keys is slower or less fair than locking all regions, which serves the oldest transaction first.

use braid_simulation::costs::hot_keys::{HotKeyMix, measure};
use braid_simulation::subprocess;

fn mix(directories: u64, counter_every: u64, is_counter_lowest: bool) -> HotKeyMix {
    HotKeyMix { directories, counter_every, is_counter_lowest }
}

#[test]
fn no_mix_of_hot_keys_is_slower_or_less_fair_than_locking_all_regions() {
    let mixes = [
        mix(1, 1, true),
        mix(2, 1, true),
        mix(3, 1, true),
        mix(6, 1, true),
        mix(3, 1, false),
        mix(1, 10, true),
        mix(8, 1, true),
    ];
    let runs: Vec<(u64, HotKeyMix)> = (1..).zip(mixes).collect();
    subprocess::each(&runs, |(seed, mix)| {
        let [served, baseline] = measure(seed, mix);
        let figures = format!("{mix:?}: {served:?}, against {baseline:?}");
        println!("{figures}");
        // A third commit for each turn on the hot key would leave about two thirds.
        assert!(served.commits_per_second >= 0.8 * baseline.commits_per_second, "{figures}");
        // While the coordinators learn which keys are hot, transactions are aborted. One that lost its place would take twice as long.
        assert!(served.longest <= baseline.longest * 7 / 4, "{figures}");
    });
}

#[test]
fn counter_beside_many_directories_keeps_its_last_agent() {
    subprocess::each(&[1], |seed| {
        let [served, baseline] = measure(seed, mix(60, 1, true));
        println!("{served:?}, against {baseline:?}");
        assert!(served.commits_per_second >= 3.0 * baseline.commits_per_second, "{served:?}, against {baseline:?}");
        assert!(served.longest <= baseline.longest, "{served:?}, against {baseline:?}");
    });
}
