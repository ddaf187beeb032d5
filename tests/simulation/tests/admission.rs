//! If servers without admission control answer all calls in time, so do servers with it.

use braid_judges::seeds;
use braid_simulation::presets::{AdmissibleLoad, DelayCause, delayed};
use braid_simulation::{SimSetup, run, subprocess};

#[test]
fn what_is_served_without_admission_control_is_served_with_it() {
    let seeds: Vec<u64> = (0..seeds::count(7, 28)).collect();
    subprocess::each(&seeds, |seed| {
        let seed = seeds::first() + seed;
        let delay = DelayCause::ALL[seed as usize % DelayCause::ALL.len()];
        for admission_control in [false, true] {
            let report = run(delayed(AdmissibleLoad { delay, admission_control }, SimSetup::of(seed)));
            assert!(report.is_ok(), "{delay:?}, admission control: {admission_control}: {report}");
        }
    });
}
