//! If servers without admission control answer all calls in time, so do servers with it.

use braid_judges::seeds;
use braid_simulation::situations::{Delay, Workday, delayed};
use braid_simulation::{Setup, apart, run};

#[test]
fn what_is_served_without_admission_control_is_served_with_it() {
    let seeds: Vec<u64> = (0..seeds::count(7, 28)).collect();
    apart::each(&seeds, |seed| {
        let seed = seeds::first() + seed;
        let delay = Delay::ALL[seed as usize % Delay::ALL.len()];
        for admission_control in [false, true] {
            let report = run(delayed(Workday { delay, admission_control }, Setup::of(seed)));
            assert!(report.is_well(), "{delay:?}, admission control: {admission_control}: {report}");
        }
    });
}
