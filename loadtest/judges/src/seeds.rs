//! Which seeds random tests run, and how many. Unless a variable says otherwise, they are the same in every run.

use std::env;

/// Names the first seed.
pub const VARIABLE: &str = "BRAID_TEST_SEED";
/// If this is set, tests run their long forms.
const LONG: &str = "BRAID_TEST_LONG";
/// The first seed unless [`VARIABLE`] names one.
const FIRST: u64 = 1_000_000;

/// The first seed. Prints it, so that the output of a failed test says how to repeat it.
///
/// # Panics
/// [`VARIABLE`] is not a seed.
pub fn first() -> u64 {
    let named = env::var_os(VARIABLE).map(|text| text.to_string_lossy().into_owned());
    let seed = parse(named.as_deref()).unwrap_or_else(|why| panic!("{why}"));
    println!("{VARIABLE}={seed} makes the same choices again");
    seed
}

/// `short` in `make test`, and `long` in `make test-all`.
pub fn count(short: u64, long: u64) -> u64 {
    if env::var_os(LONG).is_some() { long } else { short }
}

fn parse(named: Option<&str>) -> Result<u64, String> {
    let Some(text) = named.map(str::trim).filter(|text| !text.is_empty()) else { return Ok(FIRST) };
    // Tests count on from the first seed, so it must leave room.
    let seed = text.parse::<i64>().ok().and_then(|seed| u64::try_from(seed).ok());
    seed.ok_or_else(|| format!("{VARIABLE} is {text:?}: set it to a number from 0 to {}, or unset it", i64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_variable_overrides_the_constant_and_nonsense_is_refused() {
        assert_eq!([parse(None), parse(Some("")), parse(Some("17\n"))], [Ok(FIRST), Ok(FIRST), Ok(17)]);
        for text in ["seven", "-1", "18446744073709551615"] {
            assert!(parse(Some(text)).unwrap_err().contains(text));
        }
    }
}
