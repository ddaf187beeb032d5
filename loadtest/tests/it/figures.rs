//! The script behind `make figures`.

use std::process::Command;

use braid_loadtest::command::Cli;
use clap::Parser;

fn python(args: &[&str]) -> String {
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/figures");
    let output = Command::new("python3").arg("-B").args(args).current_dir(directory).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn the_unit_tests_of_the_tables_pass() {
    python(&["-m", "unittest", "test_tables"]);
}

#[test]
fn loadtest_accepts_the_command_of_every_step() {
    let steps = python(&["run.py", "--list"]) + python(&["run.py", "--list", "--quick"]).as_str();
    assert!(steps.contains("three-replicas"), "{steps}");
    for step in steps.lines() {
        // The step's name and minutes come first.
        if let Err(error) = Cli::try_parse_from(step.split_whitespace().skip(2)) {
            panic!("{step}: {error}");
        }
    }
}
