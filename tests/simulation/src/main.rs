//! Runs simulated clusters, for any number of seeds.
//!
//! ```text
//! cargo run --profile measure -p braid-simulation -- 1 100000     seeds 1 to 100,000, on all cores
//! cargo run -p braid-simulation -- 18                           one seed; RUST_LOG=info shows what its servers say
//! cargo run --profile measure -p braid-simulation -- --minutes 20 5000  seeds from 5,000 on, until the time is up
//! cargo run --profile measure -p braid-simulation -- --kind flood 1 300  one kind of scenario; also before --minutes, --shrink, --twice, --seen
//! cargo run -p braid-simulation -- --shrink 18                  the least that still finds what it has found
//! cargo run -p braid-simulation -- --planted 1 20               which seeds find the planted bugs
//! cargo run -p braid-simulation -F sabotage -- --broken 1 60 [O7 S2]  the first seed that notices each broken rule, or these
//! cargo run -p braid-simulation -- --kept 1 60 [O7 S2]          what the same clusters find if the rules are kept
//! cargo run -p braid-simulation -- --twice 1 20                 whether each seed does the same again
//! cargo run --profile measure -p braid-simulation -- --seen 1 300 which lines of the servers' log no seed reaches
//! cargo run --profile measure -p braid-simulation -- --rare 1 100 setups that make rare situations frequent, and how often they do
//! cargo run --profile measure -p braid-simulation -- --programs 1 1000    random programs, whose answers a model foretells
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use braid_simulation::kinds::ScenarioKind;
use braid_simulation::log_coverage::LogCoverage;
use braid_simulation::planted_bugs::{self, PlantedBug};
use braid_simulation::presets::RARE;
use braid_simulation::rules::{ProtocolRule, RULES};
use braid_simulation::tally::Tally;
use braid_simulation::{SimReport, SimSetup, programs, run, shrink, subprocess};
use parking_lot::Mutex;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;

const USAGE: &str = "usage: braid-simulation [--kind NAME] [--shrink | --twice | --seen] FIRST-SEED [LAST-SEED]
       braid-simulation [--kind NAME] --minutes MINUTES FIRST-SEED
       braid-simulation --planted | --rare | --programs FIRST-SEED [LAST-SEED]
       braid-simulation --broken | --kept FIRST-SEED LAST-SEED [RULE...]";
/// Progress is printed once in this many seeds.
const NEWS: u64 = 500;
/// Requests of a seed's programs.
const REQUESTS: u64 = 1_000;

