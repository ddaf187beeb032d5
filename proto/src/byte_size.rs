//! Sizes in bytes, as people write them.

/// The binary units, in which braid prints sizes, and the decimal ones, which are common for disks and networks.
const UNITS: [(&str, u64); 9] = [
    ("TiB", 1 << 40),
    ("GiB", 1 << 30),
    ("MiB", 1 << 20),
    ("KiB", 1 << 10),
    ("TB", 1_000_000_000_000),
    ("GB", 1_000_000_000),
    ("MB", 1_000_000),
    ("KB", 1_000),
    ("B", 1),
];

/// Parses `67108864`, `64MiB` or `64 MB`, in upper or lower case. `64M` is not accepted, because it can mean MiB or MB.
pub fn parse(text: &str) -> Option<u64> {
    let text = text.trim();
    let number_end = text.find(|letter: char| !letter.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(number_end);
    let unit = match unit.trim_start() {
        "" => 1,
        unit => UNITS.into_iter().find(|(name, _)| name.eq_ignore_ascii_case(unit))?.1,
    };
    number.parse::<u64>().ok()?.checked_mul(unit)
}

/// Formats a size as `64MiB`, if it is a multiple of a binary unit. [`parse`] reads it back.
pub fn whole(bytes: u64) -> Option<String> {
    let (name, unit) = UNITS.into_iter().take(4).find(|(_, unit)| bytes > 0 && bytes.is_multiple_of(*unit))?;
    Some(format!("{}{name}", bytes / unit))
}

/// Formats a size as `1.5 GiB`.
pub fn rounded(bytes: u64) -> String {
    match UNITS.into_iter().take(4).find(|(_, unit)| bytes >= *unit) {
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
        ] {
            assert_eq!(parse(text), Some(bytes), "{text}");
        }
        for text in ["", "MiB", "64M", "64Mi", "1.5GiB", "-1", "+1", "64MiBs", "99999999999TiB", "much", "6 4"] {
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
