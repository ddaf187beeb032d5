//! Sizes as values of flags.

use std::ops::RangeInclusive;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum SizeError {
    #[error("{0:?} is not a size; specify a number of bytes, or a number with a unit, such as 512MiB, 1.5Gi or 500MB")]
    NoSize(String),
    #[error("{0:?} is too small; specify at least {least}", least = with_unit(.1))]
    TooSmall(String, i64),
    #[error("{0:?} is too large; specify at most {most}", most = with_unit(.1))]
    TooLarge(String, i64),
}

/// Parses sizes within `range`, in bytes or with a unit: `1572864`, `96MiB`, `2 GB`.
pub fn size<T>(range: RangeInclusive<i64>) -> impl Fn(&str) -> Result<T, SizeError> + Clone + Send + Sync + 'static
where
    T: TryFrom<i64> + 'static,
{
    move |text| {
        let given = || text.to_owned();
        let bytes = bytes(text.trim()).ok_or_else(|| SizeError::NoSize(given()))?;
        if bytes < *range.start() {
            return Err(SizeError::TooSmall(given(), *range.start()));
        }
        let fits = T::try_from(bytes).ok().filter(|_| bytes <= *range.end());
        fits.ok_or_else(|| SizeError::TooLarge(given(), *range.end()))
    }
}

/// etcd also accepts negative quotas.
fn bytes(text: &str) -> Option<i64> {
    if let Some(number) = braid_proto::user_input::whole_number(text) {
        return Some(number.clamp(i64::MIN.into(), i64::MAX.into()) as i64);
    }
    let (sign, text) = text.strip_prefix('-').map_or((1, text), |text| (-1, text));
    i64::try_from(sign * i128::from(braid_proto::byte_size::parse(text)?)).ok()
}

/// A size with a unit if it is a whole number of one, otherwise in bytes.
fn with_unit(bytes: &i64) -> String {
    let whole = u64::try_from(*bytes).ok().and_then(braid_proto::byte_size::whole);
    whole.unwrap_or_else(|| format!("{bytes} bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_units_or_none() {
        let read = size::<i64>(-1..=1 << 40);
        for (text, bytes) in [
            ("1572864", 1_572_864),
            ("96MiB", 96 << 20),
            ("2 GB", 2_000_000_000),
            ("1tib", 1 << 40),
            ("4.294967296e+09", 4 << 30),
            ("4294967296.0", 4 << 30),
            ("0x1_00", 256),
            ("1.5GiB", 3 << 29),
            ("8Gi", 8 << 30),
            ("2G", 2_000_000_000),
            ("0", 0),
            ("-1", -1),
        ] {
            assert_eq!(read(text), Ok(bytes), "{text}");
        }
        for text in ["", "GiB", "--1", "1.5", "inf", "9999999999TiB", "much"] {
            assert_eq!(read(text), Err(SizeError::NoSize(text.to_owned())));
        }
        let message = |text: &str| size::<u32>(8 << 20..=1 << 30)(text).expect_err("out of range").to_string();
        assert_eq!(message("1MiB"), "\"1MiB\" is too small; specify at least 8MiB");
        assert_eq!(message("5000000000"), "\"5000000000\" is too large; specify at most 1GiB");
    }
}
