//! Wording that messages for people share.

use std::fmt::Display;

/// `1 region has` or `2 regions have`, from the words for `one` and for `many`.
pub fn counted<N: Copy + Display + PartialEq + From<u8>>(count: N, one: &str, many: &str) -> String {
    format!("{count} {}", if count == N::from(1_u8) { one } else { many })
}