/// The kind of scenario that `--kind` names. Without the flag, each seed draws its own.
#[derive(Clone, Copy)]
struct Scenarios(Option<&'static ScenarioKind>);

/// The seeds to run: from `first` to `last`, inclusive, or until `time` is up.
#[derive(Clone, Copy)]
struct SeedRange {
    first: u64,
    last: u64,
    time: Duration,
}

fn main() {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let (scenarios, args) = match &args[..] {
        [flag, name, rest @ ..] if flag == "--kind" => {
            (Scenarios(Some(ScenarioKind::named(name).unwrap_or_else(|error| reject_because(&error)))), rest)
        }
        all => (Scenarios(None), all),
    };
    let (option, numbers) = match args.split_first() {
        Some((option, numbers)) if option.starts_with("--") => (option.as_str(), numbers),
        _ => ("", args),
    };
    if scenarios.0.is_some() && !["", "--minutes", "--shrink", "--twice", "--seen"].contains(&option) {
        reject_because(&format!("{option} cannot be combined with --kind"));
    }
    let names_rules = ["--broken", "--kept"].contains(&option);
    let (numbers, rules) = numbers.split_at(if names_rules { numbers.len().min(2) } else { numbers.len() });
    let numbers: Option<Vec<u64>> = numbers.iter().map(|number| number.parse().ok()).collect();
    let seeds = match (option, numbers.as_deref()) {
        ("--minutes", Some(&[minutes @ 1..=u64::MAX, first])) => {
            SeedRange { first, last: u64::MAX, time: Duration::from_secs(minutes.saturating_mul(60)) }
        }
        ("--minutes", _) => reject(),
        (_, Some(&[seed])) => SeedRange { first: seed, last: seed, time: Duration::MAX },
        (_, Some(&[first, last])) if first <= last => SeedRange { first, last, time: Duration::MAX },
        _ => reject(),
    };
    let SeedRange { first, last, .. } = seeds;
    if option == "--seen" {
        return show_unseen(scenarios, seeds);
    }
    if option == "--rare" {
        end(show_rare(seeds));
    }
    // Servers log errors in sound runs too, so the log is off unless it is asked for.
    let filter = EnvFilter::builder().with_default_directive(LevelFilter::OFF.into()).from_env_lossy();
    tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).init();
    match option {
        "" if first == last => end(run_seeds(seeds, |seed| scenarios.run(seed))),
        "" | "--minutes" => end(run_seeds(seeds, |seed| scenarios.run_in_subprocess(seed))),
        "--programs" => end(run_seeds(seeds, |seed| {
            let report = programs::run(&programs::ProgramsSetup::of(seed, REQUESTS));
            (report.outcome.is_ok(), report)
        })),
        "--shrink" => (first..=last).for_each(|seed| print!("{}", shrink(scenarios.setup(seed)))),
        "--planted" => show_planted(first, last),
        "--broken" if !braid_world::rules::CAN_BE_BROKEN => {
            reject_because("this program cannot break rules; build it with `--features sabotage`")
        }
        "--broken" => for_rules(rules, |rule| {
            let noticed = (first..=last).find_map(|seed| rule.noticed(seed));
            println!("{}: {}", rule.name, noticed.as_deref().unwrap_or("nobody notices"));
        }),
        "--kept" => for_rules(rules, |rule| {
            (first..=last).filter_map(|seed| rule.kept(seed)).for_each(|fault| println!("{}: {fault}", rule.name));
        }),
        "--twice" => (first..=last).for_each(|seed| run_twice(scenarios, seed)),
        _ => reject(),
    }
}

fn reject() -> ! {
    eprintln!("{USAGE}");
    std::process::exit(2);
}

fn reject_because(reason: &str) -> ! {
    eprintln!("{reason}");
    reject()
}

/// Exits with an error if any seeds have `failed`.
fn end(failed: u64) -> ! {
    std::process::exit(i32::from(failed > 0))
}

impl Scenarios {
    fn setup(self, seed: u64) -> SimSetup {
        self.0.map_or_else(|| SimSetup::of(seed), |kind| kind.setup(seed))
    }

    fn run(self, seed: u64) -> (bool, SimReport) {
        let report = run(self.setup(seed));
        (report.is_ok(), report)
    }

    /// Runs `seed` in a process of its own, so that what it finds can be repeated with that seed alone.
    fn run_in_subprocess(self, seed: u64) -> (bool, String) {
        let mut command = Command::new(subprocess::PROGRAM);
        command.args(self.0.iter().flat_map(|kind| ["--kind", kind.name])).arg(seed.to_string());
        let output = command.stderr(Stdio::inherit()).output().expect("this program starts again");
        let printed = String::from_utf8_lossy(&output.stdout);
        match printed.is_empty() {
            false => (output.status.success(), printed.into_owned()),
            true => (false, format!("seed {seed} has ended without a report ({})\n", output.status)),
        }
    }
}

