//! Sizes in bytes, as people write them.

use bytesize::ByteSize;

/// The units in which braid prints sizes.
const UNITS: [(&str, u64); 4] = [("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];

/// Parses `67108864`, `64MiB`, `1.5 GiB` or `64 MB`, in upper or lower case. As in Kubernetes, `64Mi` is binary and `64M` is decimal.
pub fn parse(text: &str) -> Option<u64> {
    let text = text.trim();
    // The library rounds a fraction of a byte down. `1.5` lacks its unit, and `0.5` would become 0, which has a meaning of its own.
    let unit = text.trim_start_matches(|letter: char| letter.is_ascii_digit() || letter == '.').trim_start();
    let is_fraction_of_bytes = text.contains('.') && ["", "b", "B"].contains(&unit);
    let bytes = text.parse::<ByteSize>().ok()?.as_u64();
    // The library saturates a size that is too large.
    (!is_fraction_of_bytes && bytes < u64::MAX).then_some(bytes)
}

/// Formats a size as `64MiB`, if it is a multiple of a binary unit. [`parse`] reads it back.
pub fn whole(bytes: u64) -> Option<String> {
    let (name, unit) = UNITS.into_iter().find(|(_, unit)| bytes > 0 && bytes.is_multiple_of(*unit))?;
    Some(format!("{}{name}", bytes / unit))
}

/// Formats a size as `1.5 GiB`.
pub fn rounded(bytes: u64) -> String {
    match UNITS.into_iter().find(|(_, unit)| bytes >= *unit) {
        Some((name, unit)) => format!("{:.1} {name}", bytes as f64 / unit as f64),
        None => format!("{bytes} B"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_read_as_people_write_them() {
        for (text, bytes) in [
            ("67108864", 64 << 20),
            ("64MiB", 64 << 20),
            (" 64 mib ", 64 << 20),
            ("64MB", 64_000_000),
            ("2TB", 2_000_000_000_000),
            ("1kB", 1_000),
            ("512 B", 512),
            ("0", 0),
            ("1.5GiB", 3 << 29),
            ("0.5TB", 500_000_000_000),
            ("8Gi", 8 << 30),
            ("8G", 8_000_000_000),
            (&rounded(8 << 30), 8 << 30),
        ] {
            assert_eq!(parse(text), Some(bytes), "{text}");
        }
        for text in ["", "MiB", "0.5", "1.5 B", "1,5GiB", "-1", "64MiBs", "99999999999TiB", "much", "6 4"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    #[test]
    fn whole_units_are_written_and_read_back() {
        assert_eq!(
            [1 << 30, 1536 << 10, 100_000, 0].map(whole),
            [Some("1GiB".into()), Some("1536KiB".into()), None, None]
        );
        assert_eq!(whole(96 << 20).as_deref().and_then(parse), Some(96 << 20));
    }
}
