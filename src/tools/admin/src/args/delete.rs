//! The flags of `braid admin delete`.

use braid_command::key_text::{self, KeyTextError};
use bytes::Bytes;
use clap::Args;

use super::ConfirmArgs;

/// `braid admin delete`.
#[derive(Args, Clone, Debug)]
pub struct DeleteArgs {
    /// The prefix of the keys to delete, such as /shop/; \xNN for non-printable bytes
    #[arg(value_name = "PREFIX", value_parser = prefix)]
    pub prefix: Bytes,
    /// Maximum number of keys to delete per second
    #[arg(long, value_name = "KEYS", default_value_t = 20_000, value_parser = clap::value_parser!(u32).range(1..))]
    pub rate: u32,
    #[command(flatten)]
    pub confirm: ConfirmArgs,
}

/// An empty prefix is more likely an unset shell variable than a wish to delete everything.
fn prefix(text: &str) -> Result<Bytes, String> {
    key_text::parse(text).map_err(|error| match error {
        KeyTextError::Empty => "an empty prefix would delete all keys; specify a prefix such as /shop/".to_owned(),
        error => error.to_string(),
    })
}