/// Runs `seeds` on all cores, and prints each finding and then a summary. `run` returns whether a seed has passed, and its report. Returns
/// how many seeds have failed.
fn run_seeds<R: Display>(seeds: SeedRange, run: impl Fn(u64) -> (bool, R) + Sync) -> u64 {
    let SeedRange { first, last, time } = seeds;
    let (begun, next, tally) = (Instant::now(), AtomicU64::new(0), Mutex::new(Tally::default()));
    let next_seed = || {
        let seed = first.checked_add(next.fetch_add(1, Ordering::Relaxed));
        seed.filter(|seed| *seed <= last && begun.elapsed() < time)
    };
    let work = || {
        while let Some(seed) = next_seed() {
            let (has_passed, report) = run(seed);
            let mut tally = tally.lock();
            if !has_passed || first == last {
                print!("{report}");
            }
            match has_passed {
                true => tally.record_pass(),
                false => tally.record_failure(seed, &report.to_string()),
            }
            if tally.seeds().is_multiple_of(NEWS) {
                println!("{} seeds after {:.0?}", tally.seeds(), begun.elapsed());
            }
        }
    };
    let cores = thread::available_parallelism().map_or(1, std::num::NonZero::get);
    thread::scope(|scope| (first..=last).take(cores).for_each(|_| _ = scope.spawn(work)));
    let tally = tally.into_inner();
    if first < last {
        print!("from seed {first} on, in {:.0?}: {tally}", begun.elapsed());
    }
    tally.failed()
}

/// Prints which seeds find each planted bug, and by which symptoms.
fn show_planted(first: u64, last: u64) {
    for bug in PlantedBug::ALL {
        let reports = (first..=last).map(|seed| run(SimSetup::with(bug, seed)));
        let found: BTreeMap<u64, BTreeSet<&str>> = reports
            .filter(|report| !report.is_ok())
            .map(|report| (report.setup.seed, planted_bugs::found(&report)))
            .collect();
        println!("{bug:?}: {} of {} seeds, {found:?}", found.len(), last - first + 1);
    }
}

/// Calls `show` for each rule, or only for the `wanted` ones, on all cores.
fn for_rules(wanted: &[String], show: impl Fn(&ProtocolRule) + Sync) {
    let is_wanted = |rule: &&ProtocolRule| wanted.is_empty() || wanted.iter().any(|name| name == rule.name);
    let (rules, next) = (RULES.iter().filter(is_wanted).collect::<Vec<_>>(), AtomicUsize::new(0));
    let work = || {
        while let Some(rule) = rules.get(next.fetch_add(1, Ordering::Relaxed)) {
            show(rule);
        }
    };
    let cores = thread::available_parallelism().map_or(1, std::num::NonZero::get);
    thread::scope(|scope| (0..cores).for_each(|_| _ = scope.spawn(work)));
}

/// Prints the log statements of the servers that no seed has reached.
fn show_unseen(scenarios: Scenarios, seeds: SeedRange) {
    let seen = LogCoverage::listen();
    run_seeds(seeds, |seed| scenarios.run(seed));
    seen.texts().iter().for_each(|(text, count)| println!("{count} times: {text}"));
    match seen.missing() {
        Ok(missing) => {
            missing.iter().for_each(|((file, line), text)| println!("never: {file}:{line} {text}"));
            println!("{} places have said something, {} never", seen.places(), missing.len());
        }
        Err(error) => eprintln!("the servers' code is not to be read: {error}"),
    }
}

/// Runs these seeds in each setup of [`RARE`], and prints how often its situations were reached. Returns how many runs have failed.
fn show_rare(seeds: SeedRange) -> u64 {
    let (seen, mut failed) = (LogCoverage::listen(), 0);
    let count = |text: &str| seen.texts().get(text).copied().unwrap_or(0);
    for (situation, texts) in RARE {
        let before: Vec<u64> = texts.iter().map(|text| count(text)).collect();
        failed += run_seeds(seeds, |seed| {
            let report = run(situation(SimSetup::of(seed)));
            (report.is_ok(), report)
        });
        texts.iter().zip(before).for_each(|(text, before)| println!("{} times: {text}", count(text) - before));
    }
    failed
}

/// Prints whether `seed` takes the same course twice.
fn run_twice(scenarios: Scenarios, seed: u64) {
    let [one, other] = [(); 2].map(|()| scenarios.run_in_subprocess(seed).1);
    match one == other && one.contains("trace") {
        true => print!("the same twice: {one}"),
        false => print!("not the same: {one}{other}"),
    }
}
