//! Gives each simulation of a test a process of its own, so that it takes the same course every time.
//!
//! tokio wakes the waiters of a `watch` channel in a random order, which depends on how many runtimes the process has built before. So the
//! test's program is started again for each item, and runs only that test and that item.

use std::process::{self, Command};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::{env, thread};

use parking_lot::Mutex;

/// The running program, even if a build has replaced its file.
pub const PROGRAM: &str = "/proc/self/exe";
/// Tells a process which item is its own.
const ITEM: &str = "BRAID_TEST_ITEM";
/// In the output of such a process, the result follows this.
const RESULT: &str = "\nresult of the item:\n";

/// Calls `work` for each of `items`, on all cores. Returns the results in the order of the items. A test can call this only once, and only
/// from its own thread. What it does before the call is repeated for each item.
///
/// # Panics
/// `work` has panicked for some items. The message has their output.
pub fn results<T>(items: &[T], work: impl Fn(&T) -> String) -> Vec<String> {
    exit_after_own_item(items, work);
    on_all_cores(items.len(), result_of)
}

/// For each of `lists`, the first item that `matches`. Later items of that list are not tried. Otherwise the same as [`results`].
pub fn first_matches<T>(lists: &[Vec<T>], matches: impl Fn(&T) -> bool) -> Vec<Option<&T>> {
    let items: Vec<&T> = lists.iter().flatten().collect();
    exit_after_own_item(&items, |item| matches(item).to_string());
    let lengths: Vec<usize> = lists.iter().map(Vec::len).collect();
    let found = on_all_cores(lists.len(), |test, list| {
        let first: usize = lengths[..list].iter().sum();
        for item in first..first + lengths[list] {
            if result_of(test, item)? == "true" {
                return Ok(Some(item));
            }
        }
        Ok(None)
    });
    found.into_iter().map(|item| Some(items[item?])).collect()
}

/// The same as [`results`], for `work` that only asserts.
pub fn each<T: Copy>(items: &[T], work: impl Fn(T)) {
    results(items, |item| {
        work(*item);
        String::new()
    });
}

/// If this process was started for one item, prints its result and exits.
fn exit_after_own_item<T>(items: &[T], work: impl Fn(&T) -> String) {
    if let Ok(item) = env::var(ITEM) {
        let result = work(&items[item.parse::<usize>().expect("the number of an item")]);
        println!("{RESULT}{result}");
        process::exit(0);
    }
}

/// Calls `job` with the name of this thread's test and each number below `count`. Returns the results in that order, or panics with all
/// errors.
fn on_all_cores<R: Send>(count: usize, job: impl Fn(&str, usize) -> Result<R, String> + Sync) -> Vec<R> {
    let test = thread::current().name().expect("the thread has the name of its test").to_owned();
    let (next, ended) = (AtomicUsize::new(0), Mutex::new(Vec::new()));
    let take_turns = || {
        while let Some(number) = Some(next.fetch_add(1, Ordering::Relaxed)).filter(|number| *number < count) {
            let result = job(&test, number);
            ended.lock().push((number, result));
        }
    };
    let cores = thread::available_parallelism().map_or(1, std::num::NonZero::get);
    thread::scope(|scope| (0..cores).for_each(|_| _ = scope.spawn(take_turns)));
    let mut ended = ended.into_inner();
    ended.sort_by_key(|(number, _)| *number);
    let failed: String = ended.iter().filter_map(|(_, result)| result.as_ref().err().map(String::as_str)).collect();
    assert!(failed.is_empty(), "{failed}");
    ended.into_iter().flat_map(|(_, result)| result).collect()
}

/// Runs one item of a test. The error is the output of the process.
fn result_of(test: &str, item: usize) -> Result<String, String> {
    let mut command = Command::new(PROGRAM);
    let output = command.args([test, "--exact", "--nocapture"]).env(ITEM, item.to_string()).output();
    let output = output.expect("this program can be started again");
    let (printed, errors) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    match printed.split_once(RESULT) {
        Some((_, result)) if output.status.success() => Ok(result.trim_end().to_owned()),
        _ => Err(format!("item {item} has failed ({}):\n{errors}{printed}", output.status)),
    }
}
