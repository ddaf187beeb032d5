//! Which replicas of a region are to blame for a difference.

/// The stores whose hash is not the most frequent one; all of them if there is a tie.
pub fn minority<H: PartialEq>(hashes: &[(u64, H)]) -> Vec<u64> {
    let votes = |hash: &H| hashes.iter().filter(|(_, other)| other == hash).count();
    let most = hashes.iter().map(|(_, hash)| votes(hash)).max().unwrap_or(0);
    let is_tie = hashes.iter().filter(|(_, hash)| votes(hash) == most).count() > most;
    hashes.iter().filter(|(_, hash)| is_tie || votes(hash) < most).map(|(store, _)| *store).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_minority_differs_and_without_a_majority_everybody() {
        let cases: [(&str, &[u64]); 8] = [
            ("", &[]),
            ("aaa", &[]),
            ("aab", &[3]),
            ("baa", &[1]),
            ("ab", &[1, 2]),
            ("abc", &[1, 2, 3]),
            ("aabba", &[3, 4]),
            ("aabbc", &[1, 2, 3, 4, 5]),
        ];
        for (hashes, stores) in cases {
            assert_eq!(minority(&(1..).zip(hashes.chars()).collect::<Vec<_>>()), stores, "{hashes}");
        }
    }
}
